"""Test that a call from Python leaves the caller's process as it was."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import p2pftl
from p2pftl.experiments.api.callers_process import preserve_process
from p2pftl.experiments.runner.signals import InterruptHandler
from tests.support.experiments.api import Net, make_sites
from tests.support.waiting import NEVER, PATIENCE, wait_for

SCRIPT = """
import faulthandler, gc, logging, os, random, resource, signal, sys, threading
import numpy as np, psutil, torch
import p2pftl
from p2pftl.core.utils.resources import is_own_process
from p2pftl.errors import P2pftlError

def measure():
    return {
        "environment": dict(os.environ),
        "random states": (random.getstate(), repr(np.random.get_state(legacy=False)),
                          torch.get_rng_state().tolist()),
        "handlers": [signal.getsignal(number) for number in signal.valid_signals()],
        "blocked signals": signal.pthread_sigmask(signal.SIG_BLOCK, []),
        "alarm": [*map(bool, signal.getitimer(signal.ITIMER_REAL))],
        "children": psutil.Process().children(),
        "open files": resource.getrlimit(resource.RLIMIT_NOFILE),
        "collector": (gc.get_threshold(), gc.get_freeze_count(), is_own_process()),
        "hooks": (sys.excepthook, threading.excepthook, sys.stdout, faulthandler.is_enabled()),
        "logging": (logging.root.level, list(logging.root.handlers)),
        "folder": os.getcwd(),
    }

def train(network, loader, round):
    for generator in random, np.random:
        generator.seed(1)
    torch.manual_seed(1)

def fail(network, loader, round):
    raise ValueError

def check(name):
    for key, value in measure().items():
        if value != before[key]:
            print("changed by", name, key, value)

inputs = torch.randn(80, 8)
labels = (inputs.sum(1) > 0).long()
network = torch.nn.Linear(8, 2)
torch.optim.SGD(network.parameters())  # torch sets variables of its own on first use
data = {"a": (inputs[:40], labels[:40]), "b": (inputs[40:], labels[40:])}
settings = {"model": network, "data": data, "rounds": 1, "quiet": True, "executor": sys.argv[1]}
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 9000, 9000)
resource.setrlimit(resource.RLIMIT_NOFILE, (1000, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
before = measure()
run = p2pftl.run(**settings, train=train, report=False)
check("run")
run.twin("a").predict(inputs[:2])
check("predict")
try:
    p2pftl.run(**settings, train=fail)
except P2pftlError:
    check("failed run")
if sys.argv[1] == "local":
    p2pftl.compare(**settings, methods=["gossip", "local"], seeds=1)
    check("compare")
"""


@pytest.mark.slow
@pytest.mark.parametrize("executor", ["local", pytest.param("ray", marks=pytest.mark.ray)])
def test_calls_leave_the_process_as_it_was(executor: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", SCRIPT, executor]
    ended = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE, check=False
    )
    assert ended.returncode == 0, ended.stderr
    assert [line for line in ended.stdout.splitlines() if line.startswith("changed by")] == []


def test_last_of_overlapping_calls_restores_the_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("CHANGED", "before")
    monkeypatch.setenv("REMOVED", "before")
    before = dict(os.environ)
    first = preserve_process()
    first.__enter__()
    os.environ |= {"CHANGED": "after", "ADDED": "after"}
    del os.environ["REMOVED"]
    with preserve_process():
        first.__exit__(None, None, None)
        assert os.environ["ADDED"] == "after"
    assert dict(os.environ) == before


@pytest.fixture
def rings() -> Iterator[list[int]]:
    """The alarms that the caller's handler has received."""
    received: list[int] = []
    before = signal.signal(signal.SIGALRM, lambda number, frame: received.append(number))
    yield received
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, before)


def test_callers_alarm_rings_its_own_handler_during_a_run(rings: list[int], tmp_path: Path) -> None:
    def train(network: object, loader: object, round: object) -> None:
        signal.raise_signal(signal.SIGALRM)

    sites = make_sites()
    p2pftl.run(model=Net(), data=sites, train=train, rounds=2, out=tmp_path / "run", report=False)
    assert len(rings) >= 2 * len(sites)


def test_alarm_that_a_stop_signal_has_borrowed_is_set_again(rings: list[int]) -> None:
    signal.setitimer(signal.ITIMER_REAL, NEVER, 2 * NEVER)
    with InterruptHandler() as interrupts, interrupts.defer_stop_for_checkpoint():
        signal.raise_signal(signal.SIGTERM)
    left, interval = signal.getitimer(signal.ITIMER_REAL)
    assert PATIENCE < left <= NEVER
    assert interval == 2 * NEVER
    signal.setitimer(signal.ITIMER_REAL, 0.001)
    wait_for(lambda: rings)
