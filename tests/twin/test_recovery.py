"""After the last fault, the twins return to their pace and have the current model."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.policies.aggregators import PushSum, WeightedMean
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.policies.pace import Synchronous
from p2pftl.policies.partners import RandomNeighbours
from p2pftl.topology.graph import GraphSequence, Topology, build_graph
from p2pftl.topology.incidents import Leave, Outage, Partition
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Complete, Line, Ring, Star
from tests.support.history import check_history
from tests.support.reporting.toy_state import build_run_state
from tests.support.toys import simulate, toy
from tests.support.tracer import Clock, read_clocks

each_mean = pytest.mark.parametrize(
    "aggregator", [WeightedMean(), PushSum()], ids=["weighted_mean", "push_sum"]
)
SLOW = {"seconds_per_sample": 0.1, "task": Clock}  # a training takes 1 s


@pytest.mark.quick_cases(1)
@each_mean
def test_rounds_after_an_outage_take_as_long_as_before(aggregator: Any, tmp_path: Path) -> None:
    outage = Outage("ct-02", 3.0, 9.0)
    run = toy(Ring(twins=6).build(1), rounds=16, aggregator=aggregator, incidents=[outage], **SLOW)
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    ends = {done.round: done.t for done in outcome.of(events.RoundDone)}
    assert (ends[15] - ends[7]) / 8 == pytest.approx(ends[1] - ends[0], abs=0.1)
    assert read_clocks(outcome) == pytest.approx(dict.fromkeys(run.names, 16), abs=0.25)


@pytest.mark.quick_cases(1)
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


def build_triangle_with_leaves() -> Topology:
    """Return a triangle in which ct-01 is also the only neighbour of ct-04 and ct-05."""
    names = tuple(f"ct-0{k}" for k in range(1, 6))
    graph = build_graph(names, [(0, 1), (1, 2), (2, 0), (0, 3), (0, 4)])
    return Topology("edges", names, GraphSequence((graph,)), names)


@pytest.mark.slow
@pytest.mark.parametrize("deadline", [2.0, 60.0])
@pytest.mark.parametrize("timeout", [0.0, 30.0])
@pytest.mark.parametrize(
    ("policies", "round_time"),
    [
        ({}, 1.0),
        ({"aggregator": PushSum()}, 1.0),
        ({"partners": RandomNeighbours()}, 1.0),
        ({"exchange": SpanningTree()}, 4.0),
    ],
    ids=["weighted_mean", "push_sum", "random_partners", "tree"],
)
def test_twins_that_are_cut_off_do_not_make_the_others_skip_rounds(
    policies: dict[str, Any], round_time: float, timeout: float, deadline: float, tmp_path: Path
) -> None:
    run = toy(
        build_triangle_with_leaves(),
        rounds=80,
        link=Link(latency=0.9, timeout=timeout),
        incidents=[Outage("ct-01", 2.5, 30.0)],
        pace=Synchronous(deadline),
        seconds_per_sample=0.01,
        peer_round_time=round_time,
        task=Clock,
        max_samples=dict.fromkeys(build_triangle_with_leaves().names, Clock.samples),
        **policies,
    )
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    done = outcome.of(events.RoundDone)
    assert sum(one.twin == "ct-02" for one in done) >= 77
    assert {one.twin for one in done if one.round >= 77 and one.heard} == {*run.names}


def test_twin_whose_only_neighbour_has_left_trains_at_half_the_usual_pace(tmp_path: Path) -> None:
    leave = Leave("ct-02", 2.5)
    topology = Line(twins=2).build(1)
    link = Link(timeout=0.0)
    run = toy(topology, rounds=12, link=link, incidents=[leave], peer_round_time=1.5, **SLOW)
    outcome = simulate(run, tmp_path)
    ends = [one.t for one in outcome.of(events.RoundDone) if one.twin == "ct-01"]
    assert np.diff(ends[1:]) == pytest.approx([1, *9 * [3]])
    assert not build_run_state(run, outcome).find_twins_behind()


def test_twin_that_returns_after_the_others_have_finished_stops_waiting(tmp_path: Path) -> None:
    outage = Outage("ct-02", 2.5, 100.0)
    link = Link(timeout=0.0)
    run = toy(rounds=12, link=link, incidents=[outage], peer_round_time=1.5, **SLOW)
    outcome = simulate(run, tmp_path)
    ends = [one.t for one in outcome.of(events.RoundDone) if one.twin == "ct-02"]
    assert ends[-1] == pytest.approx(100 + 3 * 60, abs=30)
    assert build_run_state(run, outcome).find_twins_behind() == {"ct-02"}


def test_twins_that_finish_while_their_only_neighbour_is_away_are_reported(tmp_path: Path) -> None:
    outage = Outage("ct-01", 2.5, 9.0)
    link = Link(timeout=0.0)
    run = toy(
        build_triangle_with_leaves(),
        rounds=12,
        link=link,
        incidents=[outage],
        pace=Synchronous(2.0),
        speeds={"ct-04": 10.0, "ct-05": 10.0},
        **SLOW,
    )
    assert build_run_state(run, simulate(run, tmp_path)).find_twins_behind() == {"ct-04", "ct-05"}


@pytest.mark.slow
@pytest.mark.parametrize("deadline", [2.0, 60.0])
def test_network_does_not_follow_twins_that_got_ahead_alone(
    deadline: float, tmp_path: Path
) -> None:
    run = toy(
        build_triangle_with_leaves(),
        rounds=80,
        link=Link(latency=0.9, timeout=0.0),
        incidents=[Outage("ct-01", 2.5, 12.0)],
        pace=Synchronous(deadline),
        seconds_per_sample=0.01,
        peer_round_time=0.2,  # far too short, so that the leaves get ahead
        task=Clock,
    )
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    done = outcome.of(events.RoundDone)
    assert sum(one.twin == "ct-02" for one in done) == 80
    assert {one.twin for one in done if one.round == 79 and one.heard} == {*run.names}


@pytest.mark.slow
def test_fast_twin_with_random_partners_does_not_race_while_it_is_cut_off(tmp_path: Path) -> None:
    run = toy(
        Complete(twins=12).build(1),
        rounds=40,
        link=Link(timeout=0.0),
        incidents=[Partition((("ct-01",),), 0.0, 4.0)],
        partners=RandomNeighbours(),
        speeds={"ct-01": 10.0},
        peer_round_time=1.1,
        **SLOW,
    )
    assert simulate(run, tmp_path).of(events.RoundDone)[-1].t < 110


def test_star_whose_hub_returns_after_the_end_is_reported(tmp_path: Path) -> None:
    outage = Outage("ct-01", 2.7, 200.0)
    run = toy(Star(twins=4).build(1), rounds=12, incidents=[outage], peer_round_time=1.1, **SLOW)
    assert build_run_state(run, simulate(run, tmp_path)).find_twins_behind() == {*run.names}
