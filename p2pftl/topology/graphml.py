"""Read a topology from a GraphML file, reporting errors with line numbers where possible."""

from __future__ import annotations

import difflib
import math
import warnings
from collections.abc import Iterable, Mapping
from dataclasses import fields
from pathlib import Path
from typing import NoReturn
from xml.etree.ElementTree import Element, ParseError, fromstring
from xml.parsers import expat

import networkx as nx

from p2pftl.core import codes
from p2pftl.core.errors import TopologyError, suggest_name
from p2pftl.topology.graph import (
    Graph,
    Pair,
    StaticGraph,
    Topology,
    check_connected,
    check_graph_size,
    check_names,
    warn_if_single_twin,
)
from p2pftl.topology.links import MAX_DELAY, LinkOverride

MAX_FILE_BYTES = 10_000_000
"""Largest file that is read, bytes."""

_RANGES = {
    "latency": (0.0, MAX_DELAY, "seconds, at least 0"),
    "bandwidth": (1.0, 1e15, "bytes per second, at least 1"),
    "jitter": (0.0, MAX_DELAY, "seconds, at least 0"),
    "loss": (0.0, math.nextafter(1.0, 0.0), "a probability, less than 1"),
    "duplication": (0.0, math.nextafter(1.0, 0.0), "a probability, less than 1"),
}
_TYPES = ("boolean", "int", "long", "float", "double", "string")
_DRAWING_ATTRIBUTES = {"id", "label", "x", "y", "z", "r", "g", "b", "color", "shape_type"}
_HINTS = {
    ("edge", "weight"): "the scenario key `mixing` sets the weights of the neighbours",
    ("node", "name"): "twins are named by their ids unless every node has a name",
    ("node", "speed"): "set it under the scenario key `twins`",
}


def read_graphml(path: str, *, disconnected: bool = False) -> Topology:
    """Return the topology in a GraphML file.

    Twins are named by the `id`s of the nodes, or by their `name` attributes if all have one;
    `region` attributes become groups. The edge attributes latency, jitter [s], bandwidth [bytes/s],
    loss and duplication override the scenario's link. A directed graph in which every edge has its
    opposite counts as undirected, with links that may differ by direction.

    Raises:
        TopologyError: E201-E204, E209, E211 if the file cannot be read, E212 for an invalid
            attribute
        ScenarioError: E124 or E125 for an invalid name
    """
    data = _read_limited(path)
    scan = _GraphmlScan(data, path)
    drawn = _parse_graphml(data, path)
    check_graph_size(drawn.number_of_nodes(), drawn.number_of_edges())
    names = _map_twin_names(drawn, scan, path)
    links = _read_link_overrides(drawn, names, scan, path)
    graph = nx.relabel_nodes(_strip_attributes(drawn), names)
    nodes = drawn.nodes(data="region", default=drawn.graph["node_default"].get("region"))
    regions = {names[key]: str(region) for key, region in nodes if region is not None}
    if not disconnected:
        check_connected(graph, where=path, fix="add links, or set disconnected: true")
    order = tuple(names[key] for key in scan.node_lines)
    directed = isinstance(graph, nx.DiGraph)
    notes = (*scan.notes, *_note_unused_attributes(drawn), *warn_if_single_twin(order))
    return Topology(
        "file",
        tuple(sorted(order)),
        StaticGraph(nx.freeze(graph)),
        order,
        directed=directed,
        links=links,
        groups=regions,
        notes=notes,
    )


def _read_limited(path: str) -> bytes:
    """Return the content of the file, if it is a regular file of at most MAX_FILE_BYTES."""
    file_path = Path(path)
    try:
        if file_path.is_dir():
            raise TopologyError(
                codes.INVALID_GRAPHML,
                "the topology path is a folder, but a GraphML file is needed",
                where=path,
            )
        if file_path.exists() and not file_path.is_file():
            raise TopologyError(
                codes.INVALID_GRAPHML, "the topology path is not a regular file", where=path
            )
        with file_path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except (OSError, ValueError) as error:
        fix = "give the path of a .graphml file"
        if similar := difflib.get_close_matches(file_path.name, _list_siblings(file_path), n=1):
            fix = f"did you mean {file_path.with_name(similar[0])}?"
        raise TopologyError(
            codes.INVALID_GRAPHML,
            "no such topology file, or it cannot be opened",
            where=path,
            fix=fix,
        ) from error
    if len(data) > MAX_FILE_BYTES:
        raise TopologyError(
            codes.INVALID_GRAPHML,
            f"the GraphML file is larger than {MAX_FILE_BYTES // 1_000_000} MB",
            where=path,
        )
    return data


