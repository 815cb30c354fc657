"""Read a topology from a GraphML file, reporting errors with line numbers where possible."""

from __future__ import annotations

import difflib
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import NoReturn
from xml.etree.ElementTree import Element, ParseError, fromstring
from xml.parsers import expat

import networkx as nx

from p2pftl.core import codes
from p2pftl.core.errors import TopologyError, suggest_name
from p2pftl.topology.conversion import convert_graph, read_labels
from p2pftl.topology.graph import (
    Pair,
    Topology,
    check_names,
)

MAX_FILE_BYTES = 10_000_000
"""Largest file that is read, bytes."""

_TYPES = ("boolean", "int", "long", "float", "double", "string")


def read_graphml(path: str, *, disconnected: bool = False) -> Topology:
    """Return the topology in a GraphML file.

    Twins are named by the `id`s of the nodes, or by their `name` attributes if all have one. See
    `convert_graph` for the other attributes.

    Raises:
        TopologyError: E201-E204, E209, E211 if the file cannot be read, E212 for an invalid
            attribute
        ScenarioError: E124 or E125 for an invalid name
    """
    data = read_topology_file(path)
    scan = _GraphmlScan(data, path)
    drawn = _parse_graphml(data, path)
    return convert_graph(
        "file",
        drawn,
        _map_twin_names(drawn, scan, path),
        disconnected=disconnected,
        where=path,
        locate_edge=lambda source, target: f"{path}:{scan.find_edge_line(source, target)}",
        notes=scan.notes,
    )


def read_topology_file(path: str) -> bytes:
    """Return the content of the file, if it is a regular file of at most MAX_FILE_BYTES."""
    file_path = Path(path)
    try:
        if file_path.is_dir():
            raise TopologyError(
                codes.INVALID_GRAPHML,
                "the topology path is a folder, but a file is needed",
                where=path,
            )
        if file_path.exists() and not file_path.is_file():
            raise TopologyError(
                codes.INVALID_GRAPHML, "the topology path is not a regular file", where=path
            )
        with file_path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except (OSError, ValueError) as error:
        fix = "give the path of a GraphML file or an edge list"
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
            f"the topology file is larger than {MAX_FILE_BYTES // 1_000_000} MB",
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
    labels = read_labels(drawn)
    names = {key: labels[key] for key in scan.node_lines}
    for key, line in scan.node_lines.items():
        check_names([names[key]], where=f"{path}:{line}")
    check_names(names.values(), where=path)
    return names
