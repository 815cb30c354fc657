"""Mixing matrices: the weights of a whole graph, and how fast gossip over it converges.

This module imports scipy, which a twin does not need.
"""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import networkx as nx
import numpy as np
import numpy.typing as npt
from scipy import sparse as sp
from scipy.sparse import csgraph
from scipy.sparse import linalg as sla

from p2pftl.core import codes
from p2pftl.core.events.facts import TopologyInfo
from p2pftl.topology.edge_weights import get_weight
from p2pftl.twin.interfaces import DeviceStatus, EdgeEnd, Mixing

if TYPE_CHECKING:
    type Graph = nx.Graph[str]

MixingMatrix = npt.NDArray[np.float64]

MAX_DENSE_TWINS = 500
"""Largest number of twins whose eigenvalues are computed from the dense matrix."""
MAX_EXACT_DIAMETER_TWINS = 2_000
"""Largest number of twins whose diameter is computed exactly."""
MIN_SPECTRAL_GAP = 1e-9


def build_mixing_matrix(
    graph: Graph, policy: Mixing | None, device_statuses: Mapping[str, DeviceStatus] | None = None
) -> sp.csr_array:
    """Return the mixing matrix W, twins in sorted order: one mixing step of all models X is W @ X.

    In a directed graph a twin receives from its in-neighbours, and degrees are in-degrees.

    Args:
        policy: None for the weights on the graph's edges
        device_statuses: status of each twin's device, where it is known
    """
    names = sorted(graph)
    place = {name: position for position, name in enumerate(names)}
    side = {
        name: EdgeEnd(degree, (device_statuses or {}).get(name, DeviceStatus()))
        for name, degree in _count_neighbours(graph).items()
    }

    def find_weight(sender: str, receiver: str) -> float:
        if policy is None:
            return float(get_weight(graph, sender, receiver))
        return policy.weight(side[receiver], side[sender])

    senders = graph.pred if isinstance(graph, nx.DiGraph) else graph.adj
    rows = []
    columns = []
    values = []
    for i, name in enumerate(names):
        given = [(place[peer], find_weight(peer, name)) for peer in sorted(senders[name])]
        given.append((i, 1.0 - math.fsum(weight for _, weight in given)))
        rows += [i] * len(given)
        columns += [column for column, _ in given]
        values += [weight for _, weight in given]
    return sp.csr_array((values, (rows, columns)), shape=(len(names), len(names)))


def spectral_gap(weights: MixingMatrix | sp.csr_array) -> float:
    """Return 1 - |lambda_2|, where lambda_2 is the eigenvalue with the second largest modulus.

    The gap is 0 for a disconnected graph and 1 for one twin. For symmetric W one mixing step
    multiplies the disagreement by at most |lambda_2|^2 (Xiao and Boyd 2004). Up to 500 twins it is
    computed from the dense matrix; above, by Arnoldi iteration on W without its known eigenvector.
    """
    n = weights.shape[0]
    if n == 1:
        return 1.0
    if n <= MAX_DENSE_TWINS:
        return _dense_gap(weights if isinstance(weights, np.ndarray) else weights.toarray())
    return _sparse_gap(sp.csr_array(weights))


def summarize_graph(graphs: Sequence[Graph], policy: Mixing | None) -> TopologyInfo:
    """Return properties of the graph that are known before training.

    Args:
        graphs: the graph of a static topology, or those of some rounds of a time-varying one

    Returns:
        For several graphs, edges, diameter and connectedness are those of their union, degrees
        those of single rounds, and the spectral gap is that of the mean of W (`gap_of` says which).
        `diameter` is a lower bound above 2,000 twins (`diameter_exact`). `contraction` is the
        factor by which one mixing step at least shrinks the disagreement, None if W is not
        symmetric. `notes` holds E208 if gossip over this graph would never agree.
    """
    union = _unite_graphs(graphs)
    rounds = len(graphs)
    degrees = [degree for graph in graphs for degree in _count_neighbours(graph).values()]
    total = build_mixing_matrix(graphs[0], policy)
    for graph in graphs[1:]:
        total = total + build_mixing_matrix(graph, policy)
    mean = sp.csr_array(total / rounds)
    gap = spectral_gap(mean)
    connected = _is_connected(union)
    notes = []
    if gap <= MIN_SPECTRAL_GAP:
        notes.append(
            f"{codes.NO_SPECTRAL_GAP} spectral gap {max(gap, 0.0):.1e}: gossip over this graph"
            " never agrees"
        )
    return {
        "twins": union.number_of_nodes(),
        "edges": union.number_of_edges(),
        "connected": connected,
        "diameter": _compute_diameter(union) if connected else None,
        "diameter_exact": union.number_of_nodes() <= MAX_EXACT_DIAMETER_TWINS,
        "spectral_gap": gap,
        "gap_of": "W" if rounds == 1 else f"the mean of W over {rounds} rounds",
        "contraction": (1 - gap) ** 2 if rounds == 1 and _is_symmetric(mean) else None,
        "notes": notes,
        "degree_min": min(degrees),
        "degree_mean": sum(degrees) / len(degrees),
        "degree_max": max(degrees),
    }


def _count_neighbours(graph: Graph) -> dict[str, int]:
    return dict(graph.in_degree) if isinstance(graph, nx.DiGraph) else dict(graph.degree)


def _dense_gap(weights: MixingMatrix) -> float:
    eigenvalues = (
        np.linalg.eigvalsh(weights) if _is_symmetric(weights) else np.linalg.eigvals(weights)
    )
    return max(0.0, float(1.0 - np.sort(np.abs(eigenvalues))[-2]))


def _sparse_gap(weights: sp.csr_array) -> float:
    n = weights.shape[0]
    start = np.random.Generator(np.random.Philox(key=n)).standard_normal(n)
    common = {
        "which": "LM",
        "v0": start,
        "ncv": min(n, 120),
        "maxiter": 40 * n,
        "tol": 1e-10,
        "return_eigenvectors": False,
    }
    try:
        if _is_symmetric(weights):
            rest = sla.LinearOperator(
                (n, n), matvec=lambda x: weights @ x - x.mean(), dtype=np.float64
            )
            moduli = np.abs(sla.eigsh(rest, k=1, **common))
        else:
            moduli = np.sort(np.abs(sla.eigs(weights, k=2, **common)))[:1]
    except sla.ArpackNoConvergence:
        return _dense_gap(weights.toarray())
    return max(0.0, float(1.0 - moduli[0]))


def _is_symmetric(weights: sp.csr_array) -> bool:
    return bool(abs(weights - weights.T).max() < 1e-12)


def _unite_graphs(graphs: Sequence[Graph]) -> Graph:
    union: Graph = nx.DiGraph() if graphs[0].is_directed() else nx.Graph()
    for graph in graphs:
        union.add_nodes_from(sorted(graph))
        union.add_edges_from(graph.edges)
    return union


def _is_connected(graph: Graph) -> bool:
    if isinstance(graph, nx.DiGraph):
        return nx.is_strongly_connected(graph)
    return nx.is_connected(graph)


def _compute_diameter(graph: Graph) -> int:
    n = graph.number_of_nodes()
    if all(len(neighbours) == n - 1 for neighbours in graph.adj.values()):
        return min(1, n - 1)
    if n > MAX_EXACT_DIAMETER_TWINS:
        return int(nx.approximation.diameter(graph, seed=0))
    adjacency = nx.to_scipy_sparse_array(graph, weight=None, format="csr")
    return int(csgraph.shortest_path(adjacency, unweighted=True).max())
