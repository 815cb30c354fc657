"""`compare --folds` from the scenario to the tables."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy import stats

import p2pftl
from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.core.findings import Finding, Level
from p2pftl.core.intervals import average_sites, estimate_auroc
from p2pftl.core.utils.rng import make_generator
from p2pftl.experiments.comparison.analysis.folds import join_folds
from p2pftl.experiments.comparison.analysis.table import estimate_variant_means
from p2pftl.reporting.results.evaluation.confounding import (
    SiteConfounding,
    measure_site_effect_fraction,
    sum_scores_by_site,
)
from tests.support.experiments.compared_predictions import cell
from tests.support.policies.striped_sites import SITES, describe_scenario, write_sites


@pytest.mark.parametrize("folds", [2, "sites"])
@pytest.mark.slow
def test_cross_validation_scores_each_site(tmp_path: Path, folds: int | str) -> None:
    import pandas

    scenario = describe_scenario(write_sites(tmp_path, flipped="west", patients=30))
    scenario |= {"rounds": 1, "exchange": {"head": "shared"}}
    methods, out = ["gossip_lda", "local"], tmp_path / "out"
    found = p2pftl.compare(scenario, methods=methods, folds=folds, out=out, jobs=1, quiet=True)
    parts = pandas.read_csv(out / "parts.csv").set_index(["variant", "part"])["mean"]
    assert tuple(parts["local"].index) == SITES
    assert parts["gossip_lda", "west"] < 0.5
    row = found.table.set_index(["metric", "variant"]).loc["site_auroc", "local"]
    assert row["resampled"] == "patients"
    assert {*found.table["seeds"]} == {1}
    assert "120 test images" in found.report.read_text("utf-8")
    if folds == "sites":  # nobody has learnt its labels
        assert parts["local", "west"] < 0.1
    else:
        assert parts["local", "west"] > 0.7
        assert row["verdict"] == "better"


@pytest.mark.parametrize("folds", [1, "site", -3])
def test_compare_rejects_invalid_folds_option(tmp_path: Path, folds: int | str) -> None:
    with pytest.raises(P2pftlError, match="E613"):
        p2pftl.compare("scenarios/quickstart.yaml", folds=folds, out=tmp_path / "out")


def test_merged_fold_predictions_give_same_estimate_as_single_test_set() -> None:
    right, patients = make_generator(1, "folds").random(60) < 0.7, np.arange(60) // 2
    folds = [cell(1, right[rows], patients[rows]) for rows in (patients < 8, patients >= 8)]
    (joined,), (whole,) = (
        estimate_variant_means("accuracy", [[run]])
        for run in (join_folds(folds), cell(1, right, patients))
    )
    assert (joined.mean, *joined.interval) == pytest.approx((whole.mean, *whole.interval))


def test_site_share_and_findings_cover_all_folds() -> None:
    patients = np.arange(80)
    sites = patients // 40
    labels = (patients % 40 < np.where(sites, 28, 12)).astype(int)
    logits = np.c_[np.zeros(80), sites + make_generator(1, "noise").normal(0, 0.1, 80)]
    folds = []
    for number in range(4):  # each fold is too small for a site share of its own
        rows = patients % 4 == number
        sums = sum_scores_by_site(logits[rows], labels[rows], sites[rows])
        fold = replace(
            cell(1, np.ones(20, bool), patients[rows]),
            confounding=SiteConfounding(2, 0.7, False),
            site_score_sums=dict(zip("ab", sums, strict=True)),
            findings=[[Finding("E820", Level.WARNING, str(number))]],
        )
        folds.append(fold)
    joined = join_folds(folds)
    assert (
        joined.confounding.site_share == measure_site_effect_fraction(logits, labels, sites) > 0.9
    )
    assert [finding.text for (finding,) in joined.findings] == ["0", "1", "2", "3"]


@pytest.mark.slow
def test_single_method_is_cross_validated_with_an_interval(tmp_path: Path) -> None:
    scenario = describe_scenario(write_sites(tmp_path, patients=16)) | {"rounds": 1}
    found = p2pftl.compare(scenario, folds=2, out=tmp_path / "out", jobs=1, quiet=True)
    row = found.table.set_index("metric").loc["site_auroc"]
    assert row["low"] < row["mean"] <= row["high"]
    assert "worse" not in (tmp_path / "out" / "summary.md").read_text()


def test_cross_validated_loss_uses_nadeau_bengio_corrected_interval() -> None:
    run, values = cell(1, np.ones(4, bool), np.arange(4)), [0.3, 0.5, 0.4, 0.45, 0.2]
    joined = join_folds([replace(run, values={"loss": value}) for value in values])
    (found,) = estimate_variant_means("loss", [[joined]], None, joined.test_train_ratio)
    expected = stats.t.ppf(0.975, 4) * np.std(values, ddof=1) * np.sqrt(1 / 5 + 1 / 4)
    assert found.compute_half_width() == pytest.approx(expected)


def test_cross_validated_auroc_interval_keeps_coverage_despite_fold_offsets() -> None:
    patients, rng, covered = np.arange(200) // 2, make_generator(1, "coverage"), []
    is_ill, folds = patients % 2 > 0, patients % 5
    for _ in range(300):
        noise = (rng.normal(size=100)[patients] + rng.normal(size=200)) / np.sqrt(2)
        scores = (is_ill + noise + 9 * folds)[None]
        _, low, high = estimate_auroc(scores, is_ill, patients, folds).interval
        covered.append(low <= stats.norm.cdf(1 / np.sqrt(2)) <= high)
    assert 0.93 <= np.mean(covered) <= 0.995


@pytest.mark.slow
def test_auroc_difference_interval_has_nominal_coverage_with_many_small_sites() -> None:
    rng, is_ill, covered = make_generator(1, "sites"), np.arange(9) < 2, []
    for _ in range(300):
        one, other = (
            average_sites(
                [
                    estimate_auroc(scores, is_ill, np.arange(9) + 9 * k)
                    for k, scores in enumerate(model)
                ],
                [1.0] * 12,
            )
            for model in is_ill + rng.normal(size=(2, 12, 1, 9))
        )
        _, low, high = (one - other).interval
        covered.append(low <= 0 <= high)
    assert 0.93 <= np.mean(covered) <= 0.995


def attack_sites(folder: Path, *attackers: str) -> dict[str, Any]:
    scenario = describe_scenario(write_sites(folder, signal=8, patients=16))
    return scenario | {"rounds": 1, "attacks": [{"use": "sign_flip", "twins": [*attackers]}]}


def compare_with_pooled(folder: Path, folds: int | str, *attackers: str) -> Any:
    scenario, methods = attack_sites(folder, *attackers), ["gossip_lda", "pooled"]
    return p2pftl.compare(scenario, methods=methods, folds=folds, out=folder / "out", jobs=1)


@pytest.mark.slow
def test_leave_one_site_out_excludes_attacker_and_keeps_patient_level_intervals(
    tmp_path: Path,
) -> None:
    table = compare_with_pooled(tmp_path, "sites", "east").table.set_index(["variant", "metric"])
    rows = table.loc["gossip_lda"].loc[["accuracy", "site_auroc"]]
    assert list(rows["resampled"]) == ["patients"] * 2
    by_fold = [
        np.mean([one["test"]["accuracy"] for name, one in twins.items() if name != "east"])
        for file in tmp_path.glob("out/gossip_lda/*/summary.json")
        for twins in [json.loads(file.read_text("utf-8"))["twins"]]
    ]
    assert rows["mean"]["accuracy"] == pytest.approx(np.mean(by_fold), abs=1e-5)


@pytest.mark.slow
def test_cross_validation_scores_pooled_and_federated_models_on_same_sites(tmp_path: Path) -> None:
    import pandas

    compare_with_pooled(tmp_path, 2, "east")
    parts = pandas.read_csv(tmp_path / "out/parts.csv").dropna(subset="mean")
    assert list(parts.groupby("variant")["part"].agg(tuple)) == [SITES[1:]] * 2


def test_leave_one_site_out_requires_two_honest_twins(tmp_path: Path) -> None:
    with pytest.raises(P2pftlError, match="E613"):
        compare_with_pooled(tmp_path, "sites", *SITES[1:])


def test_held_out_site_does_not_count_toward_secure_aggregation_group_size(tmp_path: Path) -> None:
    scenario = describe_scenario(write_sites(tmp_path, patients=8))
    scenario["secure_aggregation"] = {"k": len(SITES)}
    with pytest.raises(P2pftlError, match=codes.INVALID_SECURE_GROUP):
        p2pftl.compare(scenario, methods=["gossip_lda", "local"], folds="sites", out=tmp_path / "o")
