"""Test that unequal conditions between variants are detected and described."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from p2pftl.experiments.comparison.fairness_checks import (
    FairnessConditions,
    describe_differences,
    get_fairness_conditions,
)
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan

TEXT = """
name: four
seed: 4
rounds: 3
topology: {use: ring, twins: 4}
data: {use: synthetic_ct, patients: 60, split: {use: dirichlet, alpha: 0.7}}
"""


def at(folder: Path, *changes: str) -> FairnessConditions:
    file = folder / "four.yaml"
    file.write_text(TEXT, encoding="utf-8")
    return get_fairness_conditions(compile_plan(load_scenario(file, changes)))


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize(
    "changes",
    [
        ["partners=none"],
        ["partners=none", "fine_tune=1"],
        ["cloud={use: fedavg, every: 1}"],
        ["topology.use=complete"],
        ["training.proximal=0.1"],
        ["aggregator=push_sum"],
        ["training.lr=0.2"],
        ["twins={ct-01: {speed: 0.1}}"],
    ],
)
def test_fairness_check_ignores_differences_in_federation_method(
    tmp_path: Path, changes: Sequence[str]
) -> None:
    assert describe_differences(at(tmp_path, *changes), at(tmp_path)) == []


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("changes", "said"),
    [
        (["rounds=5"], ["may do 5 rounds instead of 3"]),
        (
            ["training.epochs=2"],
            [
                "has training.epochs 2, training.batch 16 instead of training.epochs 1,"
                " training.batch 16"
            ],
        ),
        (["duration=5"], ["has duration 5 s instead of null"]),
        (["links.loss=0.2"], ["has other links"]),
        (
            ["knowledge=lda", "transfer=head", "exchange=tree"],
            ["has a closed-form head (knowledge: lda)"],
        ),
        (["fine_tune=1"], ["has fine_tune 1 instead of 0"]),
        (["training.loss=balanced"], ["has training.loss balanced instead of cross_entropy"]),
        (["model.backbone=resnet18"], ["starts from other parameters"]),
        (["data.split.alpha=0.5"], ["learns from other studies"]),
        (["data.patients=64"], ["is tested on other images", "learns from other studies"]),
        (
            ["twins={ct-01: {dose: 0.5}}"],
            ["is tested on other images", "learns from other studies"],
        ),
        (
            ["seed=5"],
            [
                "starts from other parameters",
                "is tested on other images",
                "learns from other studies",
            ],
        ),
    ],
)
def test_fairness_check_describes_each_unequal_condition(
    tmp_path: Path, changes: Sequence[str], said: Sequence[str]
) -> None:
    assert describe_differences(at(tmp_path, *changes), at(tmp_path)) == list(said)


def test_fairness_check_compares_weights_files_by_content(tmp_path: Path) -> None:
    for name, value in (("a", 1.0), ("b", 1.0), ("c", 2.0)):
        save_file({"w": np.full(3, value, np.float32)}, tmp_path / f"{name}.safetensors")
    file = tmp_path / "four.yaml"
    file.write_text(TEXT, encoding="utf-8")
    plan = compile_plan(load_scenario(file))

    def start(name: str) -> str:
        model = replace(plan.scenario.model, weights=str(tmp_path / f"{name}.safetensors"))
        return get_fairness_conditions(
            replace(plan, scenario=replace(plan.scenario, model=model))
        ).start

    assert start("a") == start("b") != start("c")
    assert start("a") != get_fairness_conditions(plan).start
