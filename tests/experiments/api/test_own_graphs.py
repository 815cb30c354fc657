"""Own matrices, lists of graphs and own topologies mix models exactly as they state."""

import inspect
from dataclasses import dataclass, replace

import networkx as nx
import numpy as np
import pytest
import torch
from torch import nn

import p2pftl
from p2pftl.core import codes
from p2pftl.errors import P2pftlError
from p2pftl.policies import (
    ExchangeCost,
    ExchangePolicy,
    PlainExchange,
    Selection,
    Topology,
    TopologyPolicy,
    build_static_topology,
)
from p2pftl.topology.edge_list import EdgeList
from p2pftl.topology.topologies import Exponential
from tests.support.cases import keep_fast, slow
from tests.support.runs import ROOT

NAMES = ("a", "b", "c", "d")
UNEVEN = np.array([[0.6, 0.4, 0, 0], [0.1, 0.7, 0.2, 0], [0, 0.3, 0.3, 0.4], [0, 0, 1.0, 0]])
ONE_WAY = np.array([[0.5, 0, 0, 0.5], [0.2, 0.8, 0, 0], [0, 0.9, 0.1, 0], [0, 0, 0.3, 0.7]])


def start_from_unit_vector(network, loader, round):
    if round.number == 1:
        network.weight.data[0] = torch.eye(4)[NAMES.index(round.twin)]


def measure_norm(network, loader):
    return {"norm": network.weight.norm()}


def simulate(folder, rounds, **keys):
    """Return the run, and the share of each twin (column) in each final model (row)."""
    generator = torch.Generator().manual_seed(1)
    data = {name: (torch.randn(10, 4, generator=generator), torch.zeros(10)) for name in NAMES}
    run = p2pftl.run(
        model=nn.Linear(4, 1, bias=False),
        data=data,
        train=start_from_unit_vector,
        evaluate=measure_norm,
        monitor={"norm": "min"},
        update_filter=False,  # a unit vector may point against the initial weights
        **({"rounds": rounds, "executor": "local", "report": False, "quiet": True} | keys),
        out=folder / "run",
    )
    return run, np.stack([run.twin(name).model().weight.data[0].numpy() for name in NAMES])


def build_pairs(round, **attributes):
    graph = nx.Graph()
    pairs = [("a", "b"), ("c", "d")] if round % 2 == 0 else [("b", "c"), ("d", "a")]
    graph.add_edges_from(pairs, **attributes)
    return graph


def mix_pairs(weight):
    first, second = (nx.to_numpy_array(build_pairs(round), NAMES) for round in (0, 1))
    own = (1 - weight) * np.eye(4)
    return (own + weight * second) @ (own + weight * first)


@dataclass(frozen=True)
class Alternating(TopologyPolicy):
    weighted: bool = False
    period: int = 2

    def build(self, seed):
        def build_graph(round):
            return build_pairs(round, latency=5.0, weight=0.1)

        return Topology(
            "alternating", NAMES, build_graph, NAMES, period=self.period, weighted=self.weighted
        )


@dataclass(frozen=True)
class Chain(TopologyPolicy):
    last: str = "d"

    def build(self, seed):
        return build_static_topology("chain", (*NAMES[:3], self.last), [(0, 1), (1, 2), (2, 3)])


WEIGHTED_PAIRS = [build_pairs(round, weight=0.1) for round in (0, 1)]
TOPOLOGIES = {
    "matrices": ([UNEVEN, ONE_WAY], ONE_WAY @ UNEVEN),
    "matrix": (UNEVEN, UNEVEN @ UNEVEN),
    "stack of matrices": (np.stack([ONE_WAY, UNEVEN]), UNEVEN @ ONE_WAY),
    "graphs": ([build_pairs(0), build_pairs(1)], mix_pairs(0.5)),
    "weighted graphs": ({"use": WEIGHTED_PAIRS, "weighted": True}, mix_pairs(0.1)),
    "own policy": (Alternating(weighted=True), mix_pairs(0.1)),
}


@pytest.mark.parametrize("case", keep_fast(TOPOLOGIES, "matrices"))
def test_two_rounds_multiply_the_models_by_the_stated_matrices(tmp_path, case):
    topology, expected = TOPOLOGIES[case]
    run, shares = simulate(tmp_path, 2, topology=topology)
    np.testing.assert_allclose(shares, expected, atol=1e-6)
    assert not [one for one in run.findings if one.code == codes.INVALID_GRAPH_ATTRIBUTE]


@pytest.mark.slow
def test_own_topology_sets_its_links_and_has_unused_weights_named(tmp_path):
    run, shares = simulate(tmp_path, 2, topology=Alternating())
    assert run.summary["virtual_seconds"] > 10
    np.testing.assert_allclose(shares, mix_pairs(0.5), atol=1e-6)
    assert any("'weight' is not used" in finding.text for finding in run.findings)


@pytest.mark.slow
def test_own_topology_needs_no_names_but_must_have_the_sites(tmp_path):
    _, shares = simulate(tmp_path, 1, topology=Chain())
    np.testing.assert_allclose(shares[0], [2 / 3, 1 / 3, 0, 0], atol=1e-6)
    with pytest.raises(P2pftlError, match=r"\bd\b"):
        simulate(tmp_path / "other", 1, topology=Chain(last="e"))


