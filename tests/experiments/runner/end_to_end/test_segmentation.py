"""Test segmentation from scenario to report."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from tests.support.cases import slow
from tests.support.cli.app import app
from tests.support.runs import write_scenario

BASE: dict[str, Any] = {
    "name": "contours",
    "seed": 1,
    "rounds": 2,
    "topology": {"use": "ring", "twins": 2},
    "data": {
        "use": "synthetic_volumes",
        "patients": 10,
        "slices": 8,
        "size": 32,
        "contours": {"ct-01": ["lungs", "liver", "spleen"], "ct-02": ["lungs", "heart", "lesions"]},
    },
    "task": {"use": "segmentation", "patch": [32, 32]},
    "training": {"optimizer": "adam", "lr": 0.01, "batch": 2, "steps": 2, "reset_optimizer": False},
}
Run = Callable[..., Path]


@pytest.fixture
def run(tmp_path: Path, synthetic_cache: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.setenv("P2PFTL_CACHE", str(synthetic_cache))

    def finish(name: str, **changes: Any) -> Path:
        file = write_scenario(tmp_path, BASE, **changes)
        words = ["run", str(file), "--executor", "local", "--out", str(tmp_path / name), "-q"]
        result = CliRunner().invoke(app, words)
        assert result.exit_code == 0, result.output
        return tmp_path / name

    return finish


def read_summary(folder: Path) -> dict[str, Any]:
    summary: dict[str, Any] = json.loads((folder / "summary.json").read_text())
    return summary


@pytest.mark.slow
def test_segmentation_run_reports_per_structure_and_per_patient_metrics(run: Run) -> None:
    folder = run("first", local_baseline=True)
    summary = read_summary(folder)
    assert (summary["status"], summary["metric"]) == ("done", "dice")
    test = summary["twins"]["ct-01"]["test"]
    assert test["dice_by_structure"].keys() == {"lungs", "lesions", "heart", "liver", "spleen"}
    assert len(test["hd95_by_patient"]["lungs"]) == 2
    own = summary["twins"]["ct-01"]["validation"]["dice_by_structure"]
    assert own["heart"] is None  # not contoured, so not scored
    page = (folder / "report.html").read_text()
    for text in (
        "Dice by structure",
        "HD95 (mm; pixels for pictures) by structure",
        "in brackets",
        "to segment",
    ):
        assert text in page
    assert "Lesion sensitivity by structure" in page
    assert "False positives per scan by structure" in page
    parts = {name: part[0] for name, part in summary["headline"]["parts"].items() if part}
    assert sum(parts.values()) / len(parts) == pytest.approx(summary["headline"]["score"][0])
    assert "true and predicted contours" in page.partition("Limitations")[0]
    assert (folder / "previews" / "ct-02-found.png").is_file()
    assert (folder / "previews" / "ct-02.png").is_file()
    assert read_summary(run("again", local_baseline=True))["digest"] == summary["digest"]


@pytest.mark.slow
def test_segmentation_run_reports_dice_for_held_out_site(run: Run) -> None:
    data = {**BASE["data"], "patients": 12, "left_out_sites": ["north"]}
    mean = read_summary(run("north", data=data, rounds=1))["mean"]
    assert all(0 <= mean[key] <= 1 for key in ("dice", "own_dice", "left_out_dice"))


@pytest.mark.slow
def test_segmentation_run_warm_starts_from_saved_model(run: Run) -> None:
    first = run("first")
    weights = {"weights": str(first / "models" / "ct-01.safetensors"), "head": True}
    plain, warm = (
        read_summary(run(name, rounds=1, seed=2, model=model))["twins"]["ct-01"]["validation"]
        for name, model in (("plain", None), ("warm", weights))
    )
    assert plain != warm


@pytest.mark.parametrize(
    "changes",
    [
        slow({"transfer": "fedper", "codec": "int8"}),
        slow(
            {"aggregator": "push_sum", "topology": {"use": "one_peer_exponential", "twins": 2}},
        ),
        slow(
            {"cloud": "fedavg", "incidents": [{"kind": "crash", "twin": "ct-01", "at": 0.15}]},
        ),
        {"task": {"use": "segmentation", "dimensions": 3, "patch": [8, 32, 32]}},
    ],
    ids=["int8", "push-sum", "crash", "volumes"],
)
@pytest.mark.slow
def test_segmentation_run_completes_with_quantization_push_sum_crash_or_3d_patches(
    run: Run, changes: dict[str, Any]
) -> None:
    summary = read_summary(run("run", **changes))
    assert summary["status"] == "done"
    assert summary["bytes_sent"] > 0
    assert 0 <= summary["mean"]["dice"] <= 1
