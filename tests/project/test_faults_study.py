"""The study of faults: its patients, its measures, and what its page concludes."""

import csv
from pathlib import Path
from statistics import median

import pytest

from p2pftl.reporting.results.history import CurvePoint
from studies.faults import count_converged
from studies.faults.choice import GROUPS
from studies.faults.cohorts import write_manifests
from studies.faults.conditions import CONDITIONS, VARIANTS, find_source
from studies.faults.hidden_groups import SITES, write_manifest
from studies.faults.measurement import (
    average_curves,
    find_convergence,
    find_median,
    score_diameter,
)
from studies.study import read_results
from studies.tables import Row, write_table

DIAMETERS = {"benign": 4, "uncertain": 8, "malignant": 16}


def make_nodules(folder: Path) -> list[Row]:
    """Write the manifests for 60 patients, who each have four nodules of each class."""
    rows = [
        {
            "file": f"{patient}-{label}-{number}.png",
            "label": label,
            "patient": f"p{patient}",
            "diameter_mm": diameter + number / 10,
        }
        for patient in range(60)
        for label, diameter in DIAMETERS.items()
        for number in range(4)
    ]
    write_table(folder / "manifest_all.csv", list(rows[0]), rows)
    return write_manifests(folder, folder)


def read_patients(file: Path, split: str) -> set[str]:
    rows = csv.DictReader(file.read_text("utf-8").splitlines())
    return {row["patient"] for row in rows if row["split"] == split}


def test_tuning_scores_held_out_patients_and_sees_no_test_patient(tmp_path: Path) -> None:
    make_nodules(tmp_path)
    test = read_patients(tmp_path / "nodules.csv", "test")
    train = read_patients(tmp_path / "nodules.csv", "train")
    validation = read_patients(tmp_path / "tuning.csv", "test")
    assert min(len(test), len(validation)) >= 13
    assert test.isdisjoint(train)
    assert read_patients(tmp_path / "tuning.csv", "train") == train - validation
    assert validation < train


def test_patient_with_several_classes_keeps_three_nodules_of_one(tmp_path: Path) -> None:
    nodules = make_nodules(tmp_path)
    assert len(nodules) == 3 * 60
    assert len({(row["patient"], row["label"], row["part"]) for row in nodules}) == 60


def test_diameter_baseline_is_fitted_without_the_test_patients(tmp_path: Path) -> None:
    nodules = make_nodules(tmp_path)
    assert score_diameter(nodules)["accuracy"]["mean"][0] == 1
    swapped = {"benign": "malignant", "malignant": "uncertain", "uncertain": "benign"}
    misleading = [
        row if row["part"] == "test" else row | {"label": swapped[row["label"]]} for row in nodules
    ]
    assert score_diameter(misleading)["accuracy"]["mean"][0] == 0


def test_mean_curve_counts_unscored_twin_at_chance_and_absent_twin_with_last_score() -> None:
    curves = {"a": [CurvePoint(1, 1, 0.7), CurvePoint(3, 2, 0.9)], "b": [CurvePoint(2, 1, 0.6)]}
    means = dict(average_curves(curves, twins=4))
    assert means == pytest.approx({0: 0.5, 1: 0.55, 2: 0.575, 3: 0.625})


@pytest.mark.parametrize(("last", "seconds"), [(0.75, 3), (0.74, None)])
def test_curve_converges_only_after_its_last_fall_below_the_target(
    last: float, seconds: float | None
) -> None:
    curve = [(0, 0.5), (1, 0.8), (2, 0.7), (3, 0.76), (4, last)]
    assert find_convergence(curve, 0.75) == seconds


def test_median_time_counts_runs_that_never_converge_as_slowest() -> None:
    assert find_median([None, 1, 5]) == 5
    assert find_median([None, None, 1, 5]) is None


