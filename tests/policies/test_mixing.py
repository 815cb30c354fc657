"""Test the properties of mixing matrices on random graphs (Xiao, Boyd, Lall 2005)."""

import math

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.policies.mixing import Metropolis, Similarity, Uniform
from p2pftl.policies.spectrum import (
    MAX_DENSE_TWINS,
    build_mixing_matrix,
    spectral_gap,
    summarize_graph,
)
from p2pftl.twin.interfaces import DeviceStatus, EdgeEnd

calm = settings(deadline=None, max_examples=30)
few = settings(deadline=None, max_examples=5)
REGISTERED = [find_policy("mixing", name)() for name in sorted(list_policies("mixing"))]


QUALITIES = st.sampled_from([0.0, 0.5, 1.0]) | st.floats(0, 1)
MARKS = st.tuples(*[st.floats(-20, 20)] * 6)


@st.composite
def graphs(draw: st.DrawFn, connected: bool = False) -> nx.Graph:
    n = draw(st.integers(1, 14))
    pairs = [(i, j) for i in range(n) for j in range(i)]
    chosen = draw(st.lists(st.sampled_from(pairs), unique=True)) if pairs else []
    graph = nx.Graph()
    graph.add_nodes_from(f"t{i:02d}" for i in range(n))
    tree = [(i, draw(st.integers(0, i - 1))) for i in range(1, n)] if connected else []
    graph.add_edges_from((f"t{i:02d}", f"t{j:02d}") for i, j in chosen + tree)
    return graph


def ring(n: int) -> nx.Graph:
    return nx.relabel_nodes(nx.cycle_graph(n), {i: f"t{i:05d}" for i in range(n)})


def exponential_round(n: int, round: int) -> nx.DiGraph:
    hop = 2 ** (round % (n - 1).bit_length())
    return nx.DiGraph((f"t{i:03d}", f"t{(i + hop) % n:03d}") for i in range(n))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("policy", REGISTERED, ids=lambda policy: type(policy).__name__)
@calm
@given(graph=graphs())
def test_mixing_matrix_is_row_stochastic_with_positive_diagonal(
    policy: Metropolis | Uniform, graph: nx.Graph
) -> None:
    weights = build_mixing_matrix(graph, policy).toarray()
    assert np.abs(weights.sum(axis=1) - 1).max() <= 1e-12
    assert (weights >= 0).all()
    assert (np.diag(weights) > 0).all()
    names = sorted(graph)
    for i, a in enumerate(names):
        for j, b in enumerate(names):
            assert i == j or (weights[i, j] > 0) == graph.has_edge(a, b)


@calm
@given(graphs())
def test_metropolis_matrix_is_symmetric_and_doubly_stochastic(graph: nx.Graph) -> None:
    weights = build_mixing_matrix(graph, Metropolis()).toarray()
    assert (weights == weights.T).all() or np.abs(weights - weights.T).max() <= 1e-15
    assert np.abs(weights.sum(axis=0) - 1).max() <= 1e-12


@pytest.mark.slow
@calm
@given(graph=graphs(), data=st.data())
def test_similarity_mixing_is_doubly_stochastic_and_isolates_zero_quality_twins(
    graph: nx.Graph, data: st.DataObject
) -> None:
    names = sorted(graph)
    signs = {
        name: DeviceStatus(data.draw(MARKS | st.just(())), data.draw(QUALITIES)) for name in names
    }
    floor = data.draw(st.sampled_from([0.01, 0.2, 1.0]))
    weights = build_mixing_matrix(graph, Similarity(floor), signs).toarray()
    off = weights - np.diag(np.diag(weights))
    assert (off == off.T).all(), "to the bit: each end computes it for itself"
    assert np.abs(weights.sum(axis=0) - 1).max() <= 1e-12
    assert np.abs(weights.sum(axis=1) - 1).max() <= 1e-12
    assert (np.diag(weights) > 0).all()
    plain = build_mixing_matrix(graph, Metropolis()).toarray()
    assert (off <= plain + 1e-15).all()
    for i, name in enumerate(names):
        if signs[name].quality == 0:
            assert weights[i, i] == 1
    trusted = np.array(
        [[min(signs[a].quality, signs[b].quality) * (a != b) for b in names] for a in names]
    )
    assert (
        off >= floor * trusted * build_mixing_matrix(graph, Metropolis()).toarray() - 1e-15
    ).all(), "whoever is trusted stays connected"


