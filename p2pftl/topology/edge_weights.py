"""Mixing weights that a graph states on its edges.

The `weight` of the edge a -> b is the weight that b gives to a's model, W[b, a]. What is left of 1
stays with b's own model. An undirected edge has the same weight in both directions.
"""

import math
from collections.abc import Hashable, Mapping
from numbers import Real
from typing import Any

import networkx as nx

from p2pftl.core import codes
from p2pftl.core.errors import TopologyError

WEIGHT = "weight"
BY_DIRECTION = "weights by direction"
"""Graph attribute with the weight of each (sender, receiver), which may differ along one edge."""
TOLERANCE = 1e-6  # of a sum, for weights that are written with few digits or in float32


def get_weight(graph: nx.Graph[Any], sender: Hashable, receiver: Hashable) -> Any:
    """Return the weight that `receiver` gives to the model of `sender`, or None if it has none."""
    if BY_DIRECTION in graph.graph:
        return graph.graph[BY_DIRECTION].get((sender, receiver))
    own = graph.get_edge_data(sender, receiver)
    return None if own is None else (graph.graph.get("edge_default", {}) | own).get(WEIGHT)


def move_weights_to_edges(graph: nx.Graph[Any]) -> nx.Graph[Any]:
    """Return a graph with weights `BY_DIRECTION` as a directed one, and any other as it is."""
    if BY_DIRECTION not in graph.graph:
        return graph
    directed: nx.DiGraph[Any] = nx.DiGraph(graph)
    nx.set_edge_attributes(directed, directed.graph.pop(BY_DIRECTION), WEIGHT)
    return directed


def read_weights(graph: nx.Graph[Any], where: str = "") -> Mapping[tuple[Any, Any], float]:
    """Return the weight of each (sender, receiver). A self-loop must complete its row to 1.

    Raises:
        TopologyError: E212 if a weight is missing or negative, or a twin's weights exceed 1
    """
    weights: dict[tuple[Any, Any], float] = {}
    for receiver, senders in (graph.pred if isinstance(graph, nx.DiGraph) else graph.adj).items():
        row = {sender: get_weight(graph, sender, receiver) for sender in senders}
        for sender, weight in row.items():
            if isinstance(weight, bool) or not (isinstance(weight, Real) and float(weight) >= 0):
                found = "no weight" if weight is None else f"the weight {weight!a:.24}"
                problem = f"the edge {sender!a:.64} - {receiver!a:.64} has {found}"
                fix = "give every edge of a weighted graph a weight from 0 to 1"
                raise TopologyError(codes.INVALID_GRAPH_ATTRIBUTE, problem, where=where, fix=fix)
        total = math.fsum(row.values())
        if total > 1 + TOLERANCE or (receiver in row and total < 1 - TOLERANCE):
            problem = f"the weights that {receiver!a:.64} gives add up to {total:.7g}"
            fix = "let a row add up to 1 with the twin's own weight, and to at most 1 without it"
            raise TopologyError(codes.INVALID_GRAPH_ATTRIBUTE, problem, where=where, fix=fix)
        weights |= {(one, receiver): float(row[one]) for one in row if one != receiver}
    return weights
