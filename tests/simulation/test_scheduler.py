"""Test the scheduler: causality, event order, interruption and crash recovery."""

import math
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events as facts
from p2pftl.core.errors import CheckpointError
from p2pftl.core.events import Event
from p2pftl.core.utils.rng import make_generator
from p2pftl.policies.aggregators import PushSum
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.policies.partners import NoPartners, RandomNeighbours
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.event_queue import StepResult
from p2pftl.simulation.held_events import build_incident_events
from p2pftl.simulation.interfaces import (
    ExecutorReport,
    MessageDelivered,
    ParticipantAdvanced,
    ParticipantsDied,
)
from p2pftl.simulation.local import LocalExecutor
from p2pftl.simulation.scheduler import MAX_REVIVALS, Scheduler
from p2pftl.topology.incidents import Crash, Leave, Outage, Partition
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Complete, Ring, Star
from p2pftl.topology.topologies import Epidemic as EpidemicGraph
from tests.support.cases import keep_fast, slow
from tests.support.history import check_history
from tests.support.toys import Toy, conduct, make_faulty_run, simulate, toy

PACES = pytest.mark.parametrize(
    "pace", [Synchronous(4.0), Asynchronous()], ids=["synchronous", "asynchronous"]
)


class Watched(LocalExecutor):
    """Asserts that nobody was told to go beyond a message that was still to come.

    Counts who is busy at once.
    """

    def start_participants(self, *brief: Any) -> list[StepResult]:
        self.promised: Counter[str] = Counter()
        self.busiest = 0
        return super().start_participants(*brief)

    def advance(self, name: str, until: float) -> None:
        assert name not in {told for told, _ in self._orders}, "one thing at a time"
        super().advance(name, until)
        self.promised[name] = until  # type: ignore[assignment]
        self.busiest = max(self.busiest, len(self._orders))

    def _deliver(self, turn: int) -> MessageDelivered:
        parcel = self._in_flight[turn]
        assert all(arrival >= self.promised[parcel.receiver] for arrival in parcel.arrival_times)
        return super()._deliver(turn)


class Frail(LocalExecutor):
    """Participants that die when told to advance for the n-th time: name -> those n, counted over
    all lives.
    """

    can_die_alone = True

    def __init__(
        self,
        deaths: dict[str, Sequence[int]],
        *,
        shuffle: np.random.Generator | None = None,
        revivable: bool = True,
    ) -> None:
        super().__init__(shuffle=shuffle)
        self.deaths, self.revivable = deaths, revivable
        self.advanced: Counter[str] = Counter()

    def wait_for_reports(self) -> Sequence[ExecutorReport]:
        for name, _ in self._orders:
            if self.advanced[name] + 1 in self.deaths.get(name, ()):
                self.advanced[name] += 1
                self.kill(name)
                return [ParticipantsDied((name,), "its process is gone")]
        reports = super().wait_for_reports()
        self.advanced.update(
            report.step.name for report in reports if isinstance(report, ParticipantAdvanced)
        )
        return reports

    def restart_participant(self, name: str, incarnation: int, at: float) -> StepResult:
        if not self.revivable:
            raise CheckpointError("E501", "no saved state")
        return super().restart_participant(name, incarnation, at)


# ---------------------------------------------------------------------- safe times


@pytest.mark.slow
@PACES
@pytest.mark.parametrize("shuffle", keep_fast([None, 0, 1, 2], 0))
def test_scheduler_never_advances_receiver_past_undelivered_message(
    pace: Any, shuffle: int | None, tmp_path: Path
) -> None:
    for run in (
        make_faulty_run(pace=pace),
        make_faulty_run(
            pace=pace, aggregator=PushSum(), partners=RandomNeighbours(2, directed=True)
        ),
    ):
        conduct(
            run,
            Watched(shuffle=None if shuffle is None else np.random.default_rng(shuffle)),
            tmp_path,
        )


