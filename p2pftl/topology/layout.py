"""Compute the positions of twins for drawing a topology."""

from typing import Any

import networkx as nx

from p2pftl.topology.graph import NO_GRAPH, Topology

Point = tuple[float, float]

_CIRCULAR_KINDS = (
    NO_GRAPH,
    "ring",
    "line",
    "complete",
    "exponential",
    "one_peer_exponential",
    "epidemic",
)
_MAX_KAMADA_KAWAI_TWINS = 120  # this layout takes seconds for larger graphs


def compute_positions(topology: Topology) -> dict[str, Point]:
    """Return a deterministic (x, y) in [0, 1] for drawing each twin, with y pointing down."""
    positions = nx.rescale_layout_dict(_lay_out(topology), scale=0.5)
    return {name: (0.5 + float(x), 0.5 + float(y)) for name, (x, y) in positions.items()}


def _lay_out(topology: Topology) -> dict[str, Any]:
    """Return an unscaled (x, y) for each twin, using a layout that suits the topology."""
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
    # Starting from the circle, Kamada-Kawai would get stuck in a symmetric layout with twisted
    # clusters.
    return nx.kamada_kawai_layout(graph, pos=nx.spring_layout(graph, iterations=200, seed=1))