def _list_siblings(path: Path) -> list[str]:
    try:
        return [item.name for item in path.parent.iterdir()]
    except (OSError, ValueError):
        return []


class _GraphmlScan:
    """A first pass over GraphML that records line numbers and finds errors networkx ignores.

    Attributes:
        notes: a warning for each duplicate edge. The last definition of an edge is used.
    """

    def __init__(self, data: bytes, path: str) -> None:
        self.node_lines: dict[str, int] = {}
        self.notes: list[str] = []
        self._edge_lines: dict[Pair, int] = {}
        self._path = path
        self._graphs = 0
        self._directed = False
        self._parser = expat.ParserCreate(namespace_separator=" ")
        self._parser.StartElementHandler = self._read_element
        # Entities could expand without bound, or name other files.
        self._parser.StartDoctypeDeclHandler = lambda *_: self._refuse(
            codes.INVALID_GRAPHML,
            "a DOCTYPE or entity is not allowed in a GraphML file",
            "remove it",
        )
        try:
            self._parser.Parse(data, True)
        except (expat.ExpatError, ValueError, LookupError):
            self._refuse(
                codes.INVALID_GRAPHML,
                "the GraphML file is not well-formed XML",
                "save it as GraphML again",
            )
        self._check_graph()

    def find_edge_line(self, source: str, target: str) -> int:
        """Return the line number of the last edge from `source` to `target`."""
        return self._edge_lines[self._pair(source, target)]

    def _read_element(self, tag: str, attributes: Mapping[str, str]) -> None:
        match tag.rpartition(" ")[2]:
            case "graph":
                self._graphs += 1
                self._directed = attributes.get("edgedefault") == "directed"
            case "node" if self._graphs == 1:
                if (name := attributes.get("id", "")) in self.node_lines:
                    self._refuse(codes.INVALID_GRAPHML, f"node id {name[:64]!a} occurs twice")
                self.node_lines[name] = self._parser.CurrentLineNumber
            case "edge":
                self._add_edge(attributes.get("source", ""), attributes.get("target", ""))
            case "key" if "attr.name" in attributes:
                name = attributes["attr.name"]
                kind = attributes.get("attr.type", "string")
                if kind not in _TYPES:
                    problem = f"attribute {name[:64]!a} has the unknown type {kind[:64]!a}"
                    fix = "allowed: " + ", ".join(_TYPES)
                    self._refuse(codes.INVALID_GRAPH_ATTRIBUTE, problem, fix)

    def _add_edge(self, source: str, target: str) -> None:
        pair = self._pair(source, target)
        line = self._parser.CurrentLineNumber
        if source == target:
            self._refuse(
                codes.SELF_LOOP,
                f"the graph has an edge from {source[:64]!a} to itself",
                "remove it",
            )
        if pair in self._edge_lines:
            self.notes.append(
                f"{codes.DUPLICATE_EDGE} {self._path}:{line}: edge {source} - {target} is drawn"
                f" twice (line {self._edge_lines[pair]}), the last one counts"
            )
        self._edge_lines[pair] = line

    def _check_graph(self) -> None:
        if self._graphs != 1:
            problem = f"the GraphML file holds {self._graphs} graphs, but exactly one is needed"
            raise TopologyError(codes.INVALID_GRAPHML, problem, where=self._path)
        if not self.node_lines:
            raise TopologyError(
                codes.INVALID_GRAPHML, "the GraphML file holds no nodes", where=self._path
            )
        for pair, line in self._edge_lines.items():  # only now: an edge may precede its nodes
            for end in pair:
                if end not in self.node_lines:
                    fix = suggest_name(end[:64], list(self.node_lines)[:50])
                    problem = f"the graph has an edge to unknown twin {end[:64]!a}"
                    self._refuse(codes.UNKNOWN_NODE, problem, fix, line)

    def _pair(self, source: str, target: str) -> Pair:
        return (source, target) if self._directed else (min(source, target), max(source, target))

    def _refuse(self, code: str, problem: str, fix: str = "", line: int = 0) -> NoReturn:
        where = f"{self._path}:{line or self._parser.CurrentLineNumber}"
        raise TopologyError(code, problem, where=where, fix=fix)


