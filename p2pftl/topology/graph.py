"""The communication graph between twins in each round, and validation of twin names."""

import re
from abc import ABC, abstractmethod
from array import array
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate
from types import MappingProxyType
from typing import Any, Protocol

import networkx as nx

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, TopologyError
from p2pftl.core.plugins.requirements import Component
from p2pftl.topology.edge_weights import BY_DIRECTION, get_weight, read_weights
from p2pftl.topology.links import LinkOverride

type Graph = nx.Graph[str]
Pair = tuple[str, str]

CLOUD = "cloud"
NO_GRAPH = ""
"""The kind of a topology that only names the twins, because the method uses no edge."""
MAX_TWINS = 10_000
MAX_EDGES = 1_000_000
CACHED_ROUNDS = 16
MAX_CACHED_PEERS = 1 << 22
"""Limit for the cached neighbours of graphs that never repeat (4 bytes each).

It is enough for 1,300 rounds of 1,000 twins with two neighbours.
"""

EDGE_ATTRIBUTES = "attributes by direction"
"""Graph attribute with the attributes of each (sender, receiver) in a converted graph."""

_NO_OVERRIDE = LinkOverride()
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


@dataclass(frozen=True)
class GraphSequence:
    """Graphs that take turns, one for each round."""

    graphs: tuple[Graph, ...]

    def __call__(self, round: int) -> Graph:
        return self.graphs[round % len(self.graphs)]


@dataclass(frozen=True)
class ReducedGraph:
    """A per-round weighted graph without one twin, whose weight stays with those that gave it."""

    graph_of_round: Callable[[int], Graph]
    removed: str

    def __call__(self, round: int) -> Graph:
        graph = self.graph_of_round(round)
        reduced = graph.subgraph({*graph} - {self.removed}).copy()
        reduced.graph[BY_DIRECTION] = read_weights(graph)
        return _freeze_graph(reduced)


@dataclass(frozen=True)
class BridgedGraph:
    """A per-round graph with one twin removed and its neighbours linked to each other."""

    graph_of_round: Callable[[int], Graph]
    removed: str

    def __call__(self, round: int) -> Graph:
        graph = self.graph_of_round(round)
        index = {name: k for k, name in enumerate(sorted({*graph} - {self.removed}))}
        senders = [name for name in index if graph.has_edge(name, self.removed)]
        edges = [*graph.edges, *((a, b) for a in senders for b in graph.adj[self.removed])]
        kept = [(index[a], index[b]) for a, b in edges if a != b and self.removed not in (a, b)]
        return build_graph(list(index), kept, directed=graph.is_directed())


