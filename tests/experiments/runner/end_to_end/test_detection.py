"""Test object detection from scenario to report, and its invalid settings."""

import json
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from typer.testing import CliRunner

from p2pftl.core.errors import P2pftlError
from p2pftl.data.previews import TRUE_BOX_RGB
from p2pftl.scenario.load import load_scenario
from tests.support.cli.app import app
from tests.support.experiments.detection_scenario import SCENARIO

Run = Callable[[str], Path]


@pytest.fixture
def run(tmp_path: Path, synthetic_cache: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.setenv("P2PFTL_CACHE", str(synthetic_cache))

    def finished(name: str) -> Path:
        file = tmp_path / "finding.yaml"
        file.write_text(f"{SCENARIO}local_baseline: true")
        result = CliRunner().invoke(
            app, ["run", str(file), "--executor", "local", "--out", str(tmp_path / name), "-q"]
        )
        assert result.exit_code == 0, result.output
        assert "mAP@0.5" in result.output
        return tmp_path / name

    return finished


@pytest.mark.slow
def test_gossip_detection_run_is_deterministic_and_reports_detection_metrics(
    run: Run,
) -> None:
    first = run("first")
    found = json.loads((first / "summary.json").read_text())
    assert (found["status"], found["metric"]) == ("done", "map_50")
    assert found["bytes_sent"] > 0
    for twin in found["twins"].values():
        assert all(
            0 <= twin["test"][key] <= 1
            for key in ("map", "map_50", "map_75", "map_30", "sensitivity")
        )
        assert "loss" not in twin["test"]
        assert twin["device"]["lifecycle"] == "active"
    assert found["mean"]["map_50"] is not None
    page = (first / "report.html").read_text()
    assert "<dt>mAP@0.5</dt>" in page
    assert "to find nodule" in page
    assert "Effect on training" in page
    for name in ("ct-01", "ct-02"):
        assert found["twins"][name]["device"]["withheld"] == 0
        line = (
            page.partition("Effect on training")[2]
            .partition(f">{name}</a>")[2]
            .partition("</tr>")[0]
        )
        assert "SIEMENS" in line
        assert f"{found['twins'][name]['test']['map_50']:.3f}" in page
    assert "validation mAP@0.5" in page
    for name in ("ct-01", "ct-02"):
        colours = {
            tuple(pixel)
            for pixel in (
                np.asarray(Image.open(first / "previews" / f"{name}.png")).reshape(-1, 3).tolist()
            )
        }
        assert TRUE_BOX_RGB in colours
    detector = found["evaluation"]["detector"]
    assert detector["all"]["map_50"] == found["headline"]["score"]
    assert found["headline"]["score"][0] == pytest.approx(found["mean"]["map_50"], abs=1e-6)
    assert found["headline"]["other"]["metric"]["key"] == "site_map_50"
    for name, scores in detector["subgroups"]["site"].items():
        own = found["twins"][name]["test"]["own_map_50"]
        assert (scores["map_50"] or [None])[0] == pytest.approx(own, abs=1e-6)
    assert "FROC curve" in page
    margin = detector["all"]["map_50"][0] - detector["local_baseline"]["all"]["map_50"][0]
    assert found["headline"]["gains"]["local"]["difference"][0] == pytest.approx(margin, abs=1e-5)
    assert found["evaluation"]["benefit"]["metric"] == "map_50"
    again = json.loads((run("again") / "summary.json").read_text())
    assert again["digest"] == found["digest"]


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ("task=classification", "task: classification"),
        ("data={use: synthetic_ct}", "task: detection"),
        ("arrivals={}", "no boxes"),
        ("feature_cache={memory: 5}", "no features to reuse"),
        ("privacy={epsilon: 8}", "anchors"),
        ("evaluate={threshold: youden}", "true negatives"),
        ("knowledge={use: mutual}", "class logits"),
        ("training={views: 2}", "requires classification"),
    ],
)
def test_detection_scenario_rejects_classifier_only_settings(
    change: str, problem: str, tmp_path: Path
) -> None:
    file = tmp_path / "finding.yaml"
    file.write_text(SCENARIO)
    with pytest.raises(P2pftlError) as caught:
        load_scenario(file, (change,))
    assert caught.value.code == "E128"
    assert problem in caught.value.problem


def test_detection_scenario_rejects_invalid_weights_file_at_load(tmp_path: Path) -> None:
    file = tmp_path / "finding.yaml"
    file.write_text(SCENARIO)
    with pytest.raises(P2pftlError) as caught:
        load_scenario(file, ("model.weights=resnet.pt",))
    assert caught.value.code == "E127"


def test_detection_scenario_accepts_disabled_feature_cache(tmp_path: Path) -> None:
    file = tmp_path / "finding.yaml"
    file.write_text(SCENARIO)
    assert load_scenario(file, ("feature_cache={cache: false}",)).task.stages == 3
