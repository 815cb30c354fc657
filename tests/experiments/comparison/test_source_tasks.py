"""Test that variants of a comparison share one run of their source task per seed."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from safetensors.numpy import save_file
from typer.testing import CliRunner

from p2pftl.core.errors import UsageError
from p2pftl.experiments.comparison.bounds import add_reference_variants, apply_seed
from p2pftl.experiments.comparison.fairness_checks import (
    describe_differences,
    get_fairness_conditions,
)
from p2pftl.experiments.comparison.process_pool import InProcessPool
from p2pftl.experiments.comparison.run_matrix import (
    build_run_specs,
    expand_grid,
    list_source_runs,
    load_variants,
)
from p2pftl.experiments.runner.signals import InterruptHandler
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.networks.build import build_model
from p2pftl.scenario.plan import compile_plan
from tests.support.cli.app import app
from tests.support.experiments.two_stage import base, pair
from tests.support.runs import write_scenario

VARIANTS = {
    "scratch": {"source": None},
    "twin": {"source": {"model": "ct-02"}},
    "other": {"source": {"scenario": "stage-2.yaml"}},
    "gossip": {"partners": "all"},
}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    write_scenario(tmp_path, {**base(tmp_path, "stage-1"), "name": "stage-2", "rounds": 3})
    return pair(tmp_path, variants=VARIANTS)


@pytest.mark.slow
def test_variants_with_same_pretraining_task_share_one_pretraining_run(
    file: Path, tmp_path: Path
) -> None:
    found = build_run_specs(load_variants(file, ()), [4, 5], tmp_path / "out", apply_seed)
    of = {(cell.variant, cell.seed): cell for cell in found}
    assert [(one.variant.rpartition("-")[0], one.seed) for one in list_source_runs(found)] == [
        ("source/stage-1", 4), ("source/stage-2", 4), ("source/stage-1", 5), ("source/stage-2", 5),
    ]  # fmt: skip
    first = of["gossip", 4].source
    assert first is not None
    assert of["scratch", 4].source is None
    assert {of[name, 4].scenario.source.folder for name in ("gossip", "twin", "gossip")} == {
        str(first.folder)
    }  # type: ignore[union-attr]
    assert first.scenario.models == "all"
    feet = {
        name: get_fairness_conditions(compile_plan(of[name, 4].scenario))
        for name in ("gossip", *VARIANTS)
    }
    assert describe_differences(feet["gossip"], feet["gossip"]) == []
    for name in ("scratch", "twin", "other"):
        assert describe_differences(feet[name], feet["gossip"]) == ["starts from other parameters"]


@pytest.mark.slow
def test_pretraining_run_with_initial_weights_file_is_recognized_as_finished(
    tmp_path: Path,
) -> None:
    file, weights = pair(tmp_path), tmp_path / "weights.safetensors"
    model = build_model(ModelSpec(), 2, 0)
    tensors = model.layout.unflatten(model.to_vector())
    save_file({name: values.copy() for name, values in tensors.items()}, weights)
    write_scenario(tmp_path, {**base(tmp_path, "stage-1"), "model": {"weights": str(weights)}})
    cells = build_run_specs(load_variants(file, ()), [4], tmp_path / "out", apply_seed)
    (source,) = list_source_runs(cells)
    with InterruptHandler() as interrupts:
        InProcessPool().execute_runs([source], interrupts, lambda *_: None)
    assert source.summary is not None


def test_local_and_pooled_baselines_add_no_extra_pretraining_run(
    file: Path, tmp_path: Path
) -> None:
    rows = add_reference_variants(load_variants(file, ())[:1], file)
    assert len(list_source_runs(build_run_specs(rows, [4], tmp_path / "out", apply_seed))) == 1


def test_comparison_skips_pretraining_when_source_run_folder_is_given(
    file: Path, tmp_path: Path
) -> None:
    row = load_variants(file, ())[0]
    assert row.scenario.source is not None
    done = replace(
        row,
        scenario=replace(
            row.scenario, source=replace(row.scenario.source, folder=str(tmp_path / "done"))
        ),
    )
    assert list_source_runs(build_run_specs([done], [4], tmp_path / "out", apply_seed)) == []


def test_sweep_varies_comma_joined_keys_together_as_one_axis(file: Path) -> None:
    found = expand_grid(file, (), ["rounds,training.batch=[10,1],[5,2]", "topology.twins=2,3"])
    assert [(one.scenario.rounds, one.scenario.training.batch, one.name) for one in found] == [
        (10, 1, "rounds-10_batch-1_twins-2"), (10, 1, "rounds-10_batch-1_twins-3"),
        (5, 2, "rounds-5_batch-2_twins-2"), (5, 2, "rounds-5_batch-2_twins-3"),
    ]  # fmt: skip


@pytest.mark.parametrize(
    "axis",
    [
        "rounds,training.epochs=10,1",
        "rounds,training.epochs=[10]",
        "rounds,training.epochs=[10,1],[5]",
        "rounds,=[1,2]",
    ],
)
def test_multi_key_sweep_axis_requires_one_value_per_key(axis: str, file: Path) -> None:
    with pytest.raises(UsageError, match="E613"):
        expand_grid(file, (), [axis])


@pytest.mark.slow
def test_comparison_rejects_pretraining_on_target_data_before_running(tmp_path: Path) -> None:
    path = pair(
        tmp_path,
        stage={"data": base(tmp_path, "target")["data"]},
        variants={"gossip": {}, "longer": {"rounds": 3}},
    )
    result = CliRunner().invoke(
        app, ["compare", str(path), "--quiet", "--out", str(tmp_path / "out")]
    )
    assert (result.exit_code, "E136" in result.stderr) == (2, True), result.stderr
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
def test_comparison_runs_pretraining_first_and_does_not_repeat_it(tmp_path: Path) -> None:
    path = pair(tmp_path, variants={"scratch": {"source": None}})
    order = ["compare", str(path), "--seeds", "4,", "--jobs", "2", "--out", str(tmp_path / "out")]
    first = CliRunner().invoke(app, order)
    assert (first.exit_code, first.stdout.splitlines()[0]) == (0, "3 runs, 2 at a time")
    assert "[1/3] source/stage-1-" in first.stdout
    told = {
        name: json.loads((tmp_path / "out" / name / "seed-4" / "summary.json").read_text())
        for name in ("gossip", "scratch")
    }
    assert told["gossip"]["source"]["name"] == "stage-1"
    assert "source" not in told["scratch"]
    assert not list((tmp_path / "out").glob("*/seed-4/source"))
    again = CliRunner().invoke(app, order)
    assert again.stdout.splitlines()[0] == "2 runs, 2 of them done before, 1 at a time"


@pytest.mark.slow
def test_failed_pretraining_marks_dependent_comparison_runs_as_failed(tmp_path: Path) -> None:
    path = pair(
        tmp_path,
        stage={"training": {"lr": 100.0, "momentum": 0.99, "batch": 4, "steps": 20}},
        variants={"scratch": {"source": None}},
    )
    result = CliRunner().invoke(
        app, ["compare", str(path), "--seeds", "4,", "--jobs", "1", "--out", str(tmp_path / "out")]
    )
    assert result.exit_code == 3
    assert "gossip seed 4 failed: E619" in result.stdout
    assert "degraded or interrupted" in result.stdout
