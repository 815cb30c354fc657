"""Convert a networkx graph to a topology: name its twins, and read the settings of its links."""

import math
import re
import unicodedata
from collections.abc import Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from numbers import Real
from typing import Any

import networkx as nx
import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, TopologyError, suggest_name
from p2pftl.topology.edge_weights import BY_DIRECTION, WEIGHT, read_weights
from p2pftl.topology.graph import (
    EDGE_ATTRIBUTES,
    GraphSequence,
    Topology,
    build_graph,
    check_connected,
    check_graph_size,
    check_names,
    resolve_twin_names,
    warn_if_single_twin,
)
from p2pftl.topology.links import MAX_DELAY, LinkOverride

UNUSED_ON_EDGES = f"{codes.INVALID_GRAPH_ATTRIBUTE} edge attribute"
"""The start of the note on an attribute of the edges that has no effect."""

_RANGES = {
    "latency": (0.0, MAX_DELAY, "seconds, at least 0"),
    "bandwidth": (1.0, 1e15, "bytes per second, at least 1"),
    "jitter": (0.0, MAX_DELAY, "seconds, at least 0"),
    "loss": (0.0, math.nextafter(1.0, 0.0), "a probability, less than 1"),
    "duplication": (0.0, math.nextafter(1.0, 0.0), "a probability, less than 1"),
}
_DRAWING_ATTRIBUTES = {"id", "label", "pos", "x", "y", "z", "r", "g", "b", "color", "shape_type"}
_HINTS = {
    ("edge", "weight"): "for mixing weights, set the topology's `weighted` to true",
    ("node", "name"): "twins are named by their ids unless every node has a name",
    ("node", "speed"): "set it under the scenario key `twins`",
    ("node", "uplink"): "set it under the scenario key `uplink`",
}


def convert_graph(
    kind: str,
    graphs: Sequence[nx.Graph[Any]],
    names: Mapping[Any, str],
    *,
    disconnected: bool = False,
    weighted: bool = False,
    where: str = "",
    notes: Sequence[str] = (),
) -> Topology:
    """Return the topology in which graphs of the same nodes, without parallel edges, take turns.

    The node attribute `region` becomes a group. The edge attributes latency, jitter [s], bandwidth
    [bytes/s], loss and duplication override the scenario's link. Directed graphs in which every
    edge has its opposite count as undirected, with links and weights that may differ by direction.

    Args:
        names: the twin name of each node, in the order of the topology
        disconnected: whether to allow twins that cannot reach each other in any number of rounds
        weighted: see `Topology`
        where: the origin of the graph, for errors

    Raises:
        TopologyError: E202 for a self-loop, E204, E209, or E212 for an invalid attribute
    """
    check_graph_size(len(names), sum(graph.number_of_edges() for graph in graphs))
    links = collect_links(graphs, where, weighted=weighted)
    order = tuple(names.values())
    positions = {node: k for k, node in enumerate(names)}
    directed = not all(graph.has_edge(b, a) for graph in graphs for a, b in graph.edges)
    edges = [[(positions[a], positions[b]) for a, b in one.edges if a != b] for one in graphs]
    plain = [build_graph(order, own, directed=directed) for own in edges]
    for graph, named in zip(graphs, plain, strict=True):
        default = graph.graph.get("edge_default", {})
        named.graph[EDGE_ATTRIBUTES] = {
            (names[a], names[b]): default | own
            for a, others in graph.adjacency()
            for b, own in others.items()
            if default or own
        }
    if weighted:
        for graph, named in zip(graphs, plain, strict=True):
            weights = read_weights(graph, where).items()
            named.graph[BY_DIRECTION] = {(names[a], names[b]): one for (a, b), one in weights}
    if not disconnected:
        union = plain[0] if len(plain) == 1 else nx.compose_all(plain)
        check_connected(union, where=where, fix="add links, or set topology.disconnected: true")
    return Topology(
        kind,
        tuple(sorted(order)),
        GraphSequence(tuple(plain)),
        order,
        directed=directed,
        period=len(plain),
        links={(names[a], names[b]): link for (a, b), link in links.items()},
        groups={names[node]: region for node, region in read_regions(graphs[0]).items()},
        notes=(*notes, *note_unused_attributes(graphs, weighted), *warn_if_single_twin(order)),
        weighted=weighted,
    )


def apply_edge_attributes(topology: Topology) -> Topology:
    """Return a user's own topology with the links that its edges set, and notes on the rest.

    Raises:
        TopologyError: E202 for a self-loop, E212 for an invalid attribute
    """
    graphs = [topology.graph(round) for round in range(topology.period or 1)]
    links = collect_links(graphs, "topology")
    if links and not topology.period:
        problem = "the edges set their links, but the graph never repeats"
        fix = "give the topology a period, or state all links in Topology(links=...)"
        raise TopologyError(codes.INVALID_GRAPH_ATTRIBUTE, problem, where="topology", fix=fix)
    notes = dict.fromkeys((*topology.notes, *note_unused_attributes(graphs, topology.weighted)))
    groups = read_regions(graphs[0]) | dict(topology.groups)
    return replace(topology, links=links | dict(topology.links), groups=groups, notes=(*notes,))


def collect_links(
    graphs: Iterable[nx.Graph[Any]], where: str, *, weighted: bool = False
) -> dict[tuple[Any, Any], LinkOverride]:
    """Return the link from one node to another, for each edge that sets one.

    Raises:
        TopologyError: E202 for a self-loop, E212 for an invalid value or two for the same link
    """
    links: dict[tuple[Any, Any], LinkOverride] = {}
    for graph in graphs:
        for source, target, own in graph.edges(data=True):
            attributes = graph.graph.get("edge_default", {}) | own  # networkx applies no <default>
            values = read_link_values(source, target, attributes, where, weighted=weighted)
            if not values:
                continue
            link = LinkOverride(**values)
            if links.setdefault((source, target), link) != link:
                problem = f"the link {source!a:.64} - {target!a:.64} differs between the graphs"
                fix = "give it the same settings in all, and script changes as incidents"
                raise TopologyError(codes.INVALID_GRAPH_ATTRIBUTE, problem, where=where, fix=fix)
            if not graph.is_directed():
                links[target, source] = link
    return links


