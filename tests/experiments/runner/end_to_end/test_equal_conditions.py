"""Test that methods and their baselines are evaluated under equal conditions."""

from pathlib import Path
from typing import Any

import pytest

from p2pftl.data.cohort import Shard
from p2pftl.experiments.comparison.analysis.run_results import collect_run_result
from p2pftl.reporting.results.finished_run import load_run
from tests.support.cases import slow
from tests.support.runs import CliResult, run_locally, write_scenario

SKEWED: dict[str, Any] = {
    "seed": 3,
    "rounds": 2,
    "topology": {"use": "complete", "twins": 3},
    "data": {
        "use": "synthetic_ct",
        "patients": 24,
        "slices": 1,
        "test": 0.3,
        "split": {"use": "dirichlet", "alpha": 0.5},
    },
    "training": {"lr": 0.001, "steps": 1},
    "transfer": "head",
}
HEAD = {"use": "lda", "min_images_per_class": 1}


def run_skewed(folder: Path, **changes: Any) -> CliResult:
    ran = run_locally(write_scenario(folder, SKEWED, **changes), out=folder / "run")
    assert ran.code == 0, ran.err
    return ran


@pytest.mark.slow
def test_local_baseline_of_lda_run_also_uses_lda_head(tmp_path: Path) -> None:
    local_baseline = run_skewed(
        tmp_path / "local_baseline", method="fedavg", knowledge=HEAD, local_baseline=True
    ).summary["local_baseline"]
    alone = run_skewed(
        tmp_path / "alone", knowledge={**HEAD, "min_images_per_class": 99}, partners="none"
    ).summary
    trained = run_skewed(tmp_path / "trained", partners="none").summary
    assert local_baseline["mean"]["loss"] == pytest.approx(alone["mean"]["loss"])
    assert alone["mean"]["loss"] != pytest.approx(trained["mean"]["loss"])


@pytest.mark.parametrize("method", ["local", "pooled", "fedavg"])
@pytest.mark.slow
def test_explicit_shrinkage_replaces_the_ridge_penalty(method: str, tmp_path: Path) -> None:
    runs = {
        value: run_skewed(tmp_path / str(value), method=method, knowledge=HEAD | {"shrink": value})
        for value in (None, 0.3, 0.9)
    }
    losses = {value: run.summary["mean"]["loss"] for value, run in runs.items()}
    assert len({*losses.values()}) == 3


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{"knowledge": HEAD}, slow({"algorithm": "scaffold"})])
def test_fedavg_server_test_loss_equals_mean_twin_test_loss(keys: Any, tmp_path: Path) -> None:
    summary = run_skewed(tmp_path, **keys, partners="none", cloud="fedavg").summary
    assert summary["cloud"]["test"]["loss"] == pytest.approx(summary["mean"]["loss"], rel=1e-4)


@pytest.mark.slow
def test_local_accuracy_from_recorded_predictions_equals_reported_value(tmp_path: Path) -> None:
    ran = run_skewed(tmp_path)
    reported = ran.summary["mean"]["own_accuracy"]
    estimate = collect_run_result("base", 3, load_run(ran.folder)).estimate_metric("own_accuracy")
    assert estimate is not None
    assert estimate.value == pytest.approx(reported)


@pytest.mark.slow
def test_local_test_scores_are_same_whether_sliced_from_shared_set_or_recomputed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    among_all = run_skewed(tmp_path / "all", method="gossip_lda")
    monkeypatch.setattr(Shard, "find_own_test_rows", lambda *_: ())
    assert run_skewed(tmp_path / "apart", method="gossip_lda").digest == among_all.digest
