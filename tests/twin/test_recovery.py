"""After the last fault, the twins return to their pace and have the current model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import events
from p2pftl.policies.aggregators import PushSum, WeightedMean
from p2pftl.policies.pace import Synchronous
from p2pftl.topology.incidents import Outage
from p2pftl.topology.topologies import Complete, Ring
from tests.support.history import check_history
from tests.support.toys import simulate, toy
from tests.support.tracer import Clock, read_clocks

each_mean = pytest.mark.parametrize(
    "aggregator", [WeightedMean(), PushSum()], ids=["weighted_mean", "push_sum"]
)
SLOW = {"seconds_per_sample": 0.1, "task": Clock}  # a training takes 1 s


@each_mean
def test_rounds_after_an_outage_take_as_long_as_before(aggregator: Any, tmp_path: Path) -> None:
    outage = Outage("ct-02", 3.0, 9.0)
    run = toy(Ring(twins=6).build(1), rounds=16, aggregator=aggregator, incidents=[outage], **SLOW)
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    ends = {done.round: done.t for done in outcome.of(events.RoundDone)}
    assert (ends[15] - ends[7]) / 8 == pytest.approx(ends[1] - ends[0], abs=0.1)
    assert read_clocks(outcome) == pytest.approx(dict.fromkeys(run.names, 16), abs=0.25)


@each_mean
@pytest.mark.parametrize("graph", [Complete(twins=6), Ring(twins=6)], ids=["complete", "ring"])
@pytest.mark.parametrize("absent", [2, 3])
def test_twins_that_return_together_get_the_model_of_the_others(
    absent: int, graph: Any, aggregator: Any, tmp_path: Path
) -> None:
    topology = graph.build(1)
    outages = [Outage(name, 3.0, 9.0) for name in topology.names[1 : 1 + absent]]
    pace = Synchronous(0.5)
    run = toy(topology, rounds=12, aggregator=aggregator, pace=pace, incidents=outages, **SLOW)
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    # Push-sum also merges an update that is one round late.
    tolerance = 1.0 if aggregator.requires_every_update else 1e-3
    assert read_clocks(outcome) == pytest.approx(dict.fromkeys(run.names, 12), abs=tolerance)
