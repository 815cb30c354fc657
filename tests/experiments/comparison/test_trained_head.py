"""The trained head that competes with the closed-form head is set up fairly."""

import csv
import math
import shutil
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

import p2pftl
from p2pftl.experiments.comparison.compare import ComparisonOptions, run_comparison
from p2pftl.experiments.comparison.methods import load_methods
from p2pftl.experiments.comparison.output.progress_view import ComparisonProgress
from p2pftl.experiments.comparison.trained_head import (
    SGD_RATES,
    choose_head_loss,
    choose_head_tuning,
    measure_imbalance_and_skew,
)
from p2pftl.scenario.load import load_scenario
from tests.support.hub import require_hub_model
from tests.support.scenario.scenario_files import BASE, write

LDA = {"method": "gossip_lda", "model": {"backbone": "compact", "weights": "SYNTHETIC_CT_V1"}}
RESNET = "timm/resnet18.a1_in1k"


def test_trained_head_takes_equal_steps_without_momentum(tmp_path: Path) -> None:
    for row in load_methods(write(tmp_path, **LDA), (), "fedavg,gossip,clustered"):
        training = row.scenario.training
        assert (training.steps, training.optimizer_arguments) == (5, {"momentum": 0})


@pytest.mark.parametrize(
    ("method", "training", "highest"),
    [
        ("fedavg", {}, 3.0),
        ("fedavg", {"optimizer": "adam"}, 0.1),
        ("fedavg", {"lr": 0.05}, None),
        ("local", {}, None),
    ],
)
def test_learning_rate_is_tuned_only_for_a_trained_head_whose_rate_is_not_stated(
    tmp_path: Path, method: str, training: dict[str, Any], highest: float | None
) -> None:
    tuning = choose_head_tuning(
        load_scenario(write(tmp_path, **LDA, training=training), method=method)
    )
    assert (tuning and max(tuning.values["training.lr"])) == highest


@pytest.mark.parametrize(
    ("sites", "expected"),
    [
        ([{0: 5, 1: 5}, {0: 50, 1: 50}], (0, 0)),
        ([{0: 10}, {1: 10}], (0, math.log(2))),
        ([{0: 3, 1: 1}, {0: 30, 1: 10}, {}], (0.75 * math.log(1.5) + 0.25 * math.log(0.5), 0)),
    ],
)
def test_imbalance_and_skew_are_divergences_of_class_frequencies(
    sites: list[dict[int, int]], expected: tuple[float, float]
) -> None:
    found = measure_imbalance_and_skew([Counter(site) for site in sites])
    assert found == pytest.approx(expected, abs=1e-12)


def test_balanced_loss_is_replaced_under_label_skew_unless_it_is_stated(tmp_path: Path) -> None:
    data = BASE["data"] | {"patients": 80, "split": {"use": "dirichlet", "alpha": 0.1}}
    file = write(tmp_path, **LDA, data=data)
    for overrides, expected in ([], "cross_entropy"), (["training.loss=balanced"], "balanced"):
        scenario = load_scenario(file, overrides, method="fedavg")
        assert choose_head_loss(scenario, 0).training.loss == expected


def test_balanced_loss_stays_if_one_class_is_rare_at_all_sites(tmp_path: Path) -> None:
    images = np.random.default_rng(0).integers(0, 256, (200, 16, 16), dtype=np.uint8)
    labels = (np.arange(200) % 10 == 0).astype(int)[:, None]
    parts = {"train": slice(160), "val": slice(160, 180), "test": slice(180, 200)}
    arrays = {f"{name}_images": images[part] for name, part in parts.items()}
    arrays |= {f"{name}_labels": labels[part] for name, part in parts.items()}
    np.savez(tmp_path / "rare.npz", **arrays)
    file = write(tmp_path, **LDA, data={"use": "npz", "path": "rare.npz"})
    scenario = load_scenario(file, method="fedavg")
    assert choose_head_loss(scenario, 0).training.loss == "balanced"