def sort_nodes(graph: nx.Graph[Any]) -> list[Any]:
    """Return the nodes in sorted order, or in the graph's order if they cannot be compared."""
    with suppress(TypeError):
        return sorted(graph)
    return list(graph)


def read_labels(graph: nx.Graph[Any]) -> dict[Any, Any]:
    """Return the `name` attribute of each node if all have one, and otherwise the node itself."""
    given = dict(graph.nodes(data="name"))
    if None in given.values():
        return {node: node for node in graph}
    return {node: str(name) for node, name in given.items()}


def read_regions(graph: nx.Graph[Any]) -> dict[Any, str]:
    """Return the region of each node that has one."""
    nodes = graph.nodes(data="region", default=graph.graph.get("node_default", {}).get("region"))
    return {node: str(region) for node, region in nodes if region is not None}


def name_twins(graph: nx.Graph[Any], names: Sequence[str] = ()) -> dict[Any, str]:
    """Return the twin name of each node.

    If all nodes are text, they name the twins, and "St. Mary" becomes St.-Mary. Otherwise the
    sorted nodes are given the `names`, or ct-01, ct-02, ...

    Raises:
        ScenarioError: E124 or E125 for an invalid name, E128 if `names` do not fit the nodes
        TopologyError: E205 or E209 if there are no nodes or too many
    """
    nodes = sort_nodes(graph)
    own = [_make_name(node) if isinstance(node, str) else "" for node in nodes]
    if not (own and all(own)):
        names = resolve_twin_names(len(nodes), names, count_field="the number of nodes")
        return dict(zip(nodes, names, strict=True))
    check_names(own)
    if names and (unmatched := sorted({*names} ^ {*own})):
        raise ScenarioError(
            codes.CONFLICTING_SETTINGS,
            f"the names of the twins and the nodes of the graph differ in {unmatched[0]!a}",
            fix="use the same names for both, or number the nodes",
        )
    return dict(zip(nodes, own, strict=True))


def _make_name(label: str) -> str:
    plain = unicodedata.normalize("NFKD", label).encode("ascii", "ignore").decode()
    return "-".join(re.findall(r"[\w.-]+", plain)).lstrip("._-")


def read_link_values(
    source: Hashable,
    target: Hashable,
    attributes: Mapping[str, object],
    where: str,
    *,
    weighted: bool = False,
) -> dict[str, float]:
    """Return the attributes of an edge that are settings of a link.

    Args:
        weighted: whether a self-loop may state the weight of a twin's own model

    Raises:
        TopologyError: E202 for a self-loop, E212 for an invalid value
    """
    if source == target and weighted:
        return {}
    if source == target:
        problem = f"the graph has an edge from {source!a:.64} to itself"
        raise TopologyError(codes.SELF_LOOP, problem, where=where, fix="remove it")
    values = {}
    for key in filter(attributes.__contains__, _RANGES):
        value: Any = attributes[key]
        low, high, meaning = _RANGES[key]
        is_number = isinstance(value, Real) and not isinstance(value, bool)
        if not (is_number and low <= value <= high):
            fault = "is out of range" if is_number else "is not stored as a number"
            problem = f"{key} = {value!a:.24} of the edge {source!a:.64} - {target!a:.64} {fault}"
            fix = f"{key} is {meaning}"
            raise TopologyError(codes.INVALID_GRAPH_ATTRIBUTE, problem, where=where, fix=fix)
        values[key] = float(value)
    return values


def read_own_values(attributes: Mapping[Any, object]) -> dict[str, Any]:
    """Return the attributes of an edge that a scenario can store for a policy to read."""
    plain = {
        name: value.item() if isinstance(value, np.generic) else value
        for name, value in attributes.items()
        if isinstance(name, str) and name not in _DRAWING_ATTRIBUTES
    }
    return {
        name: value
        for name, value in plain.items()
        if type(value) in (str, bool, int) or (type(value) is float and math.isfinite(value))
    }


def note_unused_attributes(
    graphs: Sequence[nx.Graph[Any]], weighted: bool, stored: Iterable[str] = ()
) -> Iterable[str]:
    """Yield a note for each attribute that has no effect, except those of drawing programs.

    Args:
        stored: attributes of edges to leave out, because the scenario keeps them
    """
    graph = graphs[0]
    nodes = [own for one in graphs for _, own in one.nodes(data=True)]
    edges = [own for one in graphs for _, _, own in one.edges(data=True)]
    used = {"node": {"region"}, "edge": {*_RANGES, WEIGHT} if weighted else {*_RANGES}}
    used["edge"].update(stored)
    if all("name" in node for node in nodes):
        used["node"].add("name")
    for kind, elements in (("node", nodes), ("edge", edges)):
        # A default that is declared for all elements is meant for the kind that uses it.
        defaults = graph.graph.get(f"{kind}_default", {}).keys() - used["node"] - used["edge"]
        for name in sorted(map(str, defaults.union(*elements) - used[kind] - _DRAWING_ATTRIBUTES)):
            hint = _HINTS.get((kind, name.lower())) or suggest_name(name, sorted(used[kind]))
            problem = f"{kind} attribute {name[:64]!a} is not used"
            yield f"{codes.INVALID_GRAPH_ATTRIBUTE} {problem}; {hint}"