@pytest.mark.slow
def test_own_topology_in_a_file_needs_no_names_either(tmp_path, monkeypatch):
    imports = "from dataclasses import dataclass\nfrom p2pftl.policies import *\n"
    (tmp_path / "chain.py").write_text(f"{imports}{NAMES=}\n{inspect.getsource(Chain)}")
    monkeypatch.chdir(tmp_path)
    _, shares = simulate(tmp_path, 1, topology="chain.py:Chain")
    np.testing.assert_allclose(shares[0], [2 / 3, 1 / 3, 0, 0], atol=1e-6)


@pytest.mark.slow
def test_base_2_graph_of_the_guide_reaches_consensus_after_one_period(tmp_path):
    guide = (ROOT / "docs/how-to/networks.md").read_text()
    snippet = guide[guide.index("def average_pairs") : guide.index("print(np.linalg.multi_dot")]
    exec(snippet, names := {"np": np})

    def move_once(network, loader, round):
        if round.number == 1:
            network.weight.data += int(round.twin) / 10

    run = p2pftl.run(
        model=nn.Linear(4, 1, bias=False),
        data={str(site): (torch.randn(10, 4), torch.zeros(10)) for site in range(1, 7)},
        train=move_once,
        evaluate=measure_norm,
        monitor={"norm": "min"},
        topology=names["base_2"],
        **{"evaluate.measure": ["consensus"]},
        rounds=4,
        update_filter=False,
        report=False,
        quiet=True,
        out=tmp_path,
    )
    *before, last = run.curves.query("metric == 'consensus_distance'").value
    assert len(before) == 3
    assert min(before) > 0.01
    assert last < 1e-12


@dataclass(frozen=True)
class Nearest(Selection):
    def plan(self, view):
        return {min(view.neighbours, key=lambda peer: peer.edge["km"]).name: 0.25}


@pytest.mark.parametrize("is_file", [False, slow(True)])
def test_selection_reads_the_attributes_of_a_graph_or_its_file(tmp_path, is_file):
    graph = nx.complete_graph(NAMES)
    nx.set_edge_attributes(graph, 50, "km")
    graph.edges["a", "c"]["km"] = graph.edges["b", "d"]["km"] = np.int64(3)
    nx.write_graphml(graph, tmp_path / "sites.graphml")
    topology = {"use": "file", "path": str(tmp_path / "sites.graphml")} if is_file else graph
    run, shares = simulate(tmp_path, 1, topology=topology, partners=Nearest())
    np.testing.assert_allclose(shares, 0.75 * np.eye(4) + 0.25 * np.eye(4)[[2, 3, 0, 1]])
    assert not [one for one in run.findings if one.code == codes.INVALID_GRAPH_ATTRIBUTE]


class FirstOnly(PlainExchange):
    def share(self, now, receivers, vector):
        super().share(now, receivers[:1], vector)


@dataclass(frozen=True)
class Choosy(ExchangePolicy):
    def list_codecs(self, codec):
        return {"update": codec}

    def build(self, twin, round_trip):
        return FirstOnly(twin)

    def predict_cost(self, graph, rounds, payload_bytes):
        return ExchangeCost(len(graph) * rounds, 0, hops=rounds, description="one receiver")


@pytest.mark.slow
def test_own_exchange_that_isolates_twins_is_reported(tmp_path):
    run, shares = simulate(tmp_path, 4, exchange=Choosy())
    assert not shares[:2, 2:].any()
    [finding] = [one for one in run.findings if one.code == codes.SEPARATE_TWINS]
    assert finding.text.endswith("(a, b), (c), (d)")


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ({"topology": UNEVEN.T}, "gives add up to 0.7"),
        ({"topology": 2 * np.eye(4) - UNEVEN}, "has the weight -0.4"),
        ({"topology": UNEVEN[:3]}, r"shape \[3, 4\]"),
        ({"topology": np.eye(4)}, "disconnected"),
        ({"topology": {"use": [build_pairs(0), build_pairs(1)], "weighted": True}}, "no weight"),
        ({"topology": [build_pairs(0, latency=k) for k in (1, 2)]}, "differs between the graphs"),
        ({"topology": Alternating(period=0)}, "never repeats"),
        ({"topology": UNEVEN, "mixing": "uniform"}, "mixing weights already"),
        ({"topology": UNEVEN, "aggregator": "push_sum"}, "aggregator uses none"),
        ({"topology": UNEVEN, "method": "gossip_exact"}, "method uses none"),
        ({"topology": [UNEVEN, ONE_WAY], "pace": "asynchronous"}, "models of any round"),
    ],
)
def test_weights_that_cannot_be_used_as_stated_are_refused(tmp_path, keys, problem):
    with pytest.raises(P2pftlError, match=problem):
        simulate(tmp_path, 1, **keys)


def test_left_out_twin_leaves_the_other_weights_as_they_are():
    edges = [[a, b, {"weight": 0.2}] for a, b in ("ab", "bc", "cd", "da")]
    topology = EdgeList(tuple(edges), weighted=True).build(0).without("b")
    weights = {other: topology.get_weight(other, "a", 0) for other in topology.neighbours("a")}
    assert weights == {"d": 0.2}


def test_directed_exponential_graph_sends_only_forwards():
    graph = Exponential(twins=8, directed=True)
    assert graph.build(0).neighbours("ct-07") == ("ct-01", "ct-03", "ct-08")
    assert graph.build(0).in_neighbours("ct-07") == ("ct-03", "ct-05", "ct-06")
    assert len(replace(graph, directed=False).build(0).neighbours("ct-07")) == 5
