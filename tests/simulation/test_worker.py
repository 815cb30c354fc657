"""Test that a worker reports local training when it starts and may compute it later."""

from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pftl.core.events import (
    Event,
    RoundDone,
    TrainingStarted,
    TwinDone,
    TwinReady,
)
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.policies.partners import NoPartners
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.worker import Worker
from tests.support.toys import toy


@pytest.mark.parametrize("pace", [Synchronous(3.0), Asynchronous()], ids=str)
def test_worker_gives_same_result_for_eager_and_deferred_training(
    pace: Any, tmp_path: Path
) -> None:
    told = []
    for early in (False, True):
        vault = CheckpointStore(tmp_path / f"{early}", every=2)
        crew = Worker(toy(rounds=3, partners=NoPartners(), pace=pace), vault)
        steps = [*crew.start_participants(["ct-01"])]
        while not steps[-1].done:
            steps.append(crew.advance("ct-01", 1e9))
            assert crew.next_participant_to_finish_training == ("" if steps[-1].done else "ct-01")
            if early and crew.next_participant_to_finish_training:
                crew.train_locally(crew.next_participant_to_finish_training)
                assert not crew.next_participant_to_finish_training
        ends = [type(step.events[-1]) for step in steps]
        assert ends == [TwinReady, TrainingStarted, TrainingStarted, TrainingStarted, TwinDone]
        told.append(
            (
                [event for step in steps for event in step.events],
                crew.vector("ct-01").tobytes(),
                vault.load("ct-01"),
            )
        )
    assert told[0] == told[1]


@pytest.mark.parametrize(("members", "told"), [(2, RoundDone), (4, TrainingStarted)])
def test_worker_trains_inline_only_when_total_training_time_is_short(
    members: int, told: type[Event], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # local training takes a second
    monkeypatch.setattr(
        "p2pftl.simulation.worker.time", SimpleNamespace(monotonic=count().__next__)
    )
    crew = Worker(
        toy(rounds=2, partners=NoPartners(), pace=Synchronous(3.0)),
        CheckpointStore(tmp_path, every=9),
        short_training_time=3.0,
    )
    names = [f"ct-{number:02}" for number in range(1, members + 1)]
    crew.start_participants(names)
    for _ in range(2):
        steps = [crew.advance(name, 1e9) for name in names]
    assert {type(step.events[-1]) for step in steps} == {told}
