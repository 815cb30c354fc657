"""Test custom losses, augmentations and metrics in whole runs."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from tests.support.cli.app import app
from tests.support.runs import ROOT, write_scenario

CODE = """
import torch
from torch.nn.functional import cross_entropy
from p2pftl.core.metrics import metric

def half(logits, labels): return cross_entropy(logits, labels) / 2
def per_image(logits, labels): return cross_entropy(logits, labels, reduction="none")
def broken(logits, labels): raise ValueError("no such thing")
def dark(images, targets, generator): return images * float(generator.random() * 0.1), targets
def small(images, targets, generator): return images[..., ::2], targets
def foreground(outputs, targets):
    return cross_entropy(outputs, (targets.masks > 0).long())
@metric
def kinds(truth, answers): return len(truth) + 0.5
"""
CLASSES: dict[str, Any] = {
    "name": "own",
    "seed": 1,
    "rounds": 2,
    "topology": {"use": "ring", "twins": 2},
    "data": {"use": "synthetic_ct", "patients": 16, "slices": 1},
    "training": {"batch": 4, "steps": 2},
}
VOLUMES: dict[str, Any] = {
    **CLASSES,
    "data": {"use": "synthetic_volumes", "patients": 10, "slices": 8, "size": 32},
    "task": {"use": "segmentation", "patch": [32, 32]},
}


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, synthetic_cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PFTL_CACHE", str(synthetic_cache))
    (tmp_path / "mine.py").write_text(CODE)


def run(folder: Path, name: str, base: dict[str, Any], **training: str) -> dict[str, Any]:
    path = write_scenario(
        folder, base, training={**base["training"], **training}, metrics=["mine:kinds"]
    )
    words = ["run", str(path), "--executor", "local", "--out", str(folder / name), "-q"]
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 0, result.output
    found: dict[str, Any] = json.loads((folder / name / "summary.json").read_text())
    return found


@pytest.mark.slow
def test_classification_run_uses_custom_loss_augmentation_and_metric(tmp_path: Path) -> None:
    plain = run(tmp_path, "plain", CLASSES)
    own = run(tmp_path, "own", CLASSES, loss="mine:half", augment="mine:dark")
    assert own["mean"]["kinds"] % 1 == 0.5
    assert own["digest"] != plain["digest"]
    again = tmp_path / "own" / "scenario.yaml"
    assert "loss: mine:half@sha256:" in again.read_text()
    words = ["run", str(again), "--executor", "local", "--out", str(tmp_path / "again"), "-q"]
    assert CliRunner().invoke(app, words).exit_code == 0
    assert json.loads((tmp_path / "again" / "summary.json").read_text())["digest"] == own["digest"]


@pytest.mark.slow
def test_segmentation_run_accepts_custom_loss_augmentation_and_metric(tmp_path: Path) -> None:
    own = run(tmp_path, "own", VOLUMES, loss="mine:foreground", augment="mine:dark")
    assert own["mean"]["kinds"] % 1 == 0.5
    assert own["metric"] == "dice"


@pytest.mark.parametrize(
    ("base", "training", "says"),
    [
        (CLASSES, {"loss": "mine:per_image"}, "tensor [2]"),
        (CLASSES, {"loss": "mine:broken"}, "ValueError"),
        (CLASSES, {"loss": "mine:haff"}, "half?"),
        (CLASSES, {"loss": "crossentropy"}, "cross_entropy?"),
        (CLASSES, {"augment": "mine:small"}, "shape"),
        (CLASSES, {"augment": "mine:dark", "flip": True, "views": 2}, "needs fixed augmentations"),
        (VOLUMES, {"loss": "mine:half"}, "called with"),
        ({**CLASSES, "task": "masked_images"}, {"loss": "mine:half"}, "masked pixels"),
    ],
)
def test_plan_command_rejects_invalid_custom_loss_or_augmentation(
    tmp_path: Path, base: dict[str, Any], training: dict[str, Any], says: str
) -> None:
    path = write_scenario(tmp_path, base, training={**base["training"], **training})
    result = CliRunner().invoke(app, ["plan", str(path)])
    assert result.exit_code == 2
    assert says in " ".join(result.output.split())


@pytest.mark.slow
def test_exception_in_custom_metric_is_reported_with_file_and_line(tmp_path: Path) -> None:
    code = CODE + "\n@metric\ndef late(truth, answers): return truth[10 ** 6]\n"
    (tmp_path / "mine.py").write_text(code)
    line = 1 + code.splitlines().index("def late(truth, answers): return truth[10 ** 6]")
    path = write_scenario(tmp_path, CLASSES, metrics=["mine:late"])
    words = [str(ROOT / "cli.py"), "run", str(path), "--executor", "local", "--out", "out", "-q"]
    ran = subprocess.run([sys.executable, *words], cwd=tmp_path, capture_output=True, text=True)
    assert ran.returncode == 1
    assert f"IndexError at mine.py:{line}" in ran.stderr
