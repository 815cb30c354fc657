"""Graphs from Python and edge lists are topologies, and are saved with the run."""

from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest

import p2pftl
from p2pftl.core.errors import P2pftlError
from p2pftl.experiments.api.scenarios import resolve_scenario_arguments
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.parsing.yaml_text import parse_yaml
from p2pftl.scenario.serialize import dump_scenario
from p2pftl.topology.graph import Topology
from p2pftl.topology.links import LinkOverride
from tests.support.textbook import write_textbook_scenario


def build(topology: Any, **settings: Any) -> Topology:
    """Return the topology after the scenario has been saved and loaded again."""
    base = {"rounds": 1, "data": {"use": "synthetic_ct"}, "aggregator": "push_sum"}
    with resolve_scenario_arguments(base, {"topology": topology, **settings}, "local") as given:
        saved = parse_yaml(dump_scenario(load_scenario(*given)), "saved")
        return load_scenario(Path("saved"), document=saved).topology.build(0)


@pytest.mark.parametrize(
    ("nodes", "middle"),
    [
        ([10, 2, 7], "ct-01"),
        (np.array([1, 3, 2]), "ct-03"),
        ([(0, 1), (1, 0), (0, 0)], "ct-03"),
        ([1, "1", (1,)], "ct-02"),
        (["no", "St. Mary Zürich", "1"], "St.-Mary-Zurich"),
    ],
)
def test_any_node_labels_become_twin_names(nodes: Any, middle: str) -> None:
    assert len(build(nx.path_graph(nodes)).neighbours(middle)) == 2


def test_directions_regions_and_link_settings_are_kept() -> None:
    graph: Any = nx.cycle_graph(3, nx.DiGraph)
    graph.add_edge(0, 1, latency=1e-5, bandwidth=np.int64(9), loss=np.float32(0.5), other=object())
    graph.add_node(2, region="west")
    topology = build(graph)
    assert topology.neighbours("ct-01") == ("ct-02",)
    assert topology.links == {("ct-01", "ct-02"): LinkOverride(1e-5, 9, loss=0.5)}
    assert topology.groups == {"ct-03": "west"}


def test_last_parallel_edge_counts_and_isolated_node_can_be_allowed() -> None:
    graph: Any = nx.MultiGraph([("a", "b", {"loss": 0.1}), ("a", "b", {"latency": 2})])
    graph.add_node("c")
    topology = build({"use": graph, "disconnected": True})
    assert topology.links["b", "a"] == LinkOverride(latency=2)
    assert topology.neighbours("c") == ()
    assert topology.notes[0].startswith("E203")


def test_datasets_name_numbered_nodes_and_must_match_named_ones() -> None:
    random = np.random.default_rng(0)
    data = {site: (random.random((10, 1, 32, 32)), np.arange(10) % 2) for site in "cab"}
    assert build(nx.star_graph(2), data=data).neighbours("c") == ("a", "b")
    assert build(nx.path_graph("abc"), data=data).neighbours("b") == ("a", "c")
    with pytest.raises(P2pftlError, match="E128"):
        build(nx.path_graph("abx"), data=data)


@pytest.mark.parametrize(
    ("topology", "code"),
    [
        (nx.Graph([(0, 1), (1, 1)]), "E202"),
        (nx.empty_graph(2), "E204"),
        (nx.Graph(), "E205"),
        (nx.complete_graph(220), "E209"),
        (nx.Graph([(0, 1, {"loss": float("nan")})]), "E212"),
        (nx.Graph([("a b", "a-b")]), "E124"),
        (nx.Graph([("a", "cloud")]), "E125"),
        ({"use": "edges", "edges": [["a", "b", 3]]}, "E205"),
        ({"use": "edges", "edges": [["a", 1]]}, "E201"),
        ({"use": "edges", "edges": [["a", "x"]], "nodes": ["a", "b"]}, "E201"),
    ],
)
def test_invalid_graph_is_refused(topology: Any, code: str) -> None:
    with pytest.raises(P2pftlError, match=code) as refusal:
        build(topology)
    assert "topology: topology" not in str(refusal.value)


@pytest.mark.slow
def test_run_on_a_graph_can_be_resumed_repeated_and_compared(tmp_path: Path) -> None:
    file = write_textbook_scenario(tmp_path, method="gossip", rounds=1)
    wheel = nx.wheel_graph(5)
    first = p2pftl.run(file, topology=wheel, out=tmp_path / "first", report=False)
    resumed = p2pftl.run(first.path, rounds=2, report=False)
    again = p2pftl.run(first.path / "scenario.yaml", out=tmp_path / "again", report=False)
    assert resumed.summary["messages"]["sent"] == again.summary["messages"]["sent"] == 32
    with pytest.raises(P2pftlError, match="E503"):
        p2pftl.run(first.path, rounds=3, topology=nx.cycle_graph(5))
    variants = {"wheel": {"topology": wheel}, "line": {"topology": nx.path_graph(5)}}
    both = p2pftl.compare(file, variants=variants, seeds=[1], jobs=1, out=tmp_path / "both")
    sent = [
        p2pftl.open(both.path / name / "seed-1").summary["messages"]["sent"] for name in variants
    ]
    assert sent == [16, 8]
