"""Positions of the twins in a picture, and the curves of the links between them."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Mapping
from typing import Any

import networkx as nx

from p2pftl.world.topology import Pair, Topology

Point = tuple[float, float]

_CIRCULAR_KINDS = (
    "ring",
    "line",
    "complete",
    "exponential",
    "one_peer_exponential",
    "epidemic",
)
_BENDS = (0.0, 0.14, -0.14, 0.24, -0.24, 0.34, -0.34)
_MAX_BEND_CHECKS = 8_000
_MAX_KAMADA_KAWAI_TWINS = 120  # it takes seconds for more


def compute_positions(topology: Topology) -> dict[str, Point]:
    """Return name -> (x, y) in [0, 1], y downwards; the same for every round and every call."""
    positions = nx.rescale_layout_dict(_lay_out(topology), scale=0.5)
    return {name: (0.5 + float(x), 0.5 + float(y)) for name, (x, y) in positions.items()}


def compute_bends(
    edges: Iterable[Pair], places: Mapping[str, Point], clearance: float
) -> dict[Pair, float]:
    """Return how far each link is curved, relative to its length, so that it avoids other twins.

    Args:
        places: name -> (x, y) in [0, 1]
        clearance: distance to keep from other twins, in the same unit
    """
    edges = tuple(edges)
    if len(edges) * len(places) > _MAX_BEND_CHECKS:
        return dict.fromkeys(edges, 0.0)
    return {edge: _choose_bend(*edge, places, clearance) for edge in edges}


def sample_curve(start: Point, stop: Point, bend: float, pieces: int = 24) -> list[Point]:
    """Return points of a quadratic curve; a straight one has only its ends.

    Args:
        bend: distance of the curve's middle from the straight line, relative to its length
    """
    if not bend:
        return [start, stop]
    (x0, y0), (x1, y1) = start, stop
    x, y = (x0 + x1) / 2 - 2 * bend * (y1 - y0), (y0 + y1) / 2 + 2 * bend * (x1 - x0)
    points = []
    for piece in range(pieces + 1):
        t = piece / pieces
        u = 1 - t
        a, b, c = u * u, 2 * u * t, t * t
        points.append((a * x0 + b * x + c * x1, a * y0 + b * y + c * y1))
    return points


def _choose_bend(a: str, b: str, places: Mapping[str, Point], clear: float) -> float:
    """Return the smallest bend that crosses no twin, else the one that crosses fewest."""
    costs: dict[float, int] = {}
    for bend in _BENDS:
        costs[bend] = _count_crossed_twins(a, b, bend, places, clear)
        if not costs[bend]:
            return bend
    return min(_BENDS, key=lambda bend: costs[bend])


def _count_crossed_twins(
    a: str, b: str, bend: float, places: Mapping[str, Point], clear: float
) -> int:
    """Return how many twins the link crosses, plus one if it leaves the picture."""
    line = sample_curve(places[a], places[b], bend, 16)
    pieces = list(itertools.pairwise(line))
    others = (place for name, place in places.items() if name not in (a, b))
    outside = any(not -0.05 < part < 1.05 for point in line for part in point)
    return outside + sum(
        any(_measure_distance(place, *piece) < clear for piece in pieces) for place in others
    )


def _measure_distance(point: Point, start: Point, stop: Point) -> float:
    """Return the distance of `point` from a line segment."""
    (px, py), (ax, ay), (bx, by) = point, start, stop
    length = (bx - ax) ** 2 + (by - ay) ** 2
    t = 0.0
    if length:
        t = min(1.0, max(0.0, ((px - ax) * (bx - ax) + (py - ay) * (by - ay)) / length))
    return math.hypot(px - ax - t * (bx - ax), py - ay - t * (by - ay))


def _lay_out(topology: Topology) -> dict[str, Any]:
    """Return name -> (x, y) at any scale, from the layout of networkx that suits the topology."""
    order, columns = topology.order, topology.columns
    if columns:
        return {name: (float(i % columns), float(i // columns)) for i, name in enumerate(order)}
    circle = nx.circular_layout(nx.empty_graph(order))
    if topology.kind in _CIRCULAR_KINDS or len(order) < 3:
        return circle
    graph = topology.union_graph()
    if topology.kind == "star":
        return nx.shell_layout(graph, [order[:1], order[1:]])
    if len(order) > _MAX_KAMADA_KAWAI_TWINS or not nx.is_connected(graph):
        return nx.spring_layout(graph, pos=circle, iterations=15, seed=1)
    # From the circle, Kamada-Kawai would stop at a symmetric picture with twisted clusters.
    return nx.kamada_kawai_layout(graph, pos=nx.spring_layout(graph, iterations=200, seed=1))
