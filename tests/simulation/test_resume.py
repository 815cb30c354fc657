"""Test that a simulation resumed from a checkpoint equals an uninterrupted one."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core.events import Event
from p2pftl.policies.aggregators import PushSum
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.simulation.checkpoint_store import Checkpoint, CheckpointHistory, CheckpointStore
from p2pftl.simulation.held_events import incident_events
from p2pftl.simulation.local import LocalExecutor
from p2pftl.simulation.scheduler import Scheduler
from tests.policies.own_policies import OneWay
from tests.runs import keep_fast
from tests.toys import Outcome, Toy, Validated, make_outcome, play, storm
from tests.twin.test_scanner_link import UPGRADED, felt, ward

POLICIES: Mapping[str, Mapping[str, Any]] = {
    "synchronous": {"pace": Synchronous(4.0), "task": Validated},
    "asynchronous": {"pace": Asynchronous(), "task": Validated},
    "push-sum": {"pace": Asynchronous(), "aggregator": PushSum(), "partners": OneWay(2)},
}


def play_with_restarts(run: Toy, folder: Path, steps: int, shuffle: int | None = None) -> Outcome:
    """Run a toy, and start it anew from a checkpoint after every `steps` reports."""
    events: list[Event] = []
    history = CheckpointHistory(folder / "checkpoints")
    scripted = incident_events(run.world.timeline())
    while True:
        draw = None if shuffle is None else np.random.default_rng(shuffle + len(events))
        executor = LocalExecutor(shuffle=draw)
        checkpoint = history.load_newest()
        names = [name for name in run.names if checkpoint is None or name in checkpoint.files]
        first = executor.start(run, [names], CheckpointStore(folder / "revival"), checkpoint)
        asked = iter(range(steps))
        scheduler = Scheduler(
            run.world,
            executor,
            first,
            scripted,
            pause_requested=lambda asked=asked: next(asked, None) is None,  # type: ignore[misc]
            saved=checkpoint.contents if checkpoint else None,
        )
        events += scheduler
        if not scheduler.paused:
            break
        target = history.create_folder()
        files = executor.save_checkpoint(target)
        history.commit(Checkpoint(target, files, scheduler.save_state()))
    return make_outcome(events, scheduler)


@pytest.mark.parametrize("steps", keep_fast([3, 17, 50], 17))
@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.slow_after_first
def test_a_run_with_restarts_ends_like_one_without(policy: str, steps: int, tmp_path: Path) -> None:
    run = storm(**POLICIES[policy])
    undisturbed = play(run, tmp_path / "undisturbed")
    restarted = play_with_restarts(run, tmp_path, steps, shuffle=steps)
    assert restarted.events == undisturbed.events
    assert restarted.digest == undisturbed.digest
    assert restarted.degraded == undisturbed.degraded


@pytest.mark.parametrize(
    "run",
    [
        felt(),
        pytest.param(
            felt(device_link=ward(arrivals=None, troubles=UPGRADED)), marks=pytest.mark.slow
        ),
        pytest.param(felt(pace=Asynchronous()), marks=pytest.mark.slow),
    ],
    ids=["repaired", "upgraded", "asynchronous"],
)
@pytest.mark.slow
def test_devices_and_arriving_studies_continue_too(run: Toy, tmp_path: Path) -> None:
    undisturbed = play(run, tmp_path / "undisturbed")
    restarted = play_with_restarts(run, tmp_path, 41)
    assert restarted.events == undisturbed.events
    assert restarted.digest == undisturbed.digest
