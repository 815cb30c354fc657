"""Positions of the twins in a picture."""

from __future__ import annotations

from typing import Any

import networkx as nx

from p2pftl.topology.graph import Topology

Point = tuple[float, float]

_CIRCULAR_KINDS = (
    "ring",
    "line",
    "complete",
    "exponential",
    "one_peer_exponential",
    "epidemic",
)
_MAX_KAMADA_KAWAI_TWINS = 120  # it takes seconds for more


def compute_positions(topology: Topology) -> dict[str, Point]:
    """Return name -> (x, y) in [0, 1], y downwards; the same for every round and every call."""
    positions = nx.rescale_layout_dict(_lay_out(topology), scale=0.5)
    return {name: (0.5 + float(x), 0.5 + float(y)) for name, (x, y) in positions.items()}


def _lay_out(topology: Topology) -> dict[str, Any]:
    """Return name -> (x, y) at any scale, from the layout of networkx that suits the topology."""
    order = topology.order
    columns = topology.columns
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