@pytest.mark.slow
@pytest.mark.parametrize("overrides", [[], pytest.param(["tune=null"], marks=pytest.mark.slow)])
def test_comparison_runs_and_reports_the_best_rate_unless_tuning_is_switched_off(
    tmp_path: Path, overrides: list[str]
) -> None:
    out = tmp_path / "out"
    options = ComparisonOptions(
        write(tmp_path, **LDA, topology={"use": "complete", "twins": 2}),
        ["rounds=1", *overrides],
        seeds="1",
        methods="gossip_lda,fedavg",
        out=out,
        in_process=True,
    )
    printed = "\n".join(run_comparison(options, ComparisonProgress).lines)
    rate = yaml.safe_load((out / "fedavg/seed-1/scenario.yaml").read_text())["training"]["lr"]
    assert "training.steps 5" in printed
    assert f"training.lr {rate}" in printed
    if overrides:
        assert not (out / "tuning").exists()
        return
    trials = list(csv.DictReader((out / "tuning.csv").read_text().splitlines()))
    assert [(row["variant"], float(row["training.lr"])) for row in trials] == [
        ("fedavg", one) for one in SGD_RATES
    ]
    assert rate == float(min(trials, key=lambda row: float(row["validation"]))["training.lr"])


def write_three_classes(source: Path, folder: Path) -> Path:
    """Write a table of LIDC nodules in which each patient keeps the nodules of one class."""
    patients = defaultdict(list)
    for row in csv.DictReader((source / "manifest_all.csv").read_text().splitlines()):
        patients[row["patient"]].append(row)
    generator = np.random.default_rng(0)
    lines = ["file,label,patient"]
    (folder / "img").mkdir()
    for patient, rows in sorted(patients.items()):
        label = generator.choice(sorted({row["label"] for row in rows}))
        for row in [row for row in rows if row["label"] == label][:3]:
            shutil.copyfile(source / row["file"], folder / row["file"])
            lines.append(f"{row['file']},{label},{patient}")
    table = folder / "nodules.csv"
    table.write_text("\n".join(lines))
    return table


@pytest.mark.slow
def test_default_fedavg_is_as_good_as_a_hand_tuned_one_under_label_skew(
    tmp_path: Path, real_data: Path
) -> None:
    require_hub_model(RESNET)
    table = write_three_classes(real_data / "lidc_nodules", tmp_path)
    split = {"use": "dirichlet", "alpha": 0.1}
    data = {"use": "images", "manifest": table, "size": 64, "split": split}
    training = {"loss": "cross_entropy", "steps": 5, "momentum": 0, "lr": 0.1}
    scenario = {
        "rounds": 1,
        "method": "gossip_lda",
        "topology": {"use": "ring", "twins": 8},
        "data": data | {"test": 0.25, "validation": 0.13},
        "model": {"use": RESNET, "size": 64},
        "variants": {
            "default": {"method": "fedavg"},
            "plain": {"method": "fedavg", "rounds": 30, "stop": None, "training": training},
        },
    }
    result = p2pftl.compare(scenario, seeds=[1, 3], out=tmp_path / "out", quiet=True)
    scores = result.table.query("metric == 'f1'").set_index("variant")["mean"]
    assert scores["default"] > scores["plain"] - 0.03


@pytest.mark.slow
@pytest.mark.parametrize("methods", ["gossip_lda,fedavg", "fedavg,gossip"])
def test_head_of_another_scenario_is_tuned_only_against_a_closed_form_head(
    tmp_path: Path, methods: str
) -> None:
    file = write(tmp_path, model=LDA["model"], transfer="head", rounds=2)
    result = p2pftl.compare(file, methods=methods, seeds=1, out=tmp_path / "out", quiet=True)
    saved = yaml.safe_load((result.path / "fedavg/seed-1/scenario.yaml").read_text())
    has_rival = "gossip_lda" in methods
    assert (result.path / "tuning.csv").exists() == has_rival
    assert saved["training"]["steps"] == (5 if has_rival else None)
    assert (saved["rounds"], saved["stop"]) == (2, None)