def test_scheduler_runs_local_training_of_all_twins_concurrently(tmp_path: Path) -> None:
    executor = Watched(shuffle=np.random.default_rng(0))
    conduct(toy(Complete(twins=6).build(1)), executor, tmp_path)
    assert executor.busiest == 6


def test_scheduler_runs_fast_twins_concurrently_with_slow_twin(tmp_path: Path) -> None:
    """While the slow hub fits, its fast leaves go on."""
    executor = Watched(shuffle=np.random.default_rng(0))
    run = toy(
        Star(twins=5).build(1),
        pace=Asynchronous(),
        speeds={"ct-01": 0.1, "ct-02": 2.0, "ct-03": 3.0},
        rounds=6,
    )
    conduct(run, executor, tmp_path)
    assert executor.busiest >= 4


def test_scheduler_needs_minimal_steps_for_non_communicating_twins(tmp_path: Path) -> None:
    class Counted(Watched):
        calls = 0

        def advance(self, name: str, until: float) -> None:
            Counted.calls += 1
            super().advance(name, until)

    conduct(toy(rounds=4, partners=NoPartners(), link=Link(latency=1000.0)), Counted(), tmp_path)
    assert Counted.calls == 8 * 5


@pytest.mark.parametrize("latency", [0.0, 1e-9, 0.05, 300.0])
def test_simulation_finishes_with_zero_tiny_or_huge_latency(latency: float, tmp_path: Path) -> None:
    outcome = simulate(
        toy(rounds=3, link=Link(latency=latency), pace=Synchronous(1000.0)), tmp_path
    )
    assert len(outcome.of(facts.TwinDone)) == 8
    assert outcome.events[-1].t == pytest.approx(3 * (0.5 + latency), rel=0.01)


def test_scheduler_deadlock_error_names_blocked_twins() -> None:
    run = toy(Ring(names=("a", "b")).build(1))
    stuck = [
        StepResult(
            name,
            (),
            (),
            next_event_at=5.0,
            earliest_send=0.0,
            reaction_time=0.0,
            round_done=False,
            done=False,
        )
        for name in ("a", "b")
    ]
    with pytest.raises(RuntimeError, match="a, b wait"):
        list(Scheduler(run.simulated_network, LocalExecutor(), stuck))


# ---------------------------------------------------------------------- the stream of events


@pytest.mark.quick_cases(1)
@PACES
def test_scheduler_emits_events_sorted_by_time_and_twin(pace: Any, tmp_path: Path) -> None:
    events = simulate(make_faulty_run(pace=pace), tmp_path, shuffle=3).events
    assert [(event.t, event.twin) for event in events] == sorted(
        (event.t, event.twin) for event in events
    )


