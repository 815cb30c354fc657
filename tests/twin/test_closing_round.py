"""Asynchronous twins hear their slow partners in the last round."""

from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import events
from p2pftl.policies.pace import Asynchronous
from p2pftl.topology.incidents import Leave
from p2pftl.topology.topologies import Complete
from tests.support.toys import Outcome, simulate, toy
from tests.support.tracer import Tracer, read_trace

DEADLINE = 8.0  # longer than one round of the slow twin, but shorter than its run


def run_with_slow_twin(folder: Path, speed: float, **keys: Any) -> Outcome:
    pace = Asynchronous(deadline=DEADLINE)
    graph = Complete(twins=4).build(1)
    run = toy(graph, rounds=10, task=Tracer, pace=pace, speeds={"ct-01": speed}, **keys)
    return simulate(run, folder)


@pytest.mark.parametrize("speed", [0.5, 0.09])
def test_slow_twin_gets_a_fair_share_of_every_scored_model(speed: float, tmp_path: Path) -> None:
    outcome = run_with_slow_twin(tmp_path, speed)
    trace = read_trace(outcome)
    assert trace[:, 0] / trace.sum(axis=1) == pytest.approx(0.25, abs=0.06)
    scores = {event.twin: event.metrics["accuracy"] for event in outcome.of(events.Scored)}
    assert scores == {name: vector.mean() for name, vector in outcome.vectors.items()}
    assert outcome.events[-1].t < outcome.of(events.TrainingFinished)[-1].t + 1


def test_slow_twin_is_heard_before_fine_tuning(tmp_path: Path) -> None:
    assert read_trace(run_with_slow_twin(tmp_path, 0.09, fine_tune=2))[:, 0].min() > 1


def test_slow_twin_that_leaves_is_heard_and_costs_one_deadline(tmp_path: Path) -> None:
    outcome = run_with_slow_twin(tmp_path, 0.09, incidents=[Leave("ct-01", 20.0)])
    assert read_trace(outcome)[:, 0].min() > 0
    assert outcome.events[-1].t < 20 + DEADLINE
