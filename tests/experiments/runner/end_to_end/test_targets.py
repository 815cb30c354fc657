"""Test multi-label classification and regression from scenario to report."""

import json
from pathlib import Path
from typing import Any

import pytest
from safetensors import safe_open
from typer.testing import CliRunner

from tests.support.cli.app import app
from tests.support.runs import write_scenario

BASE: dict[str, Any] = {
    "name": "values",
    "seed": 1,
    "rounds": 2,
    "topology": {"use": "ring", "twins": 2},
    "data": {"use": "synthetic_slices", "patients": 10, "slices": 8, "size": 32, "contoured": 0.6},
    "task": "multilabel",
    "training": {"optimizer": "adam", "lr": 0.003, "batch": 8, "steps": 2, "flip": True},
}
AMOUNT = {**BASE["data"], "contoured": 1.0, "targets": ["affected_lung"]}


def run(folder: Path, **changes: Any) -> tuple[int, str]:
    file = write_scenario(folder, BASE, **changes)
    words = ["run", str(file), "--executor", "local", "--out", str(folder / "out"), "-q"]
    result = CliRunner().invoke(app, words)
    return result.exit_code, " ".join(result.output.split())


@pytest.mark.parametrize(
    ("changes", "metric", "others"),
    [
        ({}, "auroc", {"average_precision", "f1", "auroc_by_label"}),
        ({"data": AMOUNT, "task": "regression"}, "mae", {"rmse", "r2"}),
        (
            {"task": "multilabel", "model": "squeezenet1_1_linear", "transfer": "fedper"},
            "auroc",
            {"f1"},
        ),
        ({"device": {"day_s": 1}, "arrivals": {"rate": 20_000}}, "auroc", {"f1"}),
    ],
    ids=["multilabel", "regression", "backbone", "arrivals"],
)
@pytest.mark.slow
def test_multilabel_and_regression_runs_exchange_models_and_report_metrics(
    tmp_path: Path,
    synthetic_cache: Path,
    monkeypatch: pytest.MonkeyPatch,
    changes: dict[str, Any],
    metric: str,
    others: set[str],
) -> None:
    monkeypatch.setenv("P2PFTL_CACHE", str(synthetic_cache))
    code, output = run(tmp_path, **changes)
    assert code == 0, output
    summary = json.loads((tmp_path / "out" / "summary.json").read_text())
    assert summary["metric"] == metric
    assert summary["bytes_sent"] > 0
    assert others <= summary["twins"]["ct-01"]["test"].keys()


@pytest.mark.slow
def test_saved_regression_model_records_target_mean_and_std(
    tmp_path: Path, synthetic_cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("P2PFTL_CACHE", str(synthetic_cache))
    task = {"use": "regression", "deviation": 5}
    code, output = run(tmp_path, data=AMOUNT, task=task, rounds=1)
    assert code == 0, output
    with safe_open(tmp_path / "out" / "models" / "ct-01.safetensors", "np") as file:
        scale = json.loads(file.metadata()["p2pftl"])["outputs"]
    assert scale["deviation"] == 5
    assert 0 < scale["mean"] < 100


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"task": None}, "multilabel or regression"),
        ({"data": {"use": "synthetic_ct"}}, "task: multilabel"),
        ({"data": AMOUNT}, "affected_lung"),
        ({"task": "regression"}, "4 values"),
        ({"model": "squeezenet1_1"}, "use squeezenet1_1_linear"),
    ],
)
def test_multilabel_and_regression_reject_incompatible_data_or_model(
    tmp_path: Path, changes: dict[str, Any], says: str
) -> None:
    code, output = run(tmp_path, **changes)
    assert code == 2
    assert says in output