SOFT, STANDARD, BONE = (
    (math.log(5.7 * share), nps, mtf, math.log(5), 6.0, 0.2)
    for share, nps, mtf in ((0.65, 0.28, 0.366), (1.0, 0.35, 0.507), (1.95, 0.49, 0.809))
)


def test_scanner_similarity_decreases_with_distance_down_to_floor() -> None:
    policy = Similarity()
    alike, near, far = (
        policy.fingerprint_similarity(STANDARD, other) for other in (STANDARD, SOFT, BONE)
    )
    assert alike == 1 > near > far > policy.floor
    assert policy.fingerprint_similarity(SOFT, BONE) < far
    assert policy.fingerprint_similarity(STANDARD, (99.0,) * 6) == policy.floor
    other_voltage = (*STANDARD[:4], STANDARD[4] + 1, STANDARD[5])
    assert policy.fingerprint_similarity(STANDARD, other_voltage) == pytest.approx(
        0.2 + 0.8 * math.exp(-1 / 12)
    )


def test_similarity_mixing_equals_metropolis_if_disabled_or_scanner_unknown() -> None:
    known, unknown, doubtful = (
        EdgeEnd(2, DeviceStatus(BONE)),
        EdgeEnd(2),
        EdgeEnd(2, DeviceStatus(SOFT, 0.5)),
    )
    plain = Metropolis().weight(known, unknown)
    assert Similarity().weight(known, unknown) == Similarity().weight(unknown, unknown) == plain
    assert Similarity(by_quality=False).weight(
        known, doubtful
    ) == plain * Similarity().fingerprint_similarity(BONE, SOFT)
    assert Similarity(floor=1, by_quality=False).weight(known, doubtful) == plain
    assert Similarity(floor=1).weight(known, doubtful) == plain / 2


@calm
@given(graphs(connected=True), st.integers(0, 2**32 - 1))
def test_metropolis_step_preserves_mean_and_contracts_consensus_error(
    graph: nx.Graph, seed: int
) -> None:
    weights = build_mixing_matrix(graph, Metropolis()).toarray()
    models = np.random.default_rng(seed).normal(size=(len(graph), 5))
    mixed = weights @ models
    assert np.allclose(mixed.mean(axis=0), models.mean(axis=0), rtol=0, atol=1e-12)
    before, after = ((x - x.mean(axis=0)) ** 2 for x in (models, mixed))
    rho = 1 - spectral_gap(weights)
    assert after.sum() <= rho**2 * before.sum() + 1e-12


@calm
@given(graphs(connected=True))
def test_spectral_gap_matches_eigenvalues_and_is_positive_for_connected_graph(
    graph: nx.Graph,
) -> None:
    for policy in (Metropolis(), Uniform()):
        weights = build_mixing_matrix(graph, policy).toarray()
        moduli = np.sort(np.abs(np.linalg.eigvals(weights)))[::-1]
        assert spectral_gap(weights) == pytest.approx(
            1 - moduli[1] if len(moduli) > 1 else 1, abs=1e-9
        )
        assert spectral_gap(weights) > 1e-6


@calm
@given(graphs(connected=True))
def test_uniform_mixing_stationary_weights_are_proportional_to_degree_plus_one(
    graph: nx.Graph,
) -> None:
    weights = build_mixing_matrix(graph, Uniform()).toarray()
    shares = np.array([1 + graph.degree[name] for name in sorted(graph)], float)
    assert np.allclose(shares / shares.sum() @ weights, shares / shares.sum(), atol=1e-12)


