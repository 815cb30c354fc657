"""Test losses, metrics and policies that are passed to `p2pftl.run` as Python objects."""

import json
import os
import re
import subprocess
import sys
import threading
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any

import pytest
from torch import Tensor, nn, tensor
from torch.nn.functional import cross_entropy, l1_loss
from typer.testing import CliRunner

import p2pftl
from examples.own_task import TissueShare
from p2pftl.core.errors import P2pftlError
from p2pftl.core.plugins.policy_files import UserFunction
from p2pftl.core.plugins.registry import FunctionOrName
from p2pftl.policies import metric
from p2pftl.policies.aggregators import WeightedMean
from tests.support.cli.app import app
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
    p2pftl.run("resumed", data=data, rounds=2, executor="ray", **objects)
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


class UnloadableLoss(LockedLoss):
    """A loss that can be pickled, but needs a missing package to be unpickled."""

    def __reduce__(self) -> tuple[object, ...]:
        return import_module, ("no_such_package",)


@dataclass(frozen=True)
class Mean(WeightedMean):
    """The usual mean under another name."""


@dataclass(frozen=True)
class Scored(TissueShare):
    """A task with a function as a field."""

    error: Annotated[UserFunction | None, FunctionOrName()] = None

    def compute_loss(self, outputs: Tensor, targets: Any) -> Any:
        assert self.error is not None
        assert self.error.import_function() is l1_loss
        return l1_loss(outputs[:, 0], targets)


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


@pytest.mark.slow
def test_resume_names_the_missing_or_changed_object() -> None:
    run = train_with_loss(nn.CrossEntropyLoss(tensor([1.0, 2.0])), aggregator=Mean())
    resume = partial(p2pftl.run, run.path, rounds=2, model=Net, data=make_sites())
    loss = {"loss": nn.CrossEntropyLoss(tensor([1.0, 2.0]))}
    with pytest.raises(P2pftlError, match=r"E139.*training\.loss.*pass it again"):
        resume(aggregator=Mean())
    with pytest.raises(P2pftlError, match=r"E139.*aggregator.*Mean"):
        resume(training=loss)
    changed = {"loss": nn.CrossEntropyLoss(tensor([1.0, 3.0]))}
    with pytest.raises(P2pftlError, match=r"E503.*training\.loss.*CrossEntropyLoss"):
        resume(aggregator=Mean(), training=changed)
    resumed = resume(aggregator=Mean(), training=loss, report=False)
    assert resumed.curves["round"].max() == 2


def test_run_folder_holds_no_pickle_or_code_and_is_read_without_the_objects() -> None:
    run = train_with_loss(smooth, aggregator=Mean(), metrics=[make_metric(0.25)])
    for file in filter(Path.is_file, run.path.rglob("*")):
        content = file.read_bytes()
        assert not re.match(rb"\x80[\x02-\x05]", content) or file.suffix == ".safetensors"
        # Each of these is in a pickle of the objects, by name or by value, or in their source.
        assert not re.search(rb"cloudpickle|tests\.(support|experiments)|label_smoothing", content)
    assert p2pftl.open(run.path).summary == run.summary
    assert CliRunner().invoke(app, ["report", str(run.path)]).exit_code == 0
    model = str(run.path / "models/north.safetensors")
    for words in (["run", "--resume", str(run.path)], ["export", model, "--trust"]):
        result = CliRunner().invoke(app, words)
        assert result.exit_code == 2
        assert re.search(r"E139.*Python object.*p2pftl\.run", result.stderr, re.DOTALL)


@pytest.mark.slow
def test_model_needs_its_task_class_again_but_not_the_functions_of_the_task() -> None:
    data = {"use": "synthetic_ct", "patients": 12, "slices": 1}
    scenario = {
        "topology": {"use": "line", "twins": 2},
        "data": data,
        "task": Scored(error=l1_loss),
    }
    run = p2pftl.run(scenario, report=False, **SMALL)
    file = run.path / "models/ct-01.safetensors"
    assert "match" in run.twin("ct-01").check
    with pytest.raises(P2pftlError, match=r"E139.*task.*Scored"):
        p2pftl.load_model(file)
    assert "match" in p2pftl.load_model(file, task=Scored).check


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
@pytest.mark.ray
@pytest.mark.parametrize(("loss", "code"), [(LockedLoss(), "E613"), (UnloadableLoss(), "E139")])
def test_object_that_ray_cannot_send_is_refused_by_its_key(
    loss: object, code: str, tmp_path: Path
) -> None:
    with pytest.raises(P2pftlError, match=rf'{code}.*training\.loss.*executor="local"'):
        train_with_loss(loss, executor="ray", out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_importing_p2pftl_gives_errors_and_policies_lazily() -> None:
    code = (
        "import sys, p2pftl; assert 'p2pftl.errors' not in sys.modules;"
        " p2pftl.errors.P2pftlError, p2pftl.policies.metric"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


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
