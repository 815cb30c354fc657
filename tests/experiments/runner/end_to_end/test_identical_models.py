"""Test that twins with identical models are tested once, with unchanged results."""

import json
from pathlib import Path
from typing import Any

import pytest

from p2pftl.learning.result_cache import ResultCache
from tests.support.runs import run_in_new_process, run_locally, write_scenario

pytestmark = pytest.mark.slow

COUNTING_TASK = """
from dataclasses import dataclass
from torch import nn
from p2pftl.learning.tasks.segmentation.policy import Segmentation

@dataclass(frozen=True)
class Counting(Segmentation):
    log: str = ""

    def build_network(self, data):
        head = nn.Conv2d(4, len(data.classes) + 1, 1)
        return nn.Sequential(nn.Conv2d(1, 4, 1), nn.BatchNorm2d(4), head)

    def score(self, network, cohort):
        with open(self.log, "a") as file:
            print(len(cohort), file=file)
        return super().score(network, cohort)
"""
BASE = {
    "seed": 1,
    "rounds": 2,
    "method": "gossip_exact",
    "topology": {"use": "ring", "twins": 3},
    "training": {"lr": 0.01, "batch": 2, "steps": 2},
    "evaluate": {"every": 1},
}
DATA = {
    "segmentation": {"use": "synthetic_volumes", "patients": 15, "slices": 8, "size": 32},
    "classification": {"use": "synthetic_ct", "patients": 24, "slices": 1, "size": 128},
    "detection": {"use": "synthetic_boxes", "patients": 24, "slices": 1, "size": 128},
}


@pytest.fixture(autouse=True)
def use_cache(synthetic_cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PFTL_CACHE", str(synthetic_cache))


def run(file: Path, folder: Path, executor: str = "local") -> Any:
    if executor == "ray":
        process = run_in_new_process("run", file, "--executor", "ray", "--out", folder)
        assert process.returncode == 0, process.stderr
    else:
        result = run_locally(file, out=folder)
        assert result.code == 0, result.err
    assert not [*folder.rglob("test-results")]
    return json.loads((folder / "summary.json").read_text())


@pytest.mark.parametrize(
    ("method", "executor"),
    [("gossip_exact", "local"), ("fedavg", "local"), ("gossip_exact", "ray")],
)
def test_averaged_model_with_batch_norm_is_tested_once_per_round(
    tmp_path: Path, method: str, executor: str
) -> None:
    (tmp_path / "counting.py").write_text(COUNTING_TASK)
    log = tmp_path / "sizes.txt"
    task = {"use": "counting.py:Counting", "log": str(log), "patch": [32, 32]}
    file = write_scenario(tmp_path, BASE, method=method, task=task, data=DATA["segmentation"])
    test = run(file, tmp_path / "run", executor)["twins"]["ct-01"]["test"]
    assert log.read_text().split().count(str(len(test["dice_by_patient"]["lungs"]))) == 2


@pytest.mark.parametrize("task", DATA)
def test_shared_results_change_no_score_or_picture(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, task: str
) -> None:
    file = write_scenario(tmp_path, BASE, task=task, data=DATA[task], rounds=1)
    shared = run(file, tmp_path / "shared")
    monkeypatch.setattr(ResultCache, "get", lambda *_: None)
    separate = run(file, tmp_path / "separate")
    for key in ("digest", "twins", "evaluation"):
        assert shared[key] == separate[key]
    for picture in (tmp_path / "separate" / "previews").iterdir():
        assert picture.read_bytes() == (tmp_path / "shared/previews" / picture.name).read_bytes()
