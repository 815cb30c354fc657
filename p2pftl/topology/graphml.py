"""Read a topology from a GraphML file."""

import difflib
import warnings
from collections import Counter
from pathlib import Path
from xml.etree.ElementTree import Element, ParseError, fromstring

import networkx as nx

from p2pftl.core import codes
from p2pftl.core.errors import TopologyError, suggest_name
from p2pftl.topology.conversion import convert_graph, read_labels
from p2pftl.topology.edge_list import Edge, add_edges
from p2pftl.topology.graph import Topology, check_names

MAX_FILE_BYTES = 10_000_000
"""Largest file that is read, bytes."""


def read_graphml(path: str, *, disconnected: bool = False, weighted: bool = False) -> Topology:
    """Return the topology in a GraphML file.

    Twins are named by the `id`s of the nodes, or by their `name` attributes if all have one. See
    `convert_graph` for the other attributes.

    Raises:
        TopologyError: E201-E204, E209, E211 if the file cannot be read, E212 for an invalid
            attribute
        ScenarioError: E124 or E125 for an invalid name
    """
    data = read_topology_file(path)
    try:
        root = fromstring(data)
    except ParseError, ValueError, LookupError:
        problem = "the GraphML file is not well-formed XML"
        fix = "save it as GraphML again"
        raise TopologyError(codes.INVALID_GRAPHML, problem, where=path, fix=fix) from None
    _check_nodes(root, path)
    drawn = _parse_graphml(data, root, path)
    graph: nx.Graph[str] = nx.DiGraph() if drawn.is_directed() else nx.Graph()
    graph.graph.update(drawn.graph)
    graph.add_nodes_from(drawn.nodes(data=True))
    edges = (Edge(a, b, own, path) for a, b, own in drawn.edges(data=True))
    notes = add_edges(graph, edges, weighted=weighted)
    names = read_labels(graph)
    check_names(names.values(), where=path)
    return convert_graph(
        "file",
        [graph],
        names,
        disconnected=disconnected,
        weighted=weighted,
        where=path,
        notes=notes,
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
    except OSError, ValueError:
        return []


def _check_nodes(root: Element, path: str) -> None:
    """Refuse the faults for which networkx would silently drop, merge or create twins."""
    graphs = len(root.findall(".//{*}graph"))
    nodes = Counter(node.get("id", "") for node in root.iterfind(".//{*}node"))
    if graphs != 1 or not nodes:
        problem = f"the GraphML file holds {graphs} graphs and {len(nodes)} nodes"
        fix = "save exactly one graph with at least one node"
        raise TopologyError(codes.INVALID_GRAPHML, problem, where=path, fix=fix)
    if "" in nodes or nodes.total() != len(root.findall("{*}graph/{*}node")):
        problem = "a node has no id, or is not directly inside the graph"
        raise TopologyError(codes.INVALID_GRAPHML, problem, where=path, fix="correct that node")
    name, count = nodes.most_common(1)[0]
    if count > 1:
        problem = f"node id {name[:64]!a} occurs {count} times"
        raise TopologyError(codes.INVALID_GRAPHML, problem, where=path, fix="keep one of them")
    for edge in root.iterfind(".//{*}edge"):
        for end in (edge.get("source", ""), edge.get("target", "")):
            if end not in nodes:
                problem = f"the graph has an edge to unknown twin {end[:64]!a}"
                fix = suggest_name(end[:64], list(nodes)[:50])
                raise TopologyError(codes.UNKNOWN_NODE, problem, where=path, fix=fix)


def _parse_graphml(data: bytes, root: Element, path: str) -> nx.Graph[str]:
    """Parse GraphML with networkx, given also the root element of its XML."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            drawn: nx.Graph[str] = next(nx.GraphMLReader()(string=data))
            drawn.graph.update(_read_defaults(root))
    except (
        nx.NetworkXError,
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
    return drawn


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