def test_condition_reuses_only_runs_of_methods_that_it_cannot_affect() -> None:
    reused = {
        name: {variant for variant in VARIANTS if find_source(name, variant) != name}
        for name in CONDITIONS
    }
    assert reused["iid"] == reused["many"] == {"pooled"}
    assert reused["absences"] == {"local", "pooled"}
    assert reused["outage"] == {*VARIANTS} - {"hybrid", "fedavg", "clustered"}
    assert find_source("many-gigabit", "ring") == "many"


def test_stored_results_have_ten_seeds_of_every_run() -> None:
    results = read_results("faults")
    for name, condition in CONDITIONS.items():
        assert {len(results[name][variant]["seeds"]) for variant in condition.variants} == {10}


def test_stored_scores_support_documented_conclusions() -> None:
    results = read_results("faults")

    def get_verdict(condition: str, variant: str, metric: str = "auroc") -> str:
        return str(results[condition][variant][metric]["verdict"])

    for name in ("iid", "skew", "many"):
        for variant in ("exponential", "complete", "exact", "lda"):
            assert get_verdict(name, variant) == "undecided"
        assert results[name]["clustered"]["splits"] == 0
    assert get_verdict("skew", "ring", "accuracy") == "worse"
    assert get_verdict("absences", "ring") == get_verdict("many", "ring") == "worse"
    assert get_verdict("absences", "lda") == get_verdict("outage", "hybrid") == "better"
    assert max(results["outage"]["fedavg"]["curve"]) == pytest.approx(0.743, abs=5e-4)
    variants = CONDITIONS["absences"].variants
    assert [one for one in variants if count_converged(results["absences"][one]) > 5] == ["lda"]


def test_gossip_among_32_twins_overtakes_only_the_server_with_a_slow_uplink() -> None:
    results = read_results("faults")

    def compute_seconds(condition: str, variant: str) -> float:
        return float(median(cost[0] for cost in results[condition][variant]["convergence"]))

    fast_server = compute_seconds("many-gigabit", "fedavg")
    assert fast_server == pytest.approx(0.6, abs=0.05)
    assert fast_server < compute_seconds("many", "exponential") < compute_seconds("many", "fedavg")


def test_choosing_helps_only_where_labels_conflict() -> None:
    results = read_results("faults")

    def compute_lead(condition, variant, other):
        own, others = (results[condition][one]["auroc"]["mean"][0] for one in (variant, other))
        return round(100 * (own - others), 1)

    for name in GROUPS:
        assert {len(runs["seeds"]) for runs in results[name].values()} == {10}
        assert min(compute_lead(name, "lda", one) for one in ("evidence", "fastest")) > 0
        has_conflict = "label" in name
        assert (results[name]["evidence"]["auroc"]["verdict"] == "better") == has_conflict
        assert results[name].get("clustered", {"splits": 0})["splits"] == 10 * has_conflict
    assert compute_lead("all alike", "evidence", "fedavg") == -0.3
    assert compute_lead("swapped labels", "evidence", "groups") == -0.4
    assert compute_lead("other label", "evidence", "groups") == -1.6
    links = results["unlike links"]
    assert round(compute_lead("unlike links", "fastest", "random")) == -4
    share = links["fastest"]["virtual_seconds"] / links["random"]["virtual_seconds"]
    assert share == pytest.approx(0.75, abs=0.02)


def test_hidden_groups_keep_each_patient_at_one_site_and_on_one_side(tmp_path: Path) -> None:
    nodules = [
        {"row": str(row), "patient": f"p{row // 2}", "label": "benign", "contrast": "0"}
        for row in range(360)
    ]
    sides = {}
    for scored in ("validation", "test"):
        write_manifest(tmp_path / "sites.csv", nodules, GROUPS["swapped labels"], 1, scored)
        rows = [*csv.DictReader((tmp_path / "sites.csv").read_text().splitlines())]
        assert len({(row["patient"], row["site"], row["split"]) for row in rows}) == len(rows) / 2
        swapped = {row["site"] for row in rows if row["label"] == "positive"}
        assert swapped == {*SITES[2::3]}
        sides[scored] = {row["patient"] for row in rows if row["split"] == "test"}
    assert sides["test"]
    assert not sides["test"] & sides["validation"]
