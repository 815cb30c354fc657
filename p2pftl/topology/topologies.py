"""Built-in network topologies.

A topology decides which twins exchange messages. A dense graph spreads information in fewer rounds,
and a sparse graph needs fewer messages per round. Each topology is a frozen dataclass whose fields
are its YAML keys. The same settings and seed always give the same graphs.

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

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import networkx as nx
from annotated_types import Ge, Interval

from p2pftl.core import codes
from p2pftl.core.errors import TopologyError
from p2pftl.core.utils.rng import derive_seed
from p2pftl.topology import graphml
from p2pftl.topology.graph import (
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

MAX_DRAWS = 100
"""Number of draws of a random graph before it is rejected as disconnected."""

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


@dataclass(frozen=True)
class Ring(_Sized):
    """A ring: each twin is linked to the previous and the next twin in the list of names."""

    def build(self, seed: int) -> Topology:
        order = resolve_twin_names(self.twins, self.names)
        edges = nx.cycle_graph(len(order)).edges if len(order) > 1 else ()
        return build_static_topology("ring", order, edges)


@dataclass(frozen=True)
class Complete(_Sized):
    """Every twin is a neighbour of every other."""

    def build(self, seed: int) -> Topology:
        order = resolve_twin_names(self.twins, self.names)
        check_graph_size(len(order), len(order) * (len(order) - 1) / 2)
        return build_static_topology("complete", order, nx.complete_graph(len(order)).edges)


@dataclass(frozen=True)
class Star(_Sized):
    """A star: the first twin is the hub, and every other twin is linked only to the hub."""

    def build(self, seed: int) -> Topology:
        order = resolve_twin_names(self.twins, self.names)
        return build_static_topology("star", order, nx.star_graph(len(order) - 1).edges)


@dataclass(frozen=True)
class Line(_Sized):
    """A chain of twins, like a ring without the link between the last and the first."""

    def build(self, seed: int) -> Topology:
        order = resolve_twin_names(self.twins, self.names)
        return build_static_topology("line", order, nx.path_graph(len(order)).edges)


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
        return build_static_topology(
            "grid",
            order,
            _list_lattice_edges(self.rows, self.columns),
            columns=self.columns,
        )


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
        return _draw_connected(
            "regular",
            order,
            lambda draw: nx.random_regular_graph(self.k, len(order), seed=draw),
            seed,
            fix,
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
            fix = f"raise p: above ln(n)/n = {math.log(n) / n:.2f} most draws are connected"
        return _draw_connected(
            "erdos_renyi",
            order,
            lambda draw: nx.fast_gnp_random_graph(n, self.p, seed=draw),
            seed,
            fix,
        )


@dataclass(frozen=True)
class Exponential(_Sized):
    """Static exponential graph: neighbours are 1, 2, 4, ... places apart in the sorted names."""

    def build(self, seed: int) -> Topology:
        order = tuple(sorted(resolve_twin_names(self.twins, self.names)))
        hops = [2**k for k in range(_ceil_log2(len(order)))]
        return build_static_topology(
            "exponential", order, nx.circulant_graph(len(order), hops).edges
        )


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
class GraphmlFile(TopologyPolicy):
    """A network drawn in an editor and saved as GraphML.

    Node ids are the names of the twins. Edges may have latency, bandwidth, jitter, loss and
    duplication.

    Attributes:
        path: GraphML file, relative to the scenario's folder
        disconnected: whether to allow a disconnected graph, whose components never exchange
            messages
    """

    path: str
    disconnected: bool = False

    def build(self, seed: int) -> Topology:
        return graphml.read_graphml(self.path, disconnected=self.disconnected)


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


def _draw_connected(
    kind: str, order: Sequence[str], draw: Callable[[int], nx.Graph[int]], seed: int, fix: str
) -> Topology:
    """Draw random graphs until one is connected.

    Raises:
        TopologyError: E204 if none of MAX_DRAWS graphs is connected
    """
    for attempt in range(MAX_DRAWS):
        graph = draw(derive_seed(seed, "topology", kind, attempt))
        if nx.is_connected(graph):
            return build_static_topology(kind, order, graph.edges)
    raise TopologyError(
        codes.DISCONNECTED_GRAPH,
        f"{kind}: none of {MAX_DRAWS} random graphs with {len(order)} twins was connected",
        fix=fix,
    )


def _list_lattice_edges(rows: int, columns: int) -> Iterable[tuple[int, int]]:
    for (a, b), (c, d) in nx.grid_2d_graph(rows, columns).edges:
        yield a * columns + b, c * columns + d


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