@pytest.mark.parametrize("n", [8, 16])
def test_exponential_graph_gossip_reaches_exact_mean_in_log2_n_steps(n: int) -> None:
    product = np.eye(n)
    for round in range(int(math.log2(n))):
        weights = build_mixing_matrix(exponential_round(n, round), Metropolis()).toarray()
        assert np.allclose(weights.sum(axis=0), 1)
        assert np.allclose(weights.sum(axis=1), 1)
        product = weights @ product
        assert np.allclose(product, 1 / n) == (round == int(math.log2(n)) - 1)


@pytest.mark.parametrize("n", [5, 12, 100, MAX_DENSE_TWINS + 1, 1000])
def test_spectral_gap_of_ring_matches_closed_form(n: int) -> None:
    moduli = [abs(1 / 3 + 2 / 3 * math.cos(2 * math.pi * k / n)) for k in range(1, n)]
    expected = 1 - max(moduli)
    for policy in (Metropolis(), Uniform()):
        assert summarize_graph([ring(n)], policy)["spectral_gap"] == pytest.approx(
            expected, rel=1e-6
        )


@few
@given(st.integers(0, 100))
@pytest.mark.slow
def test_sparse_spectral_gap_matches_dense_computation(seed: int) -> None:
    graph = nx.relabel_nodes(
        nx.barabasi_albert_graph(MAX_DENSE_TWINS + 20, 2, seed=seed), lambda i: f"t{i:05d}"
    )
    weights = build_mixing_matrix(graph, Metropolis()).toarray()
    assert spectral_gap(weights) == pytest.approx(
        1 - np.sort(np.abs(np.linalg.eigvalsh(weights)))[-2], rel=1e-6
    )


def test_graph_summary_reports_size_diameter_and_degrees_of_ring() -> None:
    found = summarize_graph([ring(6)], Metropolis())
    assert found["twins"] == found["edges"] == 6
    assert (found["diameter"], found["diameter_exact"], found["connected"]) == (3, True, True)
    assert found["degree_min"] == found["degree_mean"] == found["degree_max"] == 2
    assert found["contraction"] == pytest.approx((1 - found["spectral_gap"]) ** 2)
    assert found["notes"] == []


@pytest.mark.parametrize(
    ("edges", "diameter"), [("ab bc ca", 2), ("ab bc ca ac", 2), ("ab ba", 1), ("ab bc", None)]
)
def test_graph_summary_follows_the_direction_of_edges(edges: str, diameter: int | None) -> None:
    pairs = [(edge[0], edge[1]) for edge in edges.split()]
    found = summarize_graph([nx.DiGraph(pairs)], Metropolis())
    assert found["edges"] == len(pairs)
    assert found["diameter"] == diameter


def test_time_varying_graph_summary_uses_mean_mixing_matrix() -> None:
    found = summarize_graph([exponential_round(8, round) for round in range(3)], Metropolis())
    assert found["gap_of"] == "the mean of W over 3 rounds"
    assert found["contraction"] is None
    assert found["connected"]
    assert 0 < found["spectral_gap"] < 1


def test_graph_summary_warns_of_disconnected_graph() -> None:
    graph = nx.Graph([("a", "b"), ("c", "d")])
    found = summarize_graph([graph], Metropolis())
    assert (found["connected"], found["diameter"]) == (False, None)
    assert found["spectral_gap"] == pytest.approx(0, abs=1e-12)
    assert found["notes"][0].startswith("E208")


def test_graph_summary_handles_single_node() -> None:
    alone = nx.Graph()
    alone.add_node("a")
    found = summarize_graph([alone], Metropolis())
    assert (found["spectral_gap"], found["diameter"], found["connected"]) == (1.0, 0, True)
