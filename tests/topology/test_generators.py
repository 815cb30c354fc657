"""A scenario can call the generators of networkx, and nothing else."""

import resource
from typing import Any

import pytest

from p2pftl.core.errors import TopologyError
from p2pftl.topology import generator_limits
from p2pftl.topology.topologies import Epidemic, Generated, Grid, Regular, TopologyPolicy


def test_generator_with_tuples_as_nodes_equals_its_alias() -> None:
    generated = Generated("grid_2d_graph", {"m": 3, "n": 4}).build(0)
    assert [*generated.graph().edges] == [*Grid(3, 4).build(0).graph().edges]


@pytest.mark.parametrize("own_seed", [None, 5])
def test_random_generator_follows_scenario_seed_unless_given_one(own_seed: int | None) -> None:
    arguments = {"n": 12, "m": 2, "seed": own_seed}
    policy = Generated("barabasi_albert_graph", arguments)
    uncached = Generated("barabasi_albert_graph", dict(reversed(arguments.items())))
    edges = policy.build(1).graph().edges
    assert edges == uncached.build(1).graph().edges
    assert (edges == policy.build(2).graph().edges) == (own_seed is not None)


@pytest.mark.parametrize(
    ("name", "arguments", "edges", "notes"),
    [
        ("complete_multipartite_graph", {"subset_sizes": [2, 3]}, 6, []),
        ("random_regular_expander_graph", {"n": 10, "d": 4}, 20, []),
        ("configuration_model", {"deg_sequence": [5, 3]}, 1, ["E203"]),
        ("gnp_random_graph", {"n": 3, "p": 1, "directed": True}, 3, []),
    ],
)
def test_unusual_generator_gives_a_simple_graph(
    name: str, arguments: dict[str, Any], edges: int, notes: list[str]
) -> None:
    topology = Generated(name, arguments).build(1)
    assert topology.graph().number_of_edges() == edges
    assert [note[:4] for note in topology.notes] == notes


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        *((name, {}) for name in ("os.system", "os:system", "__import__", "Graph", "generators")),
        *((name, {"path": 0}) for name in ("read_edgelist", "write_gml", "utils.open_file")),
        ("line_graph", {}),
        ("path_graph", {"n": 3, "create_using": None}),
        ("path_graph", {"n": 3, "backend": 1}),
        ("empty_graph", {"default": 1}),
        ("path_graph", {"n": [["/etc/passwd"]]}),
        ("gn_graph", {"n": 3, "kernel": "os:system"}),
    ],
)
def test_other_functions_and_objects_are_refused_before_any_call(
    name: str, arguments: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("p2pftl.topology.generators.draw_graph")
    with pytest.raises(TopologyError, match=r"E205 (?!the generator fails)"):
        Generated(name, arguments).build(0)


@pytest.mark.parametrize(
    ("name", "arguments", "code"),
    [
        ("balanced_tree", {"r": 10, "h": 9}, "E209"),
        ("path_graph", {"n": 10_001}, "E209"),
        ("hypercube_graph", {"n": 40}, "E209 .* more than 10000 nodes"),
        ("gnp_random_graph", {"n": 100_000, "p": 1e-9}, "E209 .* more than 10000 nodes"),
        ("wheel_graph", {}, "E205"),
        ("null_graph", {}, "E205"),
        ("nonisomorphic_trees", {"order": 4}, "E205"),
        ("empty_graph", {"n": 3}, "E204"),
    ],
)
def test_huge_or_impossible_graph_gives_one_error(
    name: str, arguments: dict[str, Any], code: str
) -> None:
    limit = resource.getrlimit(resource.RLIMIT_AS)
    with pytest.raises(TopologyError, match=code):
        Generated(name, arguments).build(0)
    assert resource.getrlimit(resource.RLIMIT_AS) == limit


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "topology",
    [
        Generated("connected_watts_strogatz_graph", {"n": 99, "k": 0, "p": 0.1, "tries": 10**9}),
        Regular(k=998, twins=1000),
        Epidemic(s=998, twins=1000),
    ],
    ids=lambda topology: type(topology).__name__,
)
def test_generator_that_would_try_for_ever_is_stopped(
    topology: TopologyPolicy, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(generator_limits, "MAX_SECONDS", 0.1)
        with pytest.raises(TopologyError, match=r"E209 .* not ready after"):
            topology.build(0)
    assert len(Regular(k=2, twins=3).build(0).names) == 3