def _parse_graphml(data: bytes, path: str) -> nx.Graph[str]:
    """Parse GraphML with networkx, keeping only the last of any parallel edges."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            drawn: nx.Graph[str] = next(nx.GraphMLReader()(string=data))
            drawn.graph.update(_read_defaults(fromstring(data)))
    except (
        nx.NetworkXError,
        ParseError,
        ValueError,
        TypeError,
        AttributeError,
        RecursionError,
        LookupError,
        StopIteration,
    ) as error:
        fix = "plain nodes and edges only; attribute values must fit their types"
        raise TopologyError(
            codes.INVALID_GRAPH_ATTRIBUTE,
            "the GraphML file contains a value or construct that is not understood",
            where=path,
            fix=fix,
        ) from error
    simple = nx.DiGraph(drawn) if drawn.is_directed() else nx.Graph(drawn)
    for source, target, own in drawn.edges(data=True):  # the conversion merges their attributes
        simple[source][target].clear()
        simple[source][target].update(own)
    return simple


def _read_defaults(root: Element) -> dict[str, dict[str, object]]:
    """Read the default node and edge attributes, including shared ones that networkx omits."""
    keys, values = nx.GraphMLReader().find_graphml_keys(root)  # type: ignore[no-untyped-call]
    given = [key.get("id") for key in root.findall("{*}key") if key.findtext("{*}default")]
    return {
        f"{kind}_default": {
            keys[key]["name"]: values[key]
            for key in given
            if keys[key]["for"] in (kind, "all", None)
        }
        for kind in ("node", "edge")
    }


def _map_twin_names(drawn: nx.Graph[str], scan: _GraphmlScan, path: str) -> dict[str, str]:
    """Map each GraphML node id to a validated twin name."""
    given = {key: data.get("name") for key, data in drawn.nodes(data=True)}
    names = {key: key for key in given}
    if all(name is not None for name in given.values()):
        names = {key: str(name) for key, name in given.items()}
    for key, line in scan.node_lines.items():
        check_names([names[key]], where=f"{path}:{line}")
    check_names([names[key] for key in scan.node_lines], where=path)
    return names


def _read_link_overrides(
    drawn: nx.Graph[str], names: Mapping[str, str], scan: _GraphmlScan, path: str
) -> dict[Pair, LinkOverride]:
    """Return the link overrides per directed edge."""
    known = {item.name for item in fields(LinkOverride)} & _RANGES.keys()
    links: dict[Pair, LinkOverride] = {}
    for source, target, own in drawn.edges(data=True):
        data = drawn.graph["edge_default"] | own  # networkx does not apply a <default>
        line = scan.find_edge_line(source, target)
        values = {
            key: _check_link_value(key, data[key], f"{path}:{line}")
            for key in sorted(known & data.keys())
        }
        if values:
            links[names[source], names[target]] = LinkOverride(**values)
            if not drawn.is_directed():
                links[names[target], names[source]] = LinkOverride(**values)
    return links


def _note_unused_attributes(drawn: nx.Graph[str]) -> Iterable[str]:
    """Yield a note for each attribute that has no effect, except those of drawing programs."""
    nodes = [own for _, own in drawn.nodes(data=True)]
    edges = [own for _, _, own in drawn.edges(data=True)]
    used = {"node": {"region"}, "edge": set(_RANGES)}
    if all("name" in node for node in nodes):
        used["node"].add("name")
    for kind, elements in (("node", nodes), ("edge", edges)):
        # A default that is declared for all elements is meant for the kind that uses it.
        defaults = drawn.graph[f"{kind}_default"].keys() - used["node"] - used["edge"]
        for name in sorted(defaults.union(*elements) - used[kind] - _DRAWING_ATTRIBUTES):
            hint = _HINTS.get((kind, name.lower())) or suggest_name(name, sorted(used[kind]))
            problem = f"{kind} attribute {name[:64]!a} is not used"
            yield f"{codes.INVALID_GRAPH_ATTRIBUTE} {problem}; {hint}"


def _check_link_value(key: str, value: object, where: str) -> float:
    low, high, meaning = _RANGES[key]
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TopologyError(
            codes.INVALID_GRAPH_ATTRIBUTE,
            f"the edge attribute {key} is a {type(value).__name__}, but a number is needed",
            where=where,
            fix='use attr.type="double"',
        )
    if not low <= value <= high:
        raise TopologyError(
            codes.INVALID_GRAPH_ATTRIBUTE,
            f"the edge attribute {key} = {value!s:.24} is out of range",
            where=where,
            fix=f"{key} is {meaning}",
        )
    return float(value)


def _strip_attributes(drawn: nx.Graph[str]) -> Graph:
    """Return a sorted copy of a graph that keeps only its nodes and edges.

    The copy is undirected if every edge exists in both directions.
    """
    edges = sorted(drawn.edges)
    directed = drawn.is_directed() and not all(drawn.has_edge(b, a) for a, b in edges)
    graph: Graph = nx.DiGraph() if directed else nx.Graph()
    graph.add_nodes_from(sorted(drawn.nodes))
    graph.add_edges_from(edges)
    return graph
