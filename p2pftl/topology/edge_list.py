"""Topologies that are given as a list of edges."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import networkx as nx
import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, TopologyError, suggest_name
from p2pftl.topology.conversion import (
    convert_graph,
    name_twins,
    read_labels,
    read_link_values,
    read_own_values,
    read_regions,
    sort_nodes,
)
from p2pftl.topology.edge_weights import WEIGHT, move_weights_to_edges, read_weights
from p2pftl.topology.graph import Topology, TopologyPolicy


class Edge(NamedTuple):
    """One entry of an edge list. `where` is its file and line, if it has any."""

    source: int | str
    target: int | str
    attributes: Mapping[str, object]
    where: str = ""


@dataclass(frozen=True)
class EdgeList(TopologyPolicy):
    """A graph that is written out edge by edge. A networkx graph from Python is saved like this.

    Attributes:
        edges: each is `[a, b]` or `[a, b, {latency: 0.2}]`, where a and b are twin names or whole
            numbers. An edge may set latency, bandwidth, jitter, loss, duplication and weight,
            and any other attribute for your `Selection`
        nodes: all nodes, which is only needed if some have no edge
        names: twin names for numbered nodes, in ascending order; by default from ct-01 on
        regions: the region of each node, for drawing
        directed: whether an edge means only that a sends to b
        disconnected: whether to allow twins that cannot reach each other
        graphs: several lists like `edges`, in its place, which take turns from round to round
        weighted: whether the `weight` of an edge is the weight that b gives to the model of a, in
            place of `mixing`. What is left of 1 stays with b
    """

    edges: tuple[Any, ...] = ()
    nodes: tuple[int | str, ...] = ()
    names: tuple[str, ...] = ()
    regions: dict[str, str] = field(default_factory=dict)
    directed: bool = False
    disconnected: bool = False
    graphs: tuple[tuple[Any, ...], ...] = ()
    weighted: bool = False

    def build(self, seed: int) -> Topology:
        if self.edges and self.graphs:
            problem = "the topology has both edges and graphs"
            raise TopologyError(codes.IMPOSSIBLE_GRAPH, problem, fix="keep one of the two")
        lists = {f"graphs[{k}]": own for k, own in enumerate(self.graphs)} or {"edges": self.edges}
        rounds = [
            [_read_edge(entry, f"{key}[{index}]") for index, entry in enumerate(entries)]
            for key, entries in lists.items()
        ]
        ends = [end for edges in rounds for edge in edges for end in (edge.source, edge.target)]
        known = {str(node): node for node in self.nodes or ends}
        if len({type(node) for node in (*self.nodes, *ends)}) > 1:
            problem = "some nodes are numbers and others are names"
            raise TopologyError(codes.UNKNOWN_NODE, problem, fix="use only one of the two")
        for node in (*map(str, ends), *self.regions):
            if node not in known:
                fix = suggest_name(node[:64], list(known)[:50])
                raise TopologyError(codes.UNKNOWN_NODE, f"there is no node {node!a:.64}", fix=fix)
        empty: nx.Graph[Any] = nx.DiGraph() if self.directed else nx.Graph()
        empty.add_nodes_from(known.values())
        empty.add_nodes_from((known[node], {"region": own}) for node, own in self.regions.items())
        graphs = [empty.copy() for _ in rounds]
        notes = []
        for graph, edges in zip(graphs, rounds, strict=True):
            notes += add_edges(graph, edges, weighted=self.weighted)
        return convert_graph(
            "edges",
            graphs,
            name_twins(empty, self.names),
            disconnected=self.disconnected,
            weighted=self.weighted,
            notes=notes,
        )


def _read_edge(entry: object, place: str) -> Edge:
    match entry:
        case [source, target]:
            return _read_edge([source, target, {}], place)
        case [int() | str() as source, int() | str() as target, dict(attributes)]:
            return Edge(source, target, attributes)
    fix = "write [a, b] or [a, b, {latency: 0.2}], with twin names or whole numbers"
    raise TopologyError(codes.IMPOSSIBLE_GRAPH, f"{place} is not an edge", fix=fix)


def add_edges(graph: nx.Graph[Any], edges: Iterable[Edge], *, weighted: bool = False) -> list[str]:
    """Add edges to a graph, and return a note if any replaces an earlier one.

    Raises:
        TopologyError: E202 for a self-loop, E212 for an invalid attribute
    """
    repeated = []
    for source, target, attributes, where in edges:
        read_link_values(source, target, attributes, where, weighted=weighted)
        if graph.has_edge(source, target):
            graph.remove_edge(source, target)
            repeated.append(f"{source!a:.64} - {target!a:.64}")
        graph.add_edges_from([(source, target, dict(attributes))])
    if not repeated:
        return []
    more = f" and {len(repeated) - 1} more" if len(repeated) > 1 else ""
    return [f"{codes.DUPLICATE_EDGE} repeated edge {repeated[0]}{more}: the last one counts"]


def describe_graphs(graphs: Sequence[nx.Graph[Any]], *, weighted: bool) -> dict[str, Any]:
    """Return the `topology` section of a scenario for networkx graphs that take turns.

    Unless all labels are text, the sorted nodes are numbered.

    Raises:
        TopologyError: E202 for a self-loop, E212 for an invalid attribute
        ScenarioError: E124 if two nodes have the same `name`
    """
    graphs = [*map(move_weights_to_edges, graphs)]
    directed = any(graph.is_directed() for graph in graphs)
    everyone: nx.Graph[Any] = nx.Graph()
    everyone.graph.update(graphs[0].graph)
    for graph in graphs:
        everyone.add_nodes_from(graph.nodes(data=True))
    labels = read_labels(everyone)
    if not all(isinstance(label, str) for label in labels.values()):
        labels = {node: number for number, node in enumerate(sort_nodes(everyone))}
    for label, count in Counter(labels.values()).items():
        if count > 1:
            problem = f"{count} nodes have the name {label!a:.64}"
            raise ScenarioError(codes.DUPLICATE_NAME, problem, where="topology", fix="rename them")
    lists = [
        _list_edges(graph.to_directed() if directed else graph, labels, weighted=weighted)
        for graph in graphs
    ]
    return {
        "use": "edges",
        **({"edges": lists[0]} if len(lists) == 1 else {"graphs": lists}),
        "nodes": list(labels.values()),
        "regions": {str(labels[node]): region for node, region in read_regions(everyone).items()},
        "directed": directed,
        **({"weighted": True} if weighted else {}),
    }


def _list_edges(graph: nx.Graph[Any], labels: Mapping[Any, Any], *, weighted: bool) -> list[Any]:
    if weighted:
        read_weights(graph, "topology")
    edges = []
    for source, target, own in graph.edges(data=True):
        attributes = graph.graph.get("edge_default", {}) | own
        values = read_own_values(attributes)
        values |= read_link_values(source, target, attributes, "topology", weighted=weighted)
        values |= {WEIGHT: float(attributes[WEIGHT])} if weighted else {}
        ends = [labels[source], labels[target]]
        edges.append([*ends, values] if values else ends)
    return edges


def convert_matrix(matrix: npt.ArrayLike) -> nx.DiGraph[int]:
    """Return the weighted graph of a mixing matrix, in which twin i gives twin j the weight [i, j].

    Raises:
        TopologyError: E205 if the matrix is not square
    """
    weights = np.asarray(matrix)
    if weights.ndim != 2 or len(weights) != weights.shape[1] or weights.dtype.kind not in "iuf":
        problem = (
            f"a mixing matrix has the shape {list(weights.shape)} and the type {weights.dtype}"
        )
        fix = "give a square matrix of numbers, or a list of them"
        raise TopologyError(codes.IMPOSSIBLE_GRAPH, problem, where="topology", fix=fix)
    graph: nx.DiGraph[int] = nx.from_numpy_array(weights.T, create_using=nx.DiGraph)
    # Even a weight of 0 on the diagonal is stated, so that every row is checked.
    graph.add_weighted_edges_from((k, k, own) for k, own in enumerate(weights.diagonal().tolist()))
    return graph
