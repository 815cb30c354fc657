"""Fits that have begun and are yet to be computed: told of at once, done whenever there is time,
one by one or together.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from p2pftl.events import (
    Event,
    RoundDone,
    Scored,
    TrainingFinished,
    TrainingStarted,
    TwinDone,
    TwinReady,
)
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    PendingTraining,
)
from p2pftl.params import Vector
from p2pftl.protocol.event_queue import StepResult
from p2pftl.protocol.twin import Twin
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import Plan, compile_plan
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.conductor import Conductor
from p2pftl.simulation.local import LocalSwarm
from p2pftl.simulation.worker import Worker
from p2pftl.strategies.pace import Asynchronous, Synchronous
from p2pftl.strategies.partners import NoPartners
from p2pftl.tasks.classification.task import ClassificationTask
from tests.runs import write_scenario
from tests.toys import Pull, play, storm, toy

TWINS = 40


@dataclass(frozen=True)
class Foretold(Pull):
    """Tells, as its loss, how many fits were foreseen together with this one.

    Refuses any other than was foreseen.
    """

    batch_heads: bool = True
    ahead: dict[int, tuple[PendingTraining, int]] = field(default_factory=dict, compare=False)

    def precompute_fits(self, pending: Iterable[PendingTraining]) -> set[str]:
        fits = list(pending)
        for one in fits:
            assert isinstance(one.task, Foretold)
            one.task.ahead[one.round] = one, len(fits)
        return {one.task.name for one in fits if isinstance(one.task, Foretold)}

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        one, beside = self.ahead.pop(round)
        assert one.data == data
        assert one.vector.tobytes() == vector.tobytes()
        return LocalTrainingResult(
            super().train_locally(vector, round, data, optimizer_state).vector,
            beside,
            self.samples,
            1,
            1.0,
        )


@pytest.mark.parametrize("pace", [Synchronous(3.0), Asynchronous()], ids=str)
def test_a_fit_is_told_of_before_it_is_computed_and_when_that_is_changes_nothing(
    pace: Any, tmp_path: Path
) -> None:
    told = []
    for early in (False, True):
        vault = CheckpointStore(tmp_path / f"{early}", every=2)
        crew = Worker(toy(rounds=3, partners=NoPartners(), pace=pace), vault)
        steps = [*crew.begin(["ct-01"])]
        while not steps[-1].done:
            steps.append(crew.advance("ct-01", 1e9))
            assert crew.next_started_training == ("" if steps[-1].done else "ct-01")
            if early and crew.next_started_training:
                crew.train_locally(crew.next_started_training)
                assert not crew.next_started_training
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
def test_a_fit_is_computed_at_once_only_if_those_of_its_whole_crew_are_short(
    members: int, told: type[Event], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # a fit takes a second
    monkeypatch.setattr(
        "p2pftl.simulation.worker.time", SimpleNamespace(monotonic=count().__next__)
    )
    crew = Worker(
        toy(rounds=2, partners=NoPartners(), pace=Synchronous(3.0)),
        CheckpointStore(tmp_path, every=9),
        short_training_time=3.0,
    )
    names = [f"ct-{number:02}" for number in range(1, members + 1)]
    crew.begin(names)
    for _ in range(2):
        steps = [crew.advance(name, 1e9) for name in names]
    assert {type(step.events[-1]) for step in steps} == {told}


@pytest.mark.parametrize("pace", [Synchronous(4.0), Asynchronous()], ids=str)
def test_every_fit_is_foreseen_as_it_is_then_asked_for(pace: Any, tmp_path: Path) -> None:
    plain = play(storm(pace=pace), tmp_path)
    for shuffle in (None, 1, 2):
        found = play(storm(pace=pace, task=Foretold), tmp_path, shuffle=shuffle)
        assert {name: vector.tobytes() for name, vector in found.vectors.items()} == {
            name: vector.tobytes() for name, vector in plain.vectors.items()
        }
        assert max(one.loss for one in found.of(TrainingFinished)) > 1


def make_head_plan(folder: Path, *, batch_heads: bool) -> Plan:
    """Heads on kept features, every twin with as many images."""
    draws = np.random.default_rng(1)
    labels = np.arange(TWINS * 10) % 2
    images = np.clip(
        draws.normal(90, 30, (len(labels), 32, 32)) + 40 * labels[:, None, None], 0, 255
    ).astype(np.uint8)
    parts = {"train": slice(None), "test": slice(20)}
    arrays: dict[str, Any] = {
        f"{part}_{what}": values[rows]
        for part, rows in parts.items()
        for what, values in (("images", images), ("labels", labels))
    }
    np.savez(folder / "noise.npz", **arrays)
    heads: dict[str, Any] = {
        "name": "heads",
        "seed": 1,
        "rounds": 3,
        "topology": {"use": "ring", "twins": TWINS},
        "transfer": "head",
        "data": {
            "use": "npz",
            "path": str(folder / "noise.npz"),
            "size": 32,
            "split": "iid",
            "validation": 1e-6,
        },
        "training": {"batch": 8, "lr": 0.05, "epochs": 2},
        "compute": {"batch_heads": batch_heads},
    }
    return compile_plan(load_scenario(write_scenario(folder, heads), []))


def started(plan: Plan, folder: Path) -> tuple[LocalSwarm, list[StepResult]]:
    swarm = LocalSwarm()
    return swarm, swarm.start(
        plan.make_participant_factory(None),
        [plan.topology.names],
        CheckpointStore(folder / "state"),
    )


def run_plan(plan: Plan, folder: Path) -> tuple[list[Event], list[Vector]]:
    swarm, first = started(plan, folder)
    events = list(Conductor(plan.world, swarm, first))
    return events, [swarm.vector(name) for name in plan.topology.names]


@pytest.mark.parametrize("batch_heads", [True, False])
def test_the_first_of_many_fits_its_head_together_with_those_who_wait_if_that_is_asked_for(
    batch_heads: bool, tmp_path: Path
) -> None:
    plan = make_head_plan(tmp_path, batch_heads=batch_heads)
    swarm, _ = started(plan, tmp_path)
    for name in plan.topology.names:
        swarm.advance(name, 1e-3)
        swarm.wait_for_reports()
    swarm.worker.train_locally(swarm.worker.next_started_training)
    tasks = [member.task for member in swarm.worker.members.values() if isinstance(member, Twin)]
    assert sum(
        bool(task._precomputed) for task in tasks if isinstance(task, ClassificationTask)
    ) == (TWINS - 1 if batch_heads else 0)


def test_a_run_of_heads_fitted_together_equals_the_ordinary_one(tmp_path: Path) -> None:
    plain, alone = run_plan(make_head_plan(tmp_path, batch_heads=False), tmp_path)
    joint, beside = run_plan(make_head_plan(tmp_path, batch_heads=True), tmp_path)
    assert [(event.t, event.twin, type(event)) for event in joint] == [
        (event.t, event.twin, type(event)) for event in plain
    ]
    scores = [
        [event.metrics["accuracy"] for event in events if isinstance(event, Scored)]
        for events in (joint, plain)
    ]
    assert scores[0] == scores[1]
    assert not np.array_equal(alone[0], alone[1])
    for one, other in zip(beside, alone, strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-4, atol=1e-6)
