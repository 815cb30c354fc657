"""Convert a networkx graph to a topology: name its twins, and read the settings of its links."""

import math
import re
import unicodedata
from collections.abc import Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from numbers import Real
from typing import Any

import networkx as nx

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, TopologyError, suggest_name
from p2pftl.topology.graph import (
    Pair,
    StaticGraph,
    Topology,
    build_graph,
    check_connected,
    check_graph_size,
    check_names,
    resolve_twin_names,
    warn_if_single_twin,
)
from p2pftl.topology.links import MAX_DELAY, LinkOverride

_RANGES = {
    "latency": (0.0, MAX_DELAY, "seconds, at least 0"),
    "bandwidth": (1.0, 1e15, "bytes per second, at least 1"),
    "jitter": (0.0, MAX_DELAY, "seconds, at least 0"),
    "loss": (0.0, math.nextafter(1.0, 0.0), "a probability, less than 1"),
    "duplication": (0.0, math.nextafter(1.0, 0.0), "a probability, less than 1"),
}
_DRAWING_ATTRIBUTES = {"id", "label", "pos", "x", "y", "z", "r", "g", "b", "color", "shape_type"}
_HINTS = {
    ("edge", "weight"): "the scenario key `mixing` sets the weights of the neighbours",
    ("node", "name"): "twins are named by their ids unless every node has a name",
    ("node", "speed"): "set it under the scenario key `twins`",
    ("node", "uplink"): "set it under the scenario key `uplink`",
}


def convert_graph(
    kind: str,
    graph: nx.Graph[Any],
    names: Mapping[Any, str],
    *,
    disconnected: bool = False,
    where: str = "",
    notes: Sequence[str] = (),
) -> Topology:
    """Return the static topology of a graph without parallel edges.

    The node attribute `region` becomes a group. The edge attributes latency, jitter [s], bandwidth
    [bytes/s], loss and duplication override the scenario's link. A directed graph in which every
    edge has its opposite counts as undirected, with links that may differ by direction.

    Args:
        names: the twin name of each node, in the order of the topology
        disconnected: whether to allow twins that cannot reach each other
        where: the origin of the graph, for errors

    Raises:
        TopologyError: E202 for a self-loop, E204, E209, or E212 for an invalid attribute
    """
    check_graph_size(len(graph), graph.number_of_edges())
    links: dict[Pair, LinkOverride] = {}
    for source, target, own in graph.edges(data=True):
        attributes = graph.graph.get("edge_default", {}) | own  # networkx applies no <default>
        if values := read_link_values(source, target, attributes, where):
            links[names[source], names[target]] = LinkOverride(**values)
            if not graph.is_directed():
                links[names[target], names[source]] = LinkOverride(**values)
    order = tuple(names.values())
    positions = {node: k for k, node in enumerate(names)}
    directed = not all(graph.has_edge(b, a) for a, b in graph.edges)
    edges = ((positions[a], positions[b]) for a, b in graph.edges)
    plain = build_graph(order, edges, directed=directed)
    if not disconnected:
        check_connected(plain, where=where, fix="add links, or set topology.disconnected: true")
    return Topology(
        kind,
        tuple(sorted(order)),
        StaticGraph(plain),
        order,
        directed=directed,
        links=links,
        groups={names[node]: region for node, region in read_regions(graph).items()},
        notes=(*notes, *note_unused_attributes(graph), *warn_if_single_twin(order)),
    )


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
    source: Hashable, target: Hashable, attributes: Mapping[str, object], where: str
) -> dict[str, float]:
    """Return the attributes of an edge that are settings of a link.

    Raises:
        TopologyError: E202 for a self-loop, E212 for an invalid value
    """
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


def note_unused_attributes(graph: nx.Graph[Any]) -> Iterable[str]:
    """Yield a note for each attribute that has no effect, except those of drawing programs."""
    nodes = [own for _, own in graph.nodes(data=True)]
    edges = [own for _, _, own in graph.edges(data=True)]
    used = {"node": {"region"}, "edge": set(_RANGES)}
    if all("name" in node for node in nodes):
        used["node"].add("name")
    for kind, elements in (("node", nodes), ("edge", edges)):
        # A default that is declared for all elements is meant for the kind that uses it.
        defaults = graph.graph.get(f"{kind}_default", {}).keys() - used["node"] - used["edge"]
        for name in sorted(map(str, defaults.union(*elements) - used[kind] - _DRAWING_ATTRIBUTES)):
            hint = _HINTS.get((kind, name.lower())) or suggest_name(name, sorted(used[kind]))
            problem = f"{kind} attribute {name[:64]!a} is not used"
            yield f"{codes.INVALID_GRAPH_ATTRIBUTE} {problem}; {hint}"
