"""Test the positions of twins in pictures."""

import math
from itertools import combinations
from statistics import mean
from typing import Any

import pytest

from p2pftl.topology.layout import compute_positions
from p2pftl.topology.topologies import Clusters, Grid, Line, Regular, Ring, Star
from tests.support.cases import slow


@pytest.mark.parametrize(
    "policy",
    [
        *(Ring(1), Star(2), Star(3), Line(5), Grid(1, 4), Clusters(7, 2), Regular(4, 130)),
        slow(Regular(4, 1000)),
    ],
    ids=str,
)
def test_graph_layout_positions_are_distinct_deterministic_and_in_unit_square(policy: Any) -> None:
    topology = policy.build(1)
    positions = compute_positions(topology)
    assert positions == compute_positions(policy.build(1))
    assert positions.keys() == set(topology.names)
    assert all(0 <= round(part, 6) <= 1 for point in positions.values() for part in point)
    assert len({(round(x, 4), round(y, 4)) for x, y in positions.values()}) == len(positions)


@pytest.mark.parametrize(
    ("policy", "length"), [(Ring(4), 0.5**0.5), (Star(9), 0.5), (Grid(3, 4), 1 / 3)], ids=str
)
def test_graph_layout_gives_symmetric_topology_equal_edge_lengths(
    policy: Any, length: float
) -> None:
    topology = policy.build(1)
    positions = compute_positions(topology)
    for a, b in topology.graph().edges:
        assert math.dist(positions[a], positions[b]) == pytest.approx(length, rel=1e-5)


def test_graph_layout_separates_clusters() -> None:
    topology = Clusters(4, 3).build(1)
    positions, within, between = compute_positions(topology), [], []
    for a, b in combinations(topology.names, 2):
        distances = within if topology.groups[a] == topology.groups[b] else between
        distances.append(math.dist(positions[a], positions[b]))
    assert mean(within) < 0.5 * mean(between)
