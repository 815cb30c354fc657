"""Test losses, metrics and policies that are passed to `p2pftl.run` as Python objects."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from torch import Tensor, nn, tensor
from torch.nn.functional import cross_entropy

import p2pftl
from p2pftl.core.errors import P2pftlError
from p2pftl.policies import metric
from p2pftl.policies.aggregators import WeightedMean
from tests.support.experiments.api import SMALL, Net, make_sites, train

TRAINING = {"batch": 4, "steps": 2}
HELPERS = """
from dataclasses import dataclass
from torch import nn
from p2pftl.policies.aggregators import WeightedMean

WIDTH = 4

class Net(nn.Module):
    def __init__(self, num_classes):
        super().__init__()
        self.body = nn.Linear(256, WIDTH)
        self.head = nn.Linear(WIDTH, num_classes)

    def forward(self, images):
        return self.head(self.body(images.flatten(1)).tanh())

@dataclass(frozen=True)
class Mean(WeightedMean):
    unused: int = 1
"""
SCRIPT = """
import os, sys, torch, p2pftl, helpers

os.rename(helpers.__file__, "hidden")  # no actor can import it now
KINDS = {"a", "b", "c"}

def make_loss(smoothing):
    inner = torch.nn.CrossEntropyLoss(torch.tensor([1.0, 2.0]), label_smoothing=smoothing)
    return lambda logits, labels: inner(logits, labels) * len(KINDS)

@p2pftl.policies.metric
def hits(labels, probabilities):
    return float((probabilities.argmax(1) == labels).mean())

torch.manual_seed(0)
data = {name: (torch.rand(20, 1, 16, 16), torch.arange(20) % 2) for name in ("a", "b")}
objects = dict(
    model=helpers.Net,
    training={"loss": make_loss(0.1), "steps": 2},
    aggregator=helpers.Mean(unused=2),
    metrics=[hits],
    report=False,
)
if sys.argv[1] == "start":
    p2pftl.run(data=data, seed=1, rounds=2, out="whole", **objects)
    p2pftl.run(data=data, seed=1, rounds=1, out="resumed", **objects)
else:
    p2pftl.run("resumed", rounds=2, executor="ray", **objects)
os.rename("hidden", helpers.__file__)
"""


def smooth(logits: Tensor, labels: Tensor, smoothing: float = 0.3) -> Tensor:
    return cross_entropy(logits, labels, label_smoothing=smoothing)


class LockedLoss:
    """A loss that can be neither pickled nor copied."""

    def __init__(self) -> None:
        self.lock = threading.Lock()

    def __call__(self, logits: Tensor, labels: Tensor) -> Tensor:
        with self.lock:
            return smooth(logits, labels)


@dataclass(frozen=True)
class Mean(WeightedMean):
    """The usual mean under another name."""


def make_metric(value: float) -> Any:
    def constant(labels: object, probabilities: object) -> float:
        return value

    return metric(constant)


def train_with_loss(loss: object, **settings: Any) -> p2pftl.Run:
    return train(model=Net, training=TRAINING | {"loss": loss}, report=False, **settings)


@pytest.mark.slow
def test_every_kind_of_callable_gives_the_same_run_as_a_loss() -> None:
    losses = [
        smooth,
        lambda logits, labels: smooth(logits, labels),
        partial(cross_entropy, label_smoothing=0.3),
        LockedLoss(),
        LockedLoss().__call__,
        nn.CrossEntropyLoss(label_smoothing=0.3),
    ]
    digests = {train_with_loss(loss).summary["digest"] for loss in losses}
    assert len(digests) == 1
    assert train_with_loss("cross_entropy").summary["digest"] not in digests


def test_two_metrics_with_one_name_keep_their_own_values() -> None:
    run = train_with_loss(LockedLoss(), metrics=[make_metric(0.25), make_metric(0.75)])
    values = [value for key, value in run.summary["mean"].items() if key.startswith("constant")]
    assert values == [0.25, 0.75]


def test_resume_names_the_missing_or_changed_object() -> None:
    run = train_with_loss(nn.CrossEntropyLoss(tensor([1.0, 2.0])), aggregator=Mean())
    loss = {"loss": nn.CrossEntropyLoss(tensor([1.0, 2.0]))}
    with pytest.raises(P2pftlError, match=r"E139.*training\.loss.*pass it again"):
        p2pftl.run(run.path, rounds=2, model=Net, aggregator=Mean())
    with pytest.raises(P2pftlError, match=r"E139.*aggregator.*Mean"):
        p2pftl.run(run.path, rounds=2, model=Net, training=loss)
    changed = {"loss": nn.CrossEntropyLoss(tensor([1.0, 3.0]))}
    with pytest.raises(P2pftlError, match=r"E503.*training\.loss.*CrossEntropyLoss"):
        p2pftl.run(run.path, rounds=2, model=Net, aggregator=Mean(), training=changed)
    resumed = p2pftl.run(
        run.path, rounds=2, model=Net, aggregator=Mean(), training=loss, report=False
    )
    assert resumed.curves["round"].max() == 2


@pytest.mark.slow
def test_compare_reuses_runs_only_for_an_unchanged_object(tmp_path: Path) -> None:
    def compare_with(value: float) -> tuple[float, int]:
        settings: dict[str, Any] = {**SMALL, "metrics": [make_metric(value)], "out": tmp_path / "c"}
        del settings["seed"]
        p2pftl.compare(
            model=Net, data=make_sites(), methods=["gossip", "local"], seeds=1, **settings
        )
        (file,) = tmp_path.glob("c/gossip/*/summary.json")
        return json.loads(file.read_text())["mean"]["constant"], file.stat().st_mtime_ns

    first = compare_with(0.25)
    assert compare_with(0.25) == first
    assert compare_with(0.75)[0] == 0.75


@pytest.mark.slow
def test_object_that_ray_cannot_serialise_is_refused_by_its_key(tmp_path: Path) -> None:
    with pytest.raises(P2pftlError, match=r'E613.*training\.loss.*LockedLoss.*executor="local"'):
        train_with_loss(LockedLoss(), executor="ray", out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
@pytest.mark.ray
def test_script_resumed_on_ray_in_a_new_session_equals_the_local_run(tmp_path: Path) -> None:
    (tmp_path / "helpers.py").write_text(HELPERS)
    (tmp_path / "script.py").write_text(SCRIPT)
    for hash_seed, step in enumerate(["start", "resume"]):
        environment = os.environ | {"PYTHONHASHSEED": str(hash_seed)}
        command = [sys.executable, "-B", "script.py", step]
        subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    whole = p2pftl.open(tmp_path / "whole").summary
    resumed = p2pftl.open(tmp_path / "resumed").summary
    assert resumed["digest"] == whole["digest"]
    assert resumed["mean"]["hits"] == whole["mean"]["hits"]
