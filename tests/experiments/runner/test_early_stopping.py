"""Test that early stopping is deterministic across execution orders and resumes."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Self

import numpy as np
import pytest

from p2pftl.core.events import Event, Scored, StoppedEarly, TwinDone
from p2pftl.core.params import Vector
from p2pftl.experiments.runner.early_stopping import EarlyStopping
from p2pftl.learning.interfaces import CurrentData
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.scenario.sections import StopSection
from p2pftl.simulation.checkpoint_store import Checkpoint, CheckpointHistory, CheckpointStore
from p2pftl.simulation.held_events import build_incident_events
from p2pftl.simulation.local import LocalExecutor
from p2pftl.simulation.scheduler import Scheduler
from p2pftl.topology.incidents import Crash, Join, Leave, Outage
from p2pftl.topology.links import Link
from p2pftl.twin.settings import CloudSettings
from tests.support.cases import keep_fast, slow
from tests.support.runs import FAULTY_SCENARIO, finished, run_locally, write_scenario
from tests.support.toys import Outcome, Toy, Validated, make_outcome, simulate, toy

STOP = StopSection("accuracy", patience=4, min_delta=0.001)
ROUNDS = 60


@dataclass(frozen=True)
class Finishing(Validated):
    """Measures one thing more in the last round."""

    last_round: int = 0

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        more = {"at_the_end": 1.0} if round == self.last_round else {}
        return {**super().score(vector, split, data, round), **more}

    def with_last_round(self, round: int) -> Self:
        return replace(self, last_round=round)


def make_toy(
    pace: Synchronous | Asynchronous, rounds: int = ROUNDS, *, has_cloud: bool = True
) -> Toy:
    """Return a run with a bit of everything, whose models stop getting better."""
    return toy(
        rounds=rounds,
        link=Link(latency=0.05, jitter=0.2, loss=0.1, duplication=0.2),
        incidents=(
            Outage("ct-02", 1.2, 3.4),
            Crash("ct-03", 2.3, 1.5),
            Join("ct-04", 1.9),
            Leave("ct-05", 6.3),
            Crash("ct-06", 15.2, 1.5),
        ),
        cloud=CloudSettings(every=3, wait=2.0, deadline=1.0) if has_cloud else None,
        rate=0.2,
        speeds={"ct-01": 0.8, "ct-08": 1.3},
        task=partial(Finishing, last_round=rounds - 1),
        pace=pace,
        evaluate=2,
    )


def play_with_stop(
    run: Toy, folder: Path, *, steps: int | None = None, shuffle: int | None = None
) -> Outcome:
    """Run a toy that may end early.

    Args:
        run: the toy
        folder: folder for its states
        steps: number of reports after which it is stopped and started anew; None for never
        shuffle: seed of the order of steps and deliveries
    """
    events: list[Event] = []
    history, scripted = (
        CheckpointHistory(folder),
        build_incident_events(run.simulated_network.timeline()),
    )
    scheduler: Scheduler | None = None
    while True:
        if scheduler is None or steps is not None:
            draw = None if shuffle is None else np.random.default_rng(shuffle + len(events))
            executor, checkpoint = LocalExecutor(shuffle=draw), history.load_newest()
            names = [name for name in run.names if checkpoint is None or name in checkpoint.files]
            asked = iter(range(steps or 1_000_000))
            scheduler = Scheduler(
                run.simulated_network,
                executor,
                executor.start_participants(
                    run, [names], CheckpointStore(folder / "revival"), checkpoint
                ),
                scripted,
                pause_requested=lambda asked=asked: next(asked, None) is None,  # type: ignore[misc]
                pause_every=0.5 * run.settings.evaluate,  # the time of local training
                saved=checkpoint.scheduler if checkpoint else None,
            )
            stopping = EarlyStopping(STOP, run.settings)
            for event in events:
                stopping(event)
        for event in scheduler:
            events.append(event)
            stopping(event)
        if not scheduler.paused:
            return make_outcome(events, scheduler)
        if early_end := stopping.stop_if_patience_exhausted(scheduler):
            events.append(early_end)
            stopping(early_end)
        if steps is not None:
            target = history.create_folder()
            files = executor.save_checkpoint(target)
            history.commit(Checkpoint(target, files, scheduler.save_state()))


@pytest.mark.parametrize(
    ("steps", "shuffle"),
    [
        (40, 1),
        *(slow(*case) for case in ((None, 1), (7, 2), (40, None))),
    ],
)
@pytest.mark.parametrize(
    "pace", keep_fast([Synchronous(4.0), Asynchronous()], Asynchronous()), ids=str
)
@pytest.mark.slow
def test_early_stop_is_the_same_across_orderings_and_resumes(
    pace: Synchronous | Asynchronous, steps: int | None, shuffle: int | None, tmp_path: Path
) -> None:
    run = make_toy(pace)
    stopped = play_with_stop(run, tmp_path / "stopped")
    (early_end,) = stopped.of(StoppedEarly)
    assert early_end.rounds < ROUNDS
    ends = {event.twin: event.rounds for event in stopped.of(TwinDone)}
    assert {name for name, rounds in ends.items() if rounds != early_end.rounds} == {"ct-05"}
    stopped.events.remove(early_end)

    other = play_with_stop(run, tmp_path / "other", steps=steps, shuffle=shuffle)
    assert other.of(StoppedEarly) == [early_end]
    other.events.remove(early_end)
    assert other.digest == stopped.digest


@pytest.mark.parametrize("pace", [Synchronous(4.0), Asynchronous()], ids=str)
@pytest.mark.slow
def test_early_stopped_gossip_equals_the_shorter_run(
    pace: Synchronous | Asynchronous, tmp_path: Path
) -> None:
    # A cloud that knows the end from the start does not hold a straggler's upload for the next.
    stopped = play_with_stop(make_toy(pace, has_cloud=False), tmp_path / "stopped")
    (early_end,) = stopped.of(StoppedEarly)
    shorter = simulate(make_toy(pace, early_end.rounds, has_cloud=False), tmp_path / "shorter")
    stopped.events.remove(early_end)
    assert stopped.events == shorter.events
    assert stopped.digest == shorter.digest


def test_early_stopping_triggers_after_patience_evaluations(tmp_path: Path) -> None:
    run = toy(rounds=ROUNDS, rate=0.2, task=Validated)
    stopped = play_with_stop(run, tmp_path)
    (early_end,) = stopped.of(StoppedEarly)
    means: dict[int, list[float]] = {}
    for event in stopped.of(Scored):
        if event.split == "validation":
            means.setdefault(event.round, []).append(event.metrics["accuracy"])
    best, best_round = -math.inf, 0
    for round, values in sorted(means.items()):
        if np.mean(values) > best + STOP.min_delta:
            best, best_round = float(np.mean(values)), round
        if round - best_round == STOP.patience:
            break
    assert early_end.best == pytest.approx(best)
    assert early_end.evaluations == STOP.patience
    # decided within the next round, which all twins finish
    assert early_end.rounds == best_round + STOP.patience + 2


@pytest.mark.slow
def test_early_stopped_run_reports_reason_and_can_be_resumed(
    tmp_path: Path, synthetic_cache: Path
) -> None:
    scenario = write_scenario(
        tmp_path,
        rounds=12,
        data={**FAULTY_SCENARIO["data"], "cache": str(synthetic_cache)},
        stop={"metric": "accuracy", "patience": 2, "min_delta": 1.0},
        cloud=None,
        incidents=None,
        local_baseline=None,
    )
    stopped = run_locally(scenario, out=tmp_path / "run")
    (early_end,) = stopped.of(StoppedEarly)
    assert stopped.code == 0
    assert stopped.summary["status"] == "done"
    assert (stopped.summary["rounds"], stopped.summary["stopped_after"]) == (12, early_end.rounds)
    assert {twin["rounds"] for twin in stopped.summary["twins"].values()} == {early_end.rounds}
    reason = f"he run ends after round {early_end.rounds}: validation accuracy has not been better"
    assert reason in stopped.out
    assert reason in stopped.page

    with TemporaryDirectory(prefix="e", dir="/tmp") as short:  # Ray's sockets lie below it
        on_ray = finished(scenario, out=tmp_path / "ray", temporary=Path(short))
    assert (on_ray.digest, on_ray.models) == (stopped.digest, stopped.models)

    assert "is done" in run_locally(scenario, "--resume", out=tmp_path / "run").out
    whole = run_locally(scenario, "--set", "stop=null", out=tmp_path / "whole")
    resumed = run_locally(scenario, "--resume", "--set", "stop=null", out=tmp_path / "run")
    assert resumed.summary["stopped_after"] is None
    assert (resumed.digest, resumed.models) == (whole.digest, whole.models)
