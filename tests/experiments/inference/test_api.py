"""Test the Python API, also from a notebook."""

import os
import shutil
import signal
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import p2pftl
from p2pftl.core.errors import P2pftlError
from p2pftl.core.events import RoundDone
from p2pftl.experiments.runner.finalize import RunOutcome
from p2pftl.policies.aggregators import WeightedMean
from p2pftl.reporting.report.terminal.console_log import QuietDisplay
from tests.support.experiments.trained_models import describe_pictures, train
from tests.support.runs import run_locally

ROOT = Path(__file__).parents[3]
WIDTH = 3


def make_block(width: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(1, width, 3), nn.AdaptiveAvgPool2d(1), nn.Flatten())


class Net(nn.Module):
    def __init__(self, classes: int) -> None:
        super().__init__()
        self.body, self.head = make_block(WIDTH), nn.Linear(WIDTH, classes)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return self.head(self.body(images))


@pytest.mark.slow
def test_python_api_run_matches_cli_run_and_its_curves_match_summary(
    pictures: Path, tmp_path: Path
) -> None:
    torch.set_num_threads(2)
    torch.set_deterministic_debug_mode("default")
    settings = {"aggregator": WeightedMean(), "rounds": 2, "training": {"lr": np.float64(1e-5)}}
    run = train(tmp_path / "a", describe_pictures(pictures), **settings)
    assert (torch.get_num_threads(), torch.get_deterministic_debug_mode()) == (2, 0)
    assert (
        run_locally(run.path / "scenario.yaml", out=tmp_path / "b").summary["digest"]
        == run.summary["digest"]
    )
    last = run.curves.query("split == 'test' and metric == 'loss' and round == 2")
    assert dict(zip(last.twin, last.value, strict=True)) == {
        name: pytest.approx(twin["test"]["loss"]) for name, twin in run.summary["twins"].items()
    }
    assert not run.twin("ct-01").model().training
    assert not run.compare(p2pftl.open(tmp_path / "b"))["difference"].any()
    assert list(run.compare(tmp_path / "b").columns) == ["a", "b", "difference"]
    assert "ct-02" in run._repr_html_()


@pytest.mark.slow
def test_python_api_run_resumes_after_ctrl_c_with_identical_result(
    pictures: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = train(tmp_path / "whole", describe_pictures(pictures), rounds=4)
    show, sent = QuietDisplay.__call__, []

    def interrupt(display: QuietDisplay, event: object) -> None:
        show(display, event)
        if isinstance(event, RoundDone) and not sent:
            sent.append(os.kill(os.getpid(), signal.SIGINT))

    monkeypatch.setattr(QuietDisplay, "__call__", interrupt)
    with pytest.raises(KeyboardInterrupt):
        train(tmp_path / "cut", describe_pictures(pictures), rounds=4)
    assert p2pftl.open(tmp_path / "cut").summary["status"] == "interrupted"
    assert p2pftl.run(tmp_path / "cut", quiet=True).summary["digest"] == whole.summary["digest"]


def test_python_api_rejects_invalid_arguments_with_hint(pictures: Path, tmp_path: Path) -> None:
    with pytest.raises(P2pftlError, match=r"E109.* rounds"):
        train(tmp_path, describe_pictures(pictures), round=2)
    with pytest.raises(P2pftlError, match=r"E613.*a setting is a object"):
        train(tmp_path, describe_pictures(pictures), aggregator=object())
    with pytest.raises(P2pftlError, match="E501"):
        p2pftl.open(tmp_path)


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Scenario and folder of each call of `run`, which computes nothing."""
    calls: list[Any] = []
    monkeypatch.setattr(
        "p2pftl.experiments.runner.run.run_scenario",
        lambda s, out, **_: calls.append((s, out)) or RunOutcome(out),
    )
    monkeypatch.setattr(
        "p2pftl.experiments.api.running.open", lambda folder: p2pftl.Run(folder, {})
    )
    return calls


def test_run_keywords_override_variant_and_variant_overrides_scenario(
    started: list[Any], pictures: Path
) -> None:
    scenario = {
        "rounds": 2,
        "topology": {"use": "line", "twins": 2},
        "data": describe_pictures(pictures),
        "model": Net,
        "variants": {"b": {"rounds": 7, "model": "compact", "training": {"lr": 0.5}}},
    }
    p2pftl.run(scenario, variant="b", training={"lr": 1e-5})
    ((checked, _),) = started
    assert (checked.rounds, checked.model.backbone, checked.training.lr) == (7, "compact", 1e-5)


def test_output_path_expands_tilde_and_must_not_be_scenario_folder(
    started: list[Any], tmp_path: Path
) -> None:
    file = Path(shutil.copy(ROOT / "scenarios/quickstart.yaml", tmp_path))
    with pytest.raises(P2pftlError, match="E602"):
        p2pftl.run(file, out=tmp_path, force=True)
    p2pftl.run(file, out="~/run")
    assert started[0][1] == Path.home() / "run"


@pytest.mark.slow
def test_the_example_notebook_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    nbclient, nbformat = pytest.importorskip("nbclient"), pytest.importorskip("nbformat")
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    notebook = nbformat.read(ROOT / "examples/notebook.ipynb", 4)
    assert len(notebook.cells) <= 12
    nbclient.execute(notebook, cwd=tmp_path, timeout=300)
    assert "round" in str([cell.get("outputs") for cell in notebook.cells])
    assert {file.suffix for file in tmp_path.iterdir()} >= {".pdf", ".pt2"}
