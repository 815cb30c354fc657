"""Push-sum weighs equal twins equally, or predicts their shares."""

from itertools import combinations
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from p2pftl.core.params import ParameterLayout
from p2pftl.policies.aggregators import PushSum
from p2pftl.scenario.push_sum_shares import describe_unequal_shares, predict_shares
from p2pftl.topology.graph import Topology
from p2pftl.topology.incidents import Outage, Partition
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Star
from p2pftl.twin.merging import scale_training
from tests.support.cases import slow
from tests.support.toys import simulate, toy
from tests.support.tracer import Tracer, read_trace

STAR = Star(twins=5).build(1)
NAMES = STAR.names


def build_directed_ring(*chords: tuple[str, str]) -> Topology:
    graph = nx.DiGraph([*zip(NAMES, [*NAMES[1:], NAMES[0]], strict=True), *chords])
    return Topology("directed", NAMES, lambda round: graph, NAMES, directed=True)


LOPSIDED = build_directed_ring(*((b, a) for a, b in combinations(NAMES, 2)))


@pytest.mark.parametrize(
    ("graph", "is_equal"),
    [(STAR, True), slow(build_directed_ring(("ct-01", "ct-03")), True), slow(LOPSIDED, False)],
    ids=["star", "chord", "lopsided"],
)
def test_push_sum_shares_are_equal_or_announced(
    graph: Topology, is_equal: bool, tmp_path: Path
) -> None:
    run = toy(graph, rounds=30, task=Tracer, aggregator=PushSum())
    trace = read_trace(simulate(run, tmp_path))
    shares = trace.sum(axis=0) / trace.sum()
    predicted = predict_shares(graph, run.settings, {})
    assert shares == pytest.approx(list(predicted.values()), abs=0.03)
    assert (shares.max() < 1.1 * shares.min()) == is_equal
    assert bool(describe_unequal_shares(predicted)) != is_equal


@pytest.mark.slow
def test_push_sum_stays_bounded_when_a_twin_with_little_mass_is_cut_off(tmp_path: Path) -> None:
    incidents = [Partition((("ct-05",),), 6, None, unit="rounds"), Outage("ct-02", 4.0, 9.0)]
    link = Link(loss=0.2)
    run = toy(LOPSIDED, rounds=30, rate=0.9, aggregator=PushSum(), link=link, incidents=incidents)
    assert np.abs(list(simulate(run, tmp_path).vectors.values())).max() < 6


def test_scaled_training_keeps_running_statistics() -> None:
    layout = ParameterLayout(("weight", "var"), ((1,), (1,)), ("weight", "statistic"), (0, 0))
    before = np.ones(2, np.float32)
    assert scale_training(before, before / 4, 2.0, layout, ((0, 2),)).tolist() == [-0.5, 0.25]
