"""Built-in network topologies.

A topology decides which twins exchange messages. A dense graph spreads information in fewer rounds,
and a sparse graph needs fewer messages per round. Each topology is a frozen dataclass whose fields
are its YAML keys. The same settings and seed always give the same graphs. Most static
topologies are aliases of a networkx generator, and `Generated` offers all the others.

A graph that changes each round can be both sparse and fast. With `one_peer_exponential`, take four
twins that hold 0, 4, 8 and 12. In round 0, each averages with the twin one place before it, which
gives 6, 2, 6 and 10. In round 1, each averages with the twin two places before it, and all hold the
exact mean, 6.

References:

- Ying et al., "Exponential Graph is Provably Efficient for Decentralized Deep Training", 2021,
  https://arxiv.org/abs/2110.13363
- Assran et al., "Stochastic Gradient Push for Distributed Deep Learning", 2019,
  https://arxiv.org/abs/1811.10792
- de Vos et al., "Epidemic Learning: Boosting Decentralized Learning with Randomized Communication",
  2023, https://arxiv.org/abs/2310.01972
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Annotated, Any

import networkx as nx
from annotated_types import Ge, Interval

from p2pftl.core import codes
from p2pftl.core.errors import TopologyError
from p2pftl.core.utils.rng import derive_seed
from p2pftl.topology.conversion import convert_graph, name_twins
from p2pftl.topology.generator_limits import limit_nodes_and_time
from p2pftl.topology.generators import MAX_DRAWS, draw_graph, draw_named_graph
from p2pftl.topology.graph import (
    NO_GRAPH,
    Graph,
    Pair,
    Topology,
    TopologyPolicy,
    build_graph,
    build_static_topology,
    check_graph_size,
    resolve_twin_names,
    warn_if_single_twin,
)
from p2pftl.topology.links import LinkOverride

Twins = Annotated[int, Ge(1)] | None
Names = tuple[str, ...]


@dataclass(frozen=True)
class _Sized(TopologyPolicy):
    """Base class of topologies whose only setting is the number or names of the twins.

    Attributes:
        twins: number of twins, named ct-01, ct-02, ...
        names: names of the twins, as an alternative to `twins`
    """

    twins: Twins = None
    names: Names = ()

    def build_without_partners(self, seed: int) -> Topology:
        return build_static_topology(NO_GRAPH, resolve_twin_names(self.twins, self.names), ())


@dataclass(frozen=True)
class Ring(_Sized):
    """A ring: each twin is linked to the previous and the next twin in the list of names."""

    def build(self, seed: int) -> Topology:
        order = resolve_twin_names(self.twins, self.names)
        return _build_alias("ring", order, "cycle_graph", n=len(order))


@dataclass(frozen=True)
class Complete(_Sized):
    """Every twin is a neighbour of every other."""

    def build(self, seed: int) -> Topology:
        order = resolve_twin_names(self.twins, self.names)
        check_graph_size(len(order), len(order) * (len(order) - 1) / 2)
        return _build_alias("complete", order, "complete_graph", n=len(order))


@dataclass(frozen=True)
class Star(_Sized):
    """A star: the first twin is the hub, and every other twin is linked only to the hub."""

    def build(self, seed: int) -> Topology:
        order = resolve_twin_names(self.twins, self.names)
        return _build_alias("star", order, "star_graph", n=len(order) - 1)


@dataclass(frozen=True)
class Line(_Sized):
    """A chain of twins, like a ring without the link between the last and the first."""

    def build(self, seed: int) -> Topology:
        order = resolve_twin_names(self.twins, self.names)
        return _build_alias("line", order, "path_graph", n=len(order))


@dataclass(frozen=True)
class Grid(TopologyPolicy):
    """Twins in rows and columns, each linked with up to four neighbours.

    Attributes:
        rows: number of rows
        columns: number of columns
        names: names of the twins row by row; by default ct-01, ct-02, ...
    """

    rows: Annotated[int, Ge(1)]
    columns: Annotated[int, Ge(1)]
    names: Names = ()

    def build(self, seed: int) -> Topology:
        order = resolve_twin_names(
            self.rows * self.columns, self.names, count_field="rows x columns"
        )
        grid = _build_alias("grid", order, "grid_2d_graph", m=self.rows, n=self.columns)
        return replace(grid, columns=self.columns)


@dataclass(frozen=True)
class Regular(TopologyPolicy):
    """A random connected graph in which every twin has the same number of neighbours.

    Attributes:
        k: number of neighbours of each twin
        twins: number of twins, named ct-01, ct-02, ...
        names: names of the twins, as an alternative to `twins`
    """

    k: int
    twins: Twins = None
    names: Names = ()

    def build(self, seed: int) -> Topology:
        order = resolve_twin_names(self.twins, self.names)
        _check_regular("regular", "k", self.k, len(order))
        check_graph_size(len(order), len(order) * self.k / 2)
        fix = "use k of at least 3" if self.k < 3 else "use another seed or a larger k"
        with limit_nodes_and_time("regular"):  # networkx hardly finds an almost complete one
            return _build_alias(
                "regular", order, "random_regular_graph", seed, fix, d=self.k, n=len(order)
            )


@dataclass(frozen=True)
class ErdosRenyi(TopologyPolicy):
    """Erdős-Rényi graph: each link exists with the same probability.

    It is drawn again until it is connected.

    Attributes:
        p: probability of each possible link
        twins: number of twins, named ct-01, ct-02, ...
        names: names of the twins, as an alternative to `twins`
    """

    p: float
    twins: Twins = None
    names: Names = ()

    def build(self, seed: int) -> Topology:
        order = resolve_twin_names(self.twins, self.names)
        n = len(order)
        if not 0 <= self.p <= 1:
            problem = f"erdos_renyi: the link probability p = {self.p:g} must lie in [0, 1]"
            raise TopologyError(codes.IMPOSSIBLE_GRAPH, problem)
        check_graph_size(n, self.p * n * (n - 1) / 2)
        fix = ""
        if n > 1:
            fix = f"raise p: above ln(n)/n = {math.log(n) / n:.2g} most draws are connected"
        return _build_alias("erdos_renyi", order, "fast_gnp_random_graph", seed, fix, n=n, p=self.p)


@dataclass(frozen=True)
class Exponential(_Sized):
    """Static exponential graph: neighbours are 1, 2, 4, ... places apart in the sorted names.

    Attributes:
        directed: with true, a twin sends only to those after it, which is the graph of Ying et al.
            2021. With false, every edge carries models both ways, which is up to twice as many
    """

    directed: bool = False

    def build(self, seed: int) -> Topology:
        order = tuple(sorted(resolve_twin_names(self.twins, self.names)))
        n = len(order)
        hops = [2**k for k in range(_ceil_log2(n))]
        if not self.directed:
            return _build_alias("exponential", order, "circulant_graph", n=n, offsets=hops)
        graph = build_graph(
            order, ((i, (i + hop) % n) for i in range(n) for hop in hops), directed=True
        )
        return convert_graph("exponential", [graph], dict(zip(order, order, strict=True)))


@dataclass(frozen=True)
class Clusters(TopologyPolicy):
    """Fully connected regions of hospitals, joined in a ring by slower links.

    Attributes:
        hospitals: number of hospitals in each region
        clusters: number of regions
        bridges: number of links between two neighbouring regions
        latency_factor: latency of a link between regions, relative to the scenario's link
        bandwidth_factor: bandwidth of a link between regions, relative to the scenario's link
        names: names of the twins region by region; by default ct-01, ct-02, ...
    """

    hospitals: Annotated[int, Ge(1)]
    clusters: Annotated[int, Ge(1)]
    bridges: Annotated[int, Ge(1)] = 1
    latency_factor: Annotated[float, Interval(ge=1, le=1e6)] = 4.0
    bandwidth_factor: Annotated[float, Interval(gt=0, le=1)] = 0.25
    names: Names = ()

    def build(self, seed: int) -> Topology:
        order = resolve_twin_names(
            self.hospitals * self.clusters, self.names, count_field="hospitals x clusters"
        )
        if not 1 <= self.bridges <= self.hospitals:
            fix = "bridges must be at least 1 and at most the number of hospitals in a region"
            raise TopologyError(
                codes.IMPOSSIBLE_GRAPH,
                f"clusters: cannot build {self.bridges} bridges (links between regions) for "
                f"{self.hospitals} hospitals per region",
                fix=fix,
            )
        size = self.hospitals
        check_graph_size(len(order), self.clusters * size * (size - 1) / 2)
        inside = [
            (first + a, first + b)
            for first in range(0, len(order), size)
            for a in range(size)
            for b in range(a + 1, size)
        ]
        between = list(self._bridges())
        slower = LinkOverride(
            latency_factor=self.latency_factor, bandwidth_factor=self.bandwidth_factor
        )
        links: dict[Pair, LinkOverride] = {}
        for a, b in between:
            links[order[a], order[b]] = links[order[b], order[a]] = slower
        groups = {name: f"region {position // size + 1}" for position, name in enumerate(order)}
        return build_static_topology(
            "clusters", order, inside + between, links=links, groups=groups
        )

    def _bridges(self) -> Iterable[tuple[int, int]]:
        """Yield the links between regions, as pairs of positions.

        They go from a region's first hospitals to the last ones of the next region, so that few
        hospitals have two of them.
        """
        # A ring of n regions has n neighbouring pairs, except for one or two regions.
        pairs = {1: 0, 2: 1}.get(self.clusters, self.clusters)
        for region in range(pairs):
            following = (region + 1) % self.clusters
            for bridge in range(self.bridges):
                yield (
                    region * self.hospitals + bridge,
                    following * self.hospitals + self.hospitals - 1 - bridge,
                )


@dataclass(frozen=True)
class Generated(TopologyPolicy):
    """The graph of a networkx generator. A random graph is drawn again until it is connected.

    Attributes:
        generator: name of the generator, such as watts_strogatz_graph
        args: its arguments by name: numbers, true, false, null or lists of these. The scenario's
            seed is used, unless `seed` is among them
        names: twin names for the sorted nodes; by default from ct-01 on
        disconnected: whether to allow twins that cannot reach each other
    """

    generator: str
    args: dict[str, Any] = field(default_factory=dict)
    names: Names = ()
    disconnected: bool = False

    def build(self, seed: int) -> Topology:
        draws = 1 if self.disconnected else MAX_DRAWS
        drawn = draw_named_graph(self.generator, self.args, seed, draws)
        # Copy no attributes, because a generator's are not settings of twins or links.
        graph: nx.Graph[int] = nx.DiGraph() if drawn.is_directed() else nx.Graph()
        graph.add_nodes_from(range(len(drawn)))
        graph.add_edges_from((a, b) for a, b in drawn.edges() if a != b)
        notes = []
        if dropped := drawn.number_of_edges() - graph.number_of_edges():
            notes.append(f"{codes.DUPLICATE_EDGE} self-loops and repeated edges dropped: {dropped}")
        names = name_twins(graph, self.names)
        return convert_graph(
            self.generator, [graph], names, disconnected=self.disconnected, notes=notes
        )


@dataclass(frozen=True)
class OnePeerExponential(_Sized):
    """A directed graph that changes each round: every twin sends to exactly one other.

    In round k, twin i sends to twin i + 2^(k mod tau) in the sorted names, where
    tau = ceil(log2 n). If n = 2^tau, then tau rounds of averaging with weight 1/2 give the exact
    mean (Ying et al. 2021, Assran et al. 2019).
    """

    def build(self, seed: int) -> Topology:
        names = tuple(sorted(resolve_twin_names(self.twins, self.names)))
        tau = max(1, _ceil_log2(len(names)))
        return Topology(
            "one_peer_exponential",
            names,
            partial(_build_one_peer_graph, names),
            names,
            directed=True,
            period=tau,
            notes=warn_if_single_twin(names),
        )


@dataclass(frozen=True)
class Epidemic(TopologyPolicy):
    """A new random graph in each round, in which every twin has `s` neighbours.

    This is the EL-Oracle variant of Epidemic Learning (de Vos et al. 2023).

    Attributes:
        s: number of neighbours of each twin in a round
        twins: number of twins, named ct-01, ct-02, ...
        names: names of the twins, as an alternative to `twins`
    """

    s: int
    twins: Twins = None
    names: Names = ()

    def build(self, seed: int) -> Topology:
        order = resolve_twin_names(self.twins, self.names)
        _check_regular("epidemic", "s", self.s, len(order))
        check_graph_size(len(order), len(order) * self.s / 2)
        with limit_nodes_and_time("epidemic"):  # as for `regular`; the other rounds are like it
            _draw_epidemic_graph(order, self.s, seed, 0)
        return Topology(
            "epidemic",
            tuple(sorted(order)),
            partial(_draw_epidemic_graph, order, self.s, seed),
            order,
            period=0,
            notes=warn_if_single_twin(order),
        )


def _build_one_peer_graph(names: Sequence[str], round: int) -> Graph:
    n = len(names)
    hop = 2 ** (round % max(1, _ceil_log2(n)))
    return build_graph(names, ((i, (i + hop) % n) for i in range(n) if n > 1), directed=True)


def _draw_epidemic_graph(order: Sequence[str], s: int, seed: int, round: int) -> Graph:
    graph = nx.random_regular_graph(
        s, len(order), seed=derive_seed(seed, "topology", "epidemic", round)
    )
    return build_graph(order, graph.edges)


def _build_alias(
    kind: str, order: Sequence[str], generator: str, seed: int = 0, fix: str = "", **arguments: Any
) -> Topology:
    """Build a topology from a generator whose arguments have been checked.

    Raises:
        TopologyError: E204 if no drawn graph is connected
    """
    graph = draw_graph(generator, arguments, partial(derive_seed, seed, "topology", kind))
    if not nx.is_connected(graph):
        problem = f"{kind}: no random graph with {len(order)} twins was connected"
        raise TopologyError(codes.DISCONNECTED_GRAPH, problem, fix=fix)
    # The ring of one node is a self-loop.
    return build_static_topology(kind, order, ((a, b) for a, b in graph.edges if a != b))


def _check_regular(kind: str, field: str, degree: int, twins: int) -> None:
    lone = twins == 1 and degree == 0
    if not lone and (not 1 <= degree < twins or degree * twins % 2):
        fix = f"{field} must be at least 1, less than the number of twins, and {field} x twins even"
        raise TopologyError(
            codes.IMPOSSIBLE_GRAPH,
            f"{kind}: cannot build a regular graph with {field} = {degree} for {twins} twins",
            fix=fix,
        )


def _ceil_log2(n: int) -> int:
    """Return ceil(log2 n), without rounding errors."""
    return (n - 1).bit_length()
