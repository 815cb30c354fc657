"""Read a topology or a table of outages from a file.

The file's hash becomes a key of the scenario. A saved run therefore cannot be resumed or repeated
with a file that has changed, and a comparison does not reuse its runs.
"""

import hashlib
import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Literal

import networkx as nx

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, TopologyError
from p2pftl.core.utils.text_files import decode_text
from p2pftl.data.cells import parse_value
from p2pftl.data.tables import TABLE_SUFFIXES, read_table
from p2pftl.topology.conversion import convert_graph, name_twins
from p2pftl.topology.edge_list import Edge, add_edges
from p2pftl.topology.graph import CLOUD, Topology, TopologyPolicy
from p2pftl.topology.graphml import read_graphml, read_topology_file
from p2pftl.topology.incidents import Effect, Incident, Outage, Span

EDGE_LIST_SUFFIXES = (".edgelist", ".edges", ".txt")


@dataclass(frozen=True)
class TopologyFile(TopologyPolicy):
    """A graph in a GraphML file, a table of edges, or an edge list of networkx.

    Attributes:
        path: the file, relative to the scenario's folder. A .csv or .tsv table has the columns
            source and target. An .edgelist, .edges or .txt file is as `networkx.write_edgelist`
            writes it. Any other file is GraphML. Edges may have latency, bandwidth, jitter, loss
            and duplication
        disconnected: whether to allow a disconnected graph, whose components never exchange
            messages
        directed: whether an edge of a table or edge list means only that its source sends
        sha256: the expected hash of the file, which a run fills in
        weighted: whether the `weight` of an edge is the weight that its target gives to the model
            of its source, in place of `mixing`
    """

    path: str
    disconnected: bool = False
    directed: bool = False
    sha256: str | None = None
    weighted: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "sha256", _pin_file(self.path, self.sha256))

    def build(self, seed: int) -> Topology:
        suffix = Path(self.path).suffix.lower()
        if suffix in TABLE_SUFFIXES:
            return self._convert(list(_read_edge_table(self.path)))
        if suffix in EDGE_LIST_SUFFIXES:
            return self._convert(list(_read_edge_list(self.path)))
        if self.directed:
            problem = "a GraphML file says itself whether it is directed"
            raise TopologyError(codes.INVALID_GRAPHML, problem, fix="remove topology.directed")
        return read_graphml(self.path, disconnected=self.disconnected, weighted=self.weighted)

    def _convert(self, edges: list[Edge]) -> Topology:
        if all(f"{edge.source}{edge.target}".isdecimal() for edge in edges):
            edges = [one._replace(source=int(one.source), target=int(one.target)) for one in edges]
        graph: nx.Graph[Any] = nx.DiGraph() if self.directed else nx.Graph()
        notes = add_edges(graph, edges, weighted=self.weighted)
        names = name_twins(graph)
        return convert_graph(
            "file",
            [graph],
            names,
            disconnected=self.disconnected,
            weighted=self.weighted,
            where=self.path,
            notes=notes,
        )


def _read_edge_table(path: str) -> Iterator[Edge]:
    table = read_table(path)
    table.require_columns(("source", "target"), "source,target,latency")
    columns = {*table.columns} - {"source", "target", ""}
    for line, cells in table.lines:
        where = f"{path}:{line}"
        if not (cells["source"] and cells["target"]):
            problem = "the edge lacks its source or its target"
            raise TopologyError(codes.UNKNOWN_NODE, problem, where=where, fix="fill in both")
        attributes = {key: parse_value(cells[key]) for key in columns if cells[key]}
        yield Edge(cells["source"], cells["target"], attributes, where)


def _read_edge_list(path: str) -> Iterator[Edge]:
    """Parse each line separately, because networkx skips short lines and names no line."""
    content, guessed_line = decode_text(read_topology_file(path))
    if guessed_line:
        where = f"{path}:{guessed_line}"
        fix = "save the file as plain UTF-8 text"
        raise TopologyError(codes.INVALID_GRAPHML, "the line is not UTF-8", where=where, fix=fix)
    for number, line in enumerate(content.splitlines(), 1):
        where = f"{path}:{number}"
        try:
            if not (text := line.partition("#")[0].strip()):
                continue
            ((source, target, attributes),) = nx.parse_edgelist([text]).edges(data=True)
        except TypeError, ValueError:
            problem = "the line is not an edge"
            fix = "write `a b` or `a b {'latency': 0.2}`"
            raise TopologyError(codes.INVALID_GRAPHML, problem, where=where, fix=fix) from None
        yield Edge(source, target, attributes, where)


@dataclass(frozen=True)
class OutageTable(Incident):
    """Outages from a CSV table, such as an availability trace.

    Attributes:
        path: table with the columns twin, at and until, which are the keys of `outage`. With an
            empty until, the outage never ends. Rows for `cloud` apply only if the method has one
        unit: whether the table's times are virtual "seconds" or "rounds"
        sha256: the expected hash of the file, which a run fills in
    """

    kind: ClassVar[str] = "outages"
    path: str
    unit: Literal["seconds", "rounds"] = "seconds"
    sha256: str | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "sha256", _pin_file(self.path, self.sha256))

    def describe(self) -> str:
        return f"Twins are off as listed in {Path(self.path).name}."

    def time_span(self) -> Span:
        return 0.0, math.inf

    def participants(self) -> tuple[str, ...]:
        return ()

    def effects(self) -> tuple[Effect, ...]:
        return ()

    def list_parts(self, where: str, *, cloud: bool) -> dict[str, Incident]:
        """Read the outage in each row.

        Raises:
            DataError: the file is not a table with the three columns
            ScenarioError: E121 for an invalid time
        """
        table = read_table(self.path)
        table.require_columns(("twin", "at", "until"), "twin,at,until")
        outages: dict[str, Incident] = {}
        for line, cells in table.lines:
            where = f"{self.path}:{line}"
            try:
                at = _parse_time(cells["at"], "at")
                until = _parse_time(cells["until"], "until") if cells["until"] else None
                outage = Outage(cells["twin"], at, until, unit=self.unit)
            except ScenarioError as error:
                raise ScenarioError(error.code, error.problem, where=where, fix=error.fix) from None
            if cloud or outage.twin != CLOUD:
                outages[where] = outage
        return outages


def _parse_time(cell: str, column: str) -> float:
    value = parse_value(cell)
    if isinstance(value, str) or value < 0:
        problem = f"{column} is {cell!a:.24}, but a number of at least 0 is needed"
        fix = "give the time since the start of the run"
        raise ScenarioError(codes.INVALID_INCIDENT_TIME, problem, fix=fix)
    return value


def _pin_file(path: str, expected: str | None) -> str | None:
    """Return the hash of a file, or raise E128 if another one is expected."""
    found = expected
    with suppress(OSError):  # the file's reader explains why it cannot be read
        if Path(path).is_file():
            with Path(path).open("rb") as file:
                found = hashlib.file_digest(file, "sha256").hexdigest()
    if expected not in (None, found):
        problem = f"{path} has changed: its hash is not the scenario's sha256"
        fix = "restore the file, or remove sha256 and start a new run"
        raise ScenarioError(codes.CONFLICTING_SETTINGS, problem, fix=fix)
    return found