@dataclass(frozen=True)
class Topology:
    """The communication graph between the twins of a run, which may change each round.

    Attributes:
        kind: name of the topology policy, or `NO_GRAPH`
        names: names of all twins, sorted
        graph_of_round: function that returns the graph of a round, with every twin as a node
        order: names in the order in which the policy arranged them
        directed: whether an edge a -> b means only that a sends to b
        period: number of rounds after which the graph repeats. It is 1 for a static graph and 0 for
            a graph that never repeats.
        links: per-link overrides of the scenario's link settings, by (source, destination)
        groups: twin -> region, if there are regions
        columns: twins per row of a grid, else 0
        notes: warnings to show ("E206 ...")
        weighted: whether the attribute `weight` of an edge a -> b is the weight that b gives to the
            model of a, in place of the scenario's `mixing`
    """

    kind: str
    names: tuple[str, ...]
    graph_of_round: Callable[[int], Graph]
    order: tuple[str, ...]
    directed: bool = False
    period: int = 1
    links: Mapping[Pair, LinkOverride] = field(default_factory=dict)
    groups: Mapping[str, str] = field(default_factory=dict)
    columns: int = 0
    notes: tuple[str, ...] = ()
    weighted: bool = False
    _graphs: OrderedDict[int, Graph] = field(
        default_factory=OrderedDict, init=False, repr=False, compare=False
    )
    _adjacencies: OrderedDict[int, _Adjacency] = field(
        default_factory=OrderedDict, init=False, repr=False, compare=False
    )
    _masses: dict[int, dict[str, float]] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    @property
    def static(self) -> bool:
        """Whether every round has the same graph."""
        return self.period == 1

    def graph(self, round: int = 0) -> Graph:
        """Return a round's communication graph as a read-only networkx Graph or DiGraph."""
        key = round % self.period if self.period else round
        graph = self._graphs.get(key)
        if graph is None:
            graph = self.graph_of_round(key)
            if self.weighted:
                read_weights(graph, "topology")
            self._graphs[key] = graph
            while len(self._graphs) > CACHED_ROUNDS:
                self._graphs.popitem(last=False)
        return graph

    def without(self, twin: str) -> Topology:
        """Return the topology without `twin`. Unless it is weighted, the neighbours are linked."""
        remove = ReducedGraph if self.weighted else BridgedGraph
        return replace(
            self,
            names=tuple(name for name in self.names if name != twin),
            graph_of_round=remove(self.graph_of_round, twin),
            order=tuple(name for name in self.order if name != twin),
            links={pair: link for pair, link in self.links.items() if twin not in pair},
            groups={name: group for name, group in self.groups.items() if name != twin},
        )

    def get_weight(self, sender: str, receiver: str, round: int) -> float:
        """Return the weight of an edge of a weighted topology, or 0 if the round lacks the edge."""
        return float(get_weight(self.graph(round), sender, receiver) or 0.0)

    def get_edge(self, sender: str, receiver: str, round: int) -> dict[str, Any]:
        """Return the attributes that are stated for an edge, with the settings of its link."""
        graph = self.graph(round)
        link = vars(self.links.get((sender, receiver), _NO_OVERRIDE))
        own = {key: value for key, value in link.items() if value != vars(_NO_OVERRIDE)[key]}
        own |= graph.graph.get(EDGE_ATTRIBUTES, {}).get((sender, receiver), {})
        return own | graph.get_edge_data(sender, receiver, default={})

    def neighbours(self, name: str, round: int = 0) -> tuple[str, ...]:
        """Return the twins that `name` can send to in `round`, sorted."""
        return self._adjacency(round).out_neighbours[name]

    def predict_mass(self, name: str, round: int) -> float:
        """Return a twin's push-sum mass at the start of `round`, if every edge always works."""
        masses = self._masses
        masses.setdefault(0, dict.fromkeys(self.names, 1.0))
        for earlier in range(len(masses) - 1, round):
            mixed = dict.fromkeys(self.names, 0.0)
            for sender, mass in masses[earlier].items():
                holders = (sender, *self.neighbours(sender, earlier))
                for holder in holders:
                    mixed[holder] += mass / len(holders)
            masses[earlier + 1] = mixed
        return masses[round][name]

    def in_neighbours(self, name: str, round: int = 0) -> tuple[str, ...]:
        """Return the twins that can send to `name` in `round`, sorted."""
        return self._adjacency(round).in_neighbours[name]

    def has_link(self, sender: str, receiver: str, round: int) -> bool:
        """Return whether the network carries a message that `sender` sends in its `round`.

        A one-way edge does so only in its direction and round. A two-way edge of a changing graph
        stays usable, because the reply to a request may fall into another round. The cloud is not
        part of the graph, and has a two-way link to every twin.
        """
        if CLOUD in (sender, receiver):
            return True
        if self.directed:
            return receiver in self.neighbours(sender, round)
        return not self.period or self.union_graph().has_edge(sender, receiver)

    def possible_neighbours(self, name: str) -> tuple[str, ...]:
        """Return the twins that share an edge with `name` in any round, sorted.

        For a graph that never repeats, `union_graph` is not built.
        """
        if self.period:
            return tuple(sorted(self.union_graph().adj[name]))
        return tuple(other for other in self.names if other != name)

    def union_graph(self) -> Graph:
        """Return an undirected graph of all links that can exist in any round.

        If the topology never repeats, this is the complete graph.
        """
        return self._union_graph

    @cached_property
    def _union_graph(self) -> Graph:
        if not self.period:
            return _freeze_graph(nx.complete_graph(self.names))
        if self.static and not self.directed:
            return self.graph()
        joined: Graph = nx.Graph()
        joined.add_nodes_from(self.names)
        for round in range(self.period):
            joined.add_edges_from(self.graph(round).edges)
        return _freeze_graph(joined)

    def _adjacency(self, round: int) -> _Adjacency:
        """Return the neighbours of all twins in `round`.

        Twins of different speeds can be many rounds apart. For a graph that never repeats, the
        cache therefore holds more rounds of neighbours than of graphs.
        """
        key = round % self.period if self.period else round
        adjacency = self._adjacencies.get(key)
        if adjacency is None:
            indices = {} if self.period else self._twin_indices
            adjacency = self._adjacencies[key] = _build_adjacency(self.graph(key), indices)
            limit = CACHED_ROUNDS
            if not self.period:
                limit = max(CACHED_ROUNDS, MAX_CACHED_PEERS // adjacency.entry_count)
            while len(self._adjacencies) > limit:
                self._adjacencies.popitem(last=False)
        elif not self.period:
            self._adjacencies.move_to_end(key)
        return adjacency

    @cached_property
    def _twin_indices(self) -> dict[str, int]:
        return {name: index for index, name in enumerate(self.names)}

    def __getstate__(self) -> dict[str, object]:
        """Exclude the caches from pickling, because the topology is sent to every actor."""
        state = {
            key: value
            for key, value in self.__dict__.items()
            if key not in ("_union_graph", "_twin_indices")
        }
        return state | {"_graphs": OrderedDict(), "_adjacencies": OrderedDict()}


class TopologyPolicy(Component, ABC):
    """Base class of topologies, which build the communication graph.

    Entry-point group: `p2pftl.topology`.

    Examples:
        >>> from dataclasses import dataclass
        >>> from p2pftl.policies import TopologyPolicy, build_static_topology, resolve_twin_names
        >>> @dataclass(frozen=True)
        ... class Chain(TopologyPolicy):
        ...     twins: int = 3
        ...     def build(self, seed):
        ...         names = resolve_twin_names(self.twins, ())
        ...         edges = [(k, k + 1) for k in range(self.twins - 1)]
        ...         return build_static_topology("chain", names, edges)
        >>> Chain().build(seed=0).neighbours("ct-02")
        ('ct-01', 'ct-03')
    """

    @abstractmethod
    def build(self, seed: int) -> Topology:
        """Build the topology. The same `seed` must give the same result.

        Raises:
            TopologyError: if no graph can be built with these settings
        """
        ...

    def build_without_partners(self, seed: int) -> Topology:
        """Build the topology for a method that sends nothing between twins.

        By default this is the whole topology, because its links can set the twins' uplinks.
        """
        return self.build(seed)


class _PeersByName(Protocol):
    def __getitem__(self, name: str, /) -> tuple[str, ...]: ...


@dataclass(frozen=True)
class _Adjacency:
    """Neighbours of all twins in one round.

    Attributes:
        entry_count: size in memory, in array elements
    """

    out_neighbours: _PeersByName
    in_neighbours: _PeersByName
    entry_count: int


class _PackedPeers:
    """Neighbour lists stored as integer arrays, in a tenth of the memory of name tuples."""

    def __init__(self, peers: Mapping[str, tuple[str, ...]], index: Mapping[str, int]) -> None:
        self._names = tuple(index)
        self._index = index
        self._ends = array("i", accumulate((len(peers[name]) for name in index), initial=0))
        self._peers = array("i", (index[peer] for name in index for peer in peers[name]))

    def __getitem__(self, name: str) -> tuple[str, ...]:
        index = self._index[name]
        peers = self._peers[self._ends[index] : self._ends[index + 1]]
        return tuple([self._names[peer] for peer in peers])


def _build_adjacency(graph: Graph, index: Mapping[str, int]) -> _Adjacency:
    """Return the neighbours of all twins.

    Args:
        index: name -> position in the sorted names, to store the neighbours as numbers; {} to store
            names
    """
    outward = {name: tuple(sorted(peers)) for name, peers in graph.adjacency()}
    inward = outward
    if isinstance(graph, nx.DiGraph):
        inward = {name: tuple(sorted(peers)) for name, peers in graph.pred.items()}
    entry_count = graph.number_of_nodes() + 2 * graph.number_of_edges()
    if not index:
        return _Adjacency(outward, inward, entry_count)
    packed = _PackedPeers(outward, index)
    packed_inward = packed if inward is outward else _PackedPeers(inward, index)
    return _Adjacency(packed, packed_inward, entry_count)


def _freeze_graph(graph: Graph) -> Graph:
    frozen: Graph = nx.freeze(graph)
    return frozen


def build_graph(
    names: Sequence[str], edges: Iterable[tuple[int, int]], *, directed: bool = False
) -> Graph:
    """Build a read-only networkx graph of the twins, with sorted nodes and edges.

    Args:
        edges: pairs of positions in `names`
        directed: whether a pair (a, b) means only that a sends to b
    """
    graph: Graph = nx.DiGraph() if directed else nx.Graph()
    graph.add_nodes_from(sorted(names))
    pairs = ((names[a], names[b]) for a, b in edges)
    graph.add_edges_from(sorted(pairs if directed else ((min(pair), max(pair)) for pair in pairs)))
    return _freeze_graph(graph)


def build_static_topology(
    kind: str,
    order: Sequence[str],
    edges: Iterable[tuple[int, int]],
    *,
    links: Mapping[Pair, LinkOverride] = MappingProxyType({}),
    groups: Mapping[str, str] = MappingProxyType({}),
    columns: int = 0,
) -> Topology:
    """Return a static undirected topology.

    Args:
        edges: pairs of positions in `order`
        links: see `Topology`
        groups: see `Topology`
        columns: see `Topology`
    """
    return Topology(
        kind=kind,
        names=tuple(sorted(order)),
        graph_of_round=GraphSequence((build_graph(order, edges),)),
        order=tuple(order),
        links=dict(links),
        groups=dict(groups),
        columns=columns,
        notes=warn_if_single_twin(order),
    )


def warn_if_single_twin(names: Sequence[str]) -> tuple[str, ...]:
    """Return a warning if there is only one twin."""
    if len(names) != 1:
        return ()
    return (f"{codes.SINGLE_TWIN} one twin only: it trains locally, nothing is exchanged",)


def resolve_twin_names(
    twins: int | None, names: Sequence[str], *, count_field: str = "twins"
) -> tuple[str, ...]:
    """Validate and return the given twin names, or generate ct-01, ct-02, ... from a count.

    Args:
        twins: number of twins, or None
        names: names of the twins, or ()
        count_field: name of the key that gives the number, for error messages

    Raises:
        ScenarioError: E124, E125 or E128 if the names are invalid, or do not fit the number
        TopologyError: E205 or E209 if there are too few or too many twins
    """
    if twins is None and not names:
        raise ScenarioError(
            codes.CONFLICTING_SETTINGS,
            f"the topology needs the number of twins ({count_field}) or their names",
            fix=f"add {count_field}: 8, or names: [...]",
        )
    count = len(names) if twins is None else twins
    if names and count != len(names):
        raise ScenarioError(
            codes.CONFLICTING_SETTINGS,
            f"{count_field} gives {count} twins but there are {len(names)} names",
            fix="give one of the two",
        )
    if count < 1:
        raise TopologyError(
            codes.IMPOSSIBLE_GRAPH, f"{count_field} is {count}, but at least 1 is needed"
        )
    check_graph_size(count, 0)
    if not names:
        width = max(2, len(str(count)))
        return tuple(f"ct-{number:0{width}d}" for number in range(1, count + 1))
    check_names(names)
    return tuple(names)


def check_graph_size(twins: int, edges: float) -> None:
    """Raise TopologyError E209 if a graph would be too large; called before it is built."""
    if twins > MAX_TWINS:
        raise TopologyError(
            codes.GRAPH_TOO_LARGE, f"{twins} twins, at most {MAX_TWINS} are allowed"
        )
    if edges > MAX_EDGES:
        raise TopologyError(
            codes.GRAPH_TOO_LARGE,
            f"about {edges:.0f} edges, at most {MAX_EDGES} are allowed",
            fix="use a sparser graph",
        )


def check_names(names: Iterable[str], *, where: str = "") -> None:
    """Check that twin names are valid and unique, ignoring case.

    Raises:
        ScenarioError: E124 for a duplicate, E125 for a name that is not allowed
    """
    seen: dict[str, str] = {}
    for name in names:
        if not _NAME.fullmatch(name):
            fix = "use letters, digits, '.', '_' and '-', up to 64, the first a letter or digit"
            raise ScenarioError(
                codes.INVALID_NAME, f"twin name {name[:80]!a} is not allowed", where=where, fix=fix
            )
        folded = name.casefold()
        if folded == CLOUD:
            raise ScenarioError(
                codes.INVALID_NAME,
                f"twin name {name} is reserved for the coordinator",
                where=where,
                fix="choose another name",
            )
        if folded in seen:
            if seen[folded] == name:
                raise ScenarioError(
                    codes.DUPLICATE_NAME,
                    f"twin name {name} occurs twice",
                    where=where,
                    fix="names must be unique",
                )
            raise ScenarioError(
                codes.INVALID_NAME,
                f"twin names {seen[folded]} and {name} differ in case only",
                where=where,
                fix="choose another name",
            )
        seen[folded] = name


def check_connected(graph: Graph, *, where: str = "", fix: str = "") -> None:
    """Check that every twin can reach every other, following edge directions if any.

    Raises:
        TopologyError: E204, with a list of the connected components
    """
    directed = isinstance(graph, nx.DiGraph)
    components = (
        nx.strongly_connected_components(graph)
        if isinstance(graph, nx.DiGraph)
        else nx.connected_components(graph)
    )
    parts = sorted((sorted(part) for part in components), key=lambda part: (-len(part), part))
    if len(parts) > 1:
        shown = " | ".join(
            ", ".join(part[:4]) + (f" and {len(part) - 4} more" if len(part) > 4 else "")
            for part in parts[:4]
        )
        rest = f" | and {len(parts) - 4} more" if len(parts) > 4 else ""
        how = "not strongly connected" if directed else "disconnected"
        raise TopologyError(
            codes.DISCONNECTED_GRAPH,
            f"the graph is {how}: the twins form {len(parts)} groups that cannot all reach each "
            f"other: {shown}{rest}",
            where=where,
            fix=fix,
        )
