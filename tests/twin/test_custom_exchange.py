"""An exchange that knows nothing of absence inherits the rule for absent twins."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from examples.own_exchange import RelayExchange, RelaySum
from p2pftl.core import codes, events
from p2pftl.policies import Twin, Vector
from p2pftl.policies.pace import Synchronous
from p2pftl.reporting.results.missed_rounds import MissedRounds
from p2pftl.topology.incidents import Crash, Join, Outage
from p2pftl.topology.topologies import Complete, Line
from tests.support.reporting.staged import staged
from tests.support.toys import Outcome, simulate, toy
from tests.support.tracer import Tracer, read_trace

ROUNDS = 12
ABSENCES: dict[str, dict[str, Any]] = {
    "join": {"incidents": [Join("ct-04", 61.0)]},
    "outage": {"incidents": [Outage("ct-04", 10.2, 69.9)]},
    "crash": {"incidents": [Crash("ct-04", 10.2, 50.0)]},
    "by round": {"absent_rounds": {"ct-04": [(2, 7)], "ct-03": [(3, 7)]}},
    "slow": {"speeds": {"ct-04": 0.5 / 25}},
}


class MeanExchange(RelayExchange):
    """Averages with the neighbours, without relaying."""

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        self.twin.send_update(now, receivers, self.twin.settings.codec.encode(vector), 1.0)


class DifferenceExchange(MeanExchange):
    """Sends the change that the round's training has made, and adds the mean of all changes."""

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        super().share(now, receivers, self.find_change())

    def aggregate(self, now: float) -> None:
        changes = [update.payload.values for update in self.twin.take_updates()]
        own = self.find_change()
        self.twin.model.set_vector(self.twin.vector - own + np.mean([own, *changes], axis=0))
        self.twin.finish_round(now, len(changes))

    def find_change(self) -> Vector:
        change = np.zeros_like(self.twin.vector)
        change[int(self.twin.name[3:]) - 1] = 1
        return change


class NegatedExchange(MeanExchange):
    """Sends its model in another form, which `read_model` undoes."""

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        super().share(now, receivers, -vector)

    def average(self, own: Vector, without: str = "") -> tuple[Vector, float]:
        mean, count = super().average(-own)
        return -mean, count

    def read_model(self, update: Any, own: Vector) -> Any:
        return -update.payload.values


@dataclass(frozen=True)
class Custom(RelaySum):
    exchange: type[RelayExchange]

    def build(self, twin: Twin, round_trip: Callable[[str], float]) -> RelayExchange:
        return self.exchange(twin)


def run_exchange(exchange: type[RelayExchange], folder: Path, **keys: Any) -> Outcome:
    keys = {"topology": Complete(twins=4).build(1), "round_seconds": 10.0, **keys}
    run = toy(rounds=ROUNDS, task=Tracer, pace=Synchronous(3.0), exchange=Custom(exchange), **keys)
    return simulate(run, folder)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("exchange", [MeanExchange, NegatedExchange])
@pytest.mark.parametrize("absence", ABSENCES)
def test_returning_twin_undoes_no_training_and_contributes_again(
    exchange: type[RelayExchange], absence: str, tmp_path: Path
) -> None:
    outcome = run_exchange(exchange, tmp_path, **ABSENCES[absence])
    trace = read_trace(outcome)
    assert trace.sum(axis=1) == pytest.approx([ROUNDS] * 4)
    assert trace[0, 3] > 0.6
    assert not outcome.of(events.MergeRejected)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("absence", ABSENCES)
def test_relay_example_calls_no_returning_twin_an_attacker(absence: str, tmp_path: Path) -> None:
    line = Line(twins=4).build(1)
    outcome = run_exchange(RelayExchange, tmp_path, topology=line, **ABSENCES[absence])
    assert {one.code for one in outcome.of(events.MessageRefused)} <= {codes.LATE_MESSAGE}
    assert np.ptp(read_trace(outcome).sum(axis=1)) < 1


def test_differences_are_not_taken_for_the_current_model(tmp_path: Path) -> None:
    outcome = run_exchange(DifferenceExchange, tmp_path, absent_rounds={"ct-04": [(8, 11)]})
    assert {one.twin for one in outcome.of(events.MergeRejected)} == {"ct-04"}
    assert read_trace(outcome)[3].tolist() == [2, 2, 2, 3]


def test_returning_twin_relays_nothing_from_before_its_absence(tmp_path: Path) -> None:
    keys = {"topology": Line(twins=3).build(1), "absent_rounds": {"ct-02": [(2, ROUNDS - 1)]}}
    assert read_trace(run_exchange(RelayExchange, tmp_path, **keys)).sum(axis=1).min() > ROUNDS - 1


def test_late_rounds_of_a_slow_twin_count_as_missed(tmp_path: Path) -> None:
    outcome = run_exchange(MeanExchange, tmp_path, speeds={"ct-04": 0.5 / 5})
    facts = {"twins": {name: {} for name in outcome.vectors}, "policies": {"exchange": "Custom"}}
    missed = MissedRounds()
    for event in (replace(staged()[0], facts=facts), *outcome.events):
        missed.apply_event(event)
    assert missed.count_by_twin(ROUNDS) == {"ct-04": {"pace.deadline": ROUNDS // 2}}