@pytest.mark.quick_cases(1)
@PACES
def test_scheduler_streams_events_instead_of_buffering_until_end(pace: Any, tmp_path: Path) -> None:
    """Not all at the end: the live view lives from it."""
    run = toy(rounds=10, pace=pace)
    executor = LocalExecutor()
    scheduler = Scheduler(
        run.simulated_network,
        executor,
        executor.start_participants(run, [run.names], CheckpointStore(tmp_path)),
    )
    held = [len(scheduler._held) for _ in scheduler]
    assert max(held[: len(held) // 2]) < len(held) / 4


@pytest.mark.quick_cases(1)
@PACES
@pytest.mark.parametrize("after", keep_fast([1, 7, 40, 90], 40))
def test_interrupted_run_emits_prefix_of_full_event_stream(
    pace: Any, after: int, tmp_path: Path
) -> None:
    class Interrupted(LocalExecutor):
        left = after

        def wait_for_reports(self) -> Sequence[ExecutorReport]:
            self.left -= 1
            if self.left < 0:
                raise KeyboardInterrupt
            return super().wait_for_reports()

    run, told = make_faulty_run(pace=pace), list[Event]()
    whole = simulate(run, tmp_path).events
    executor = Interrupted()
    scheduler = Scheduler(
        run.simulated_network,
        executor,
        executor.start_participants(run, [run.names], CheckpointStore(tmp_path)),
        build_incident_events(run.simulated_network.timeline()),
    )
    with pytest.raises(KeyboardInterrupt):
        told.extend(scheduler)  # keeps what was told before the interruption
    told += scheduler.flush_buffered_events()
    settled = [event for event in told if event.t < told[-1].t]
    assert settled == whole[: len(settled)]
    assert len(told) <= len(whole)


def test_scheduler_emits_incident_start_and_end_only_within_run(tmp_path: Path) -> None:
    incidents = [
        Outage("ct-02", 1.0, 2.0),
        Partition((("ct-03",),), 1.5, None),
        Leave("ct-04", 2.0),
        Outage("ct-01", 900.0, 901.0),
    ]
    outcome = simulate(toy(rounds=5, incidents=incidents, pace=Synchronous(2.0)), tmp_path)
    began = [(event.kind, event.t, event.twin) for event in outcome.of(facts.IncidentBegan)]
    assert began == [("outage", 1.0, "ct-02"), ("partition", 1.5, "ct-03"), ("leave", 2.0, "ct-04")]
    assert [(event.kind, event.t) for event in outcome.of(facts.IncidentEnded)] == [("outage", 2.0)]
    assert max(event.t for event in outcome.events) == max(
        event.t for event in outcome.of(facts.TwinDone)
    )


def test_incident_timeline_converts_to_start_and_end_events() -> None:
    run = toy(incidents=[Outage("ct-02", 1.0, 2.0), Crash("ct-03", 4.0)])
    told = build_incident_events(run.simulated_network.timeline())
    assert [(type(event).__name__, event.t) for event in told] == [
        ("IncidentBegan", 1.0),
        ("IncidentEnded", 2.0),
        ("IncidentBegan", 4.0),
        ("IncidentEnded", 9.0),
    ]
    assert all(event.text.endswith(".") for event in told if isinstance(event, facts.IncidentBegan))


# ---------------------------------------------------------------------- crashes that were scripted


@pytest.mark.quick_cases(1)
@PACES
def test_scripted_crash_does_not_degrade_run_and_all_twins_finish(
    pace: Any, tmp_path: Path
) -> None:
    run = toy(
        rounds=10,
        rate=0.1,
        pace=pace,
        incidents=[Crash("ct-03", 2.2, 1.5), Crash("ct-03", 4.4, 0.5), Crash("ct-07", 2.2, 3.0)],
    )
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    assert not outcome.degraded
    revived = [
        (event.twin, round(event.t, 3), event.incarnation) for event in outcome.of(facts.Revived)
    ]
    assert revived == [("ct-03", 3.7, 2), ("ct-03", 4.9, 3), ("ct-07", 5.2, 2)] or sorted(
        revived
    ) == sorted([("ct-03", 3.7, 2), ("ct-03", 4.9, 3), ("ct-07", 5.2, 2)])
    assert [
        (event.twin, event.rounds)
        for event in sorted(outcome.of(facts.TwinDone), key=lambda event: event.twin)
    ] == [(name, 10) for name in run.settings.everyone]


def test_pre_crash_messages_are_rejected_after_sender_restarts(
    tmp_path: Path,
) -> None:
    link = Link(latency=0.05, jitter=8.0)
    run = toy(
        Complete(twins=4).build(1),
        rounds=30,
        pace=Asynchronous(),
        link=link,
        incidents=[Crash("ct-02", 6.1, 0.2)],
    )
    outcome = simulate(run, tmp_path)
    old = [event for event in outcome.of(facts.MessageRefused) if event.code == "E408"]
    assert old
    assert {event.sender for event in old} == {"ct-02"}
    check_history(outcome, run)


def test_crash_scheduled_after_twin_finishes_is_ignored(tmp_path: Path) -> None:
    outcome = simulate(toy(rounds=2, incidents=[Crash("ct-03", 500.0)]), tmp_path)
    assert not outcome.of(facts.Crashed)


# ---------------------------------------------------------------------- deaths that were not


@pytest.mark.quick_cases(1)
@PACES
@pytest.mark.parametrize("shuffle", keep_fast(range(4), 0))
def test_scheduler_restarts_dead_twin_and_marks_run_degraded(
    pace: Any, shuffle: int, tmp_path: Path
) -> None:
    run = toy(rounds=10, rate=0.1, pace=pace, link=Link(jitter=0.2, loss=0.05))
    executor = Frail(
        {"ct-03": [9], "ct-04": [9], "ct-07": [4, 11]}, shuffle=np.random.default_rng(shuffle)
    )
    outcome = conduct(run, executor, tmp_path)
    crashed = Counter(event.twin for event in outcome.of(facts.Crashed) if not event.scripted)
    assert crashed == {"ct-03": 1, "ct-04": 1, "ct-07": 2}
    assert Counter(event.twin for event in outcome.of(facts.Revived)) == crashed
    assert {(event.twin, event.rounds) for event in outcome.of(facts.TwinDone)} == {
        (name, 10) for name in run.settings.everyone
    }
    assert len([why for why in outcome.degraded if "died" in why]) == 4
    times = [event.t for event in outcome.events]
    assert times == sorted(times)


@PACES
def test_scheduler_drops_twin_after_max_restarts_and_others_finish(
    pace: Any, tmp_path: Path
) -> None:
    run = toy(rounds=6, pace=pace)
    outcome = conduct(run, Frail({"ct-03": range(3, 99)}), tmp_path)
    assert [event.incarnation for event in outcome.of(facts.Crashed)] == list(
        range(1, MAX_REVIVALS + 2)
    )
    assert [(event.twin, event.reason) for event in outcome.of(facts.TwinLost)] == [
        ("ct-03", "its process crashed repeatedly")
    ]
    assert {event.twin for event in outcome.of(facts.TwinDone)} == set(run.settings.everyone) - {
        "ct-03"
    }
    assert "ct-03" not in outcome.vectors


def test_scheduler_drops_dead_twin_without_checkpoint(tmp_path: Path) -> None:
    outcome = conduct(
        toy(rounds=6, pace=Synchronous(3.0)),
        Frail({"ct-03": [5], "ct-08": [7]}, revivable=False),
        tmp_path,
    )
    assert {(event.twin, event.reason) for event in outcome.of(facts.TwinLost)} == {
        (name, "no saved state") for name in ("ct-03", "ct-08")
    }
    assert len(outcome.of(facts.TwinDone)) == 6
    assert len(outcome.degraded) == 4


@pytest.mark.parametrize(
    "deaths",
    [{"ct-03": [1]}, slow({f"ct-0{k}": [3 + k % 3] for k in range(1, 9)}), slow({"cloud": [2, 4]})],
    ids=["first", "all", "cloud"],
)
def test_run_finishes_after_crash_of_one_twin_all_twins_or_cloud(
    deaths: dict[str, Sequence[int]], tmp_path: Path
) -> None:
    run = make_faulty_run(pace=Synchronous(4.0), partners=RandomNeighbours(1))
    outcome = conduct(run, Frail(deaths), tmp_path)
    assert len(outcome.of(facts.TwinDone)) == 8
    assert outcome.degraded
    assert math.isfinite(outcome.events[-1].t)


@PACES
@pytest.mark.slow
def test_event_times_stay_monotonic_when_twin_dies_at_any_step(pace: Any, tmp_path: Path) -> None:
    died = set()
    for moment in range(1, 16):
        run = toy(Ring(twins=4).build(1), rounds=3, speeds={"ct-01": 0.4, "ct-02": 2.0}, pace=pace)
        outcome = conduct(run, Frail({"ct-02": [moment]}), tmp_path)
        died |= {event.t for event in outcome.of(facts.Crashed)}
        times = [event.t for event in outcome.events]
        assert times == sorted(times)
        assert {event.twin for event in outcome.of(facts.TwinDone)} == set(run.names)
    assert len(died) >= 3


def test_run_terminates_when_all_twins_are_permanently_lost(tmp_path: Path) -> None:
    run: Toy = toy(Ring(twins=3).build(1), rounds=3)
    outcome = conduct(run, Frail(dict.fromkeys(run.names, (2,)), revivable=False), tmp_path)
    assert len(outcome.of(facts.TwinLost)) == 3
    assert outcome.vectors == {}


def test_twin_lost_after_others_finish_is_reported_despite_pending_incident(
    tmp_path: Path,
) -> None:
    run = toy(
        Ring(twins=3).build(1),
        rounds=4,
        partners=NoPartners(),
        speeds={"ct-02": 0.1},
        incidents=[Outage("ct-03", 9.0, 10.0)],
    )
    outcome = conduct(run, Frail({"ct-02": [4]}, revivable=False), tmp_path)
    assert [event.twin for event in outcome.of(facts.TwinLost)] == ["ct-02"]
    assert outcome.of(facts.TwinLost)[0].t > 9.0


# ---------------------------------------------------------------------- cost


@PACES
@pytest.mark.parametrize("shuffle", [None, 0])
@pytest.mark.slow
def test_scheduler_backpressure_bounds_event_buffer_without_changing_events(
    pace: Any, shuffle: int | None, tmp_path: Path
) -> None:
    """A slow twin holds back the events of all others.

    How many are kept changes nothing of what is told.
    """

    def told(run: Toy, held: int) -> tuple[list[Event], int]:
        executor = LocalExecutor(
            shuffle=None if shuffle is None else np.random.default_rng(shuffle)
        )
        first = executor.start_participants(run, [run.names], CheckpointStore(tmp_path))
        scheduler, most, events = (
            Scheduler(
                run.simulated_network,
                executor,
                first,
                build_incident_events(run.simulated_network.timeline()),
                max_held=held,
            ),
            0,
            list[Event](),
        )
        for event in scheduler:
            events.append(event)
            most = max(most, len(scheduler._held))
        return events, most

    alone = toy(
        rounds=40,
        pace=pace,
        partners=NoPartners(),
        link=Link(latency=1000.0),
        speeds={"ct-01": 0.05},
    )
    (bounded, few), (free, many) = told(alone, 40), told(alone, 10**6)
    assert bounded == free
    assert few < 4 * 40
    assert many > 2 * few
    assert told(make_faulty_run(pace=pace), 10)[0] == told(make_faulty_run(pace=pace), 10**6)[0]


@PACES
@pytest.mark.parametrize("shape", keep_fast(["ring", "epidemic"], "ring"))
@pytest.mark.slow
def test_scheduler_cost_per_event_is_independent_of_twin_count(
    pace: Any, shape: str, tmp_path: Path
) -> None:
    """Counted in calls of the scheduler's functions, not in time."""

    def looks(twins: int) -> float:
        topology = (
            Ring(twins=twins).build(1)
            if shape == "ring"
            else EpidemicGraph(s=2, twins=twins).build(1)
        )
        speeds = {
            name: 1.0 + 7 * make_generator(1, "speed", name).random() for name in topology.names
        }
        run, count = toy(topology, rounds=3, pace=pace, speeds=speeds), Counter[str]()

        def watch(frame: Any, event: str, _: Any) -> None:
            if event == "call" and frame.f_code.co_filename.endswith(
                ("scheduler.py", "lookahead.py")
            ):
                count[frame.f_code.co_name] += 1

        executor = LocalExecutor()
        scheduler = Scheduler(
            run.simulated_network,
            executor,
            executor.start_participants(
                run, [run.names], CheckpointStore(tmp_path / str(twins), every=3)
            ),
        )
        sys.setprofile(watch)
        try:
            events = sum(1 for _ in scheduler)
        finally:
            sys.setprofile(None)
        return sum(count.values()) / events

    few, many = looks(32), looks(128)
    assert many < 1.2 * few
