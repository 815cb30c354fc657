"""Topologies that are given as a list of edges."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import networkx as nx

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, TopologyError, suggest_name
from p2pftl.topology.conversion import (
    convert_graph,
    name_twins,
    read_labels,
    read_link_values,
    read_regions,
    sort_nodes,
)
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
            numbers. An edge may set latency, bandwidth, jitter, loss and duplication
        nodes: all nodes, which is only needed if some have no edge
        names: twin names for numbered nodes, in ascending order; by default from ct-01 on
        regions: the region of each node, for drawing
        directed: whether an edge means only that a sends to b
        disconnected: whether to allow twins that cannot reach each other
    """

    edges: tuple[Any, ...]
    nodes: tuple[int | str, ...] = ()
    names: tuple[str, ...] = ()
    regions: dict[str, str] = field(default_factory=dict)
    directed: bool = False
    disconnected: bool = False

    def build(self, seed: int) -> Topology:
        edges = [_read_edge(entry, index) for index, entry in enumerate(self.edges)]
        ends = [end for edge in edges for end in (edge.source, edge.target)]
        known = {str(node): node for node in self.nodes or ends}
        if len({type(node) for node in (*self.nodes, *ends)}) > 1:
            problem = "some nodes are numbers and others are names"
            raise TopologyError(codes.UNKNOWN_NODE, problem, fix="use only one of the two")
        for node in (*map(str, ends), *self.regions):
            if node not in known:
                fix = suggest_name(node[:64], list(known)[:50])
                raise TopologyError(codes.UNKNOWN_NODE, f"there is no node {node!a:.64}", fix=fix)
        graph: nx.Graph[Any] = nx.DiGraph() if self.directed else nx.Graph()
        graph.add_nodes_from(self.nodes)
        graph.add_nodes_from((known[node], {"region": own}) for node, own in self.regions.items())
        notes = add_edges(graph, edges)
        names = name_twins(graph, self.names)
        return convert_graph("edges", graph, names, disconnected=self.disconnected, notes=notes)


def _read_edge(entry: object, index: int) -> Edge:
    match entry:
        case [source, target]:
            return _read_edge([source, target, {}], index)
        case [int() | str() as source, int() | str() as target, dict(attributes)]:
            return Edge(source, target, attributes)
    fix = "write [a, b] or [a, b, {latency: 0.2}], with twin names or whole numbers"
    raise TopologyError(codes.IMPOSSIBLE_GRAPH, f"edges[{index}] is not an edge", fix=fix)


def add_edges(graph: nx.Graph[Any], edges: Iterable[Edge]) -> list[str]:
    """Add edges to a graph, and return a note if any replaces an earlier one.

    Raises:
        TopologyError: E202 for a self-loop, E212 for an invalid attribute
    """
    repeated = []
    for source, target, attributes, where in edges:
        read_link_values(source, target, attributes, where)
        if graph.has_edge(source, target):
            graph.remove_edge(source, target)
            repeated.append(f"{source!a:.64} - {target!a:.64}")
        graph.add_edges_from([(source, target, dict(attributes))])
    if not repeated:
        return []
    more = f" and {len(repeated) - 1} more" if len(repeated) > 1 else ""
    return [f"{codes.DUPLICATE_EDGE} repeated edge {repeated[0]}{more}: the last one counts"]


def describe_graph(graph: nx.Graph[Any]) -> dict[str, Any]:
    """Return the `topology` section of a scenario for any networkx graph.

    Unless all labels are text, the sorted nodes are numbered.

    Raises:
        TopologyError: E202 for a self-loop, E212 for an invalid attribute
        ScenarioError: E124 if two nodes have the same `name`
    """
    labels = read_labels(graph)
    if not all(isinstance(label, str) for label in labels.values()):
        labels = {node: number for number, node in enumerate(sort_nodes(graph))}
    for label, count in Counter(labels.values()).items():
        if count > 1:
            problem = f"{count} nodes have the name {label!a:.64}"
            raise ScenarioError(codes.DUPLICATE_NAME, problem, where="topology", fix="rename them")
    edges = []
    for source, target, own in graph.edges(data=True):
        attributes = graph.graph.get("edge_default", {}) | own
        values = read_link_values(source, target, attributes, "topology")
        ends = [labels[source], labels[target]]
        edges.append([*ends, values] if values else ends)
    return {
        "use": "edges",
        "edges": edges,
        "nodes": list(labels.values()),
        "regions": {str(labels[node]): region for node, region in read_regions(graph).items()},
        "directed": graph.is_directed(),
    }
