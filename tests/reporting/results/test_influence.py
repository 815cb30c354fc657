"""What a run says about who learnt from whom agrees with a tracer in the models."""

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from examples.own_exchange import RelaySum
from p2pftl.core import events
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.policies.aggregators import PushSum
from p2pftl.policies.cloud.robust import RobustCloud
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.policies.pace import Asynchronous
from p2pftl.policies.partners import NoPartners, RandomNeighbours
from p2pftl.policies.robust import Krum
from p2pftl.reporting.results.influence import InfluenceTracker
from p2pftl.reporting.results.plan_facts import PlanInfo
from p2pftl.topology import topologies
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.incidents import Crash, Join, Leave, Outage, Partition
from p2pftl.topology.links import Link
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from p2pftl.twin.settings import CloudSettings
from tests.support.cases import keep_fast, slow, sweep
from tests.support.textbook import run_scenario, write_textbook_scenario
from tests.support.toys import Toy, build_one_way_topology, simulate, toy
from tests.support.tracer import Tracer, read_trace

GRAPHS = {
    "ring": topologies.Ring(twins=5).build(1),
    "star": topologies.Star(twins=5).build(1),
    "line": topologies.Line(twins=5).build(1),
    "complete": topologies.Complete(twins=5).build(1),
    "one-way ring": build_one_way_topology(5, [(0, 1), (1, 2), (2, 3), (3, 4), (4, 0)]),
    "source and sink": build_one_way_topology(5, [(0, 1), (1, 2), (2, 1), (2, 3), (3, 1), (3, 4)]),
}
LOSSY = Link(loss=0.3, timeout=0)
NAMES = GRAPHS["ring"].names
SERVER: dict[str, Any] = {"cloud": CloudSettings(1, 20.0, 10.0), "partners": NoPartners()}
AVERAGES: dict[str, dict[str, Any]] = {
    "gossip": {},
    "push-sum": {"aggregator": PushSum()},
    "hybrid": {"cloud": CloudSettings(2, 40.0, 20.0)},
    "fedavg": SERVER,
    "tree": {"exchange": SpanningTree()},
    "secure tree": {"exchange": SpanningTree(), "secure_aggregation": SecureAggregation(2)},
    "secure fedavg": {**SERVER, "secure_aggregation": SecureAggregation(2)},
}
METHODS: dict[str, dict[str, Any]] = {
    **AVERAGES,
    "random partners": {"partners": RandomNeighbours(1)},
    "krum": {"aggregator": Krum(0)},
    "krum server": SERVER,
    "custom exchange": {"exchange": RelaySum()},
}


def make_run(method: str, graph: str = "ring", rounds: int = 6, **keys: Any) -> Toy:
    run = toy(GRAPHS[graph], rounds=rounds, task=Tracer, **METHODS[method], **keys)
    absent_rounds = run.simulated_network.list_absent_rounds()
    run = replace(run, settings=replace(run.settings, absent_rounds=absent_rounds))
    return replace(run, coordinator=RobustCloud(Krum(0))) if method == "krum server" else run


def track(log: Iterable[events.Event], **facts: Any) -> InfluenceTracker:
    twins: dict[str, Any] = {name: {} for name in NAMES}
    tracker = InfluenceTracker(PlanInfo.from_mapping({"twins": twins, **facts}))
    for event in log:
        tracker.apply_event(event)
    return tracker


def check_against_tracer(run: Toy) -> InfluenceTracker:
    """Simulate a run, and check what it says and what a single node would say."""
    with TemporaryDirectory() as folder:
        outcome = simulate(run, Path(folder))
    is_custom = isinstance(run.settings.exchange, RelaySum)
    exchange = "RelaySum" if is_custom else "tree"
    facts = {
        "policies": {
            "partners": get_policy_name(run.settings.partners),
            **({"exchange": exchange} if run.settings.exchange else {}),
        },
        "cloud": run.settings.cloud and {"every": run.settings.cloud.every},
        "secure_aggregation": run.settings.secure_aggregation and {"k": 2},
        "incidents": run.simulated_network.timeline(),
        "round_incidents": run.simulated_network.describe_round_incidents(),
    }
    tracker = track(outcome.events, **facts)
    assert tracker.is_exact != is_custom
    holds = (read_trace(outcome) != 0) & ~np.eye(len(NAMES), dtype=bool)
    names = np.array(NAMES)
    if is_custom:  # the run claims only a lower bound
        for name, row in zip(NAMES, holds, strict=True):
            assert {*tracker.list_sources(name)} - {name} <= {*names[row].tolist()}, name
        assert not tracker.list_unheard()
        return tracker
    for name, row in zip(NAMES, holds, strict=True):
        assert {*tracker.list_sources(name)} - {name} == {*names[row].tolist()}, name
        node = track((one for one in outcome.events if one.twin == name), live={}, **facts)
        assert {*node.list_sources(name)} <= {*tracker.list_sources(name)}
        assert not node.list_warnings()
    unheard = names[~holds.any(axis=0)].tolist()
    assert tracker.list_unheard() == unheard
    is_complete = holds.sum() == len(NAMES) * (len(NAMES) - 1)
    assert is_complete or tracker.describe_gaps() or tracker.list_warnings()
    return tracker


@st.composite
def draw_incident(draw: st.DrawFn, twin: str) -> Any:
    at = draw(st.integers(1, 4))
    until = draw(st.sampled_from([at + 1, at + 3, None]))
    unit: Any = draw(st.sampled_from(["seconds", "rounds"]))
    incidents: list[Any] = [Outage(twin, at, until, unit=unit), Crash(twin, at - 0.3, 0.4)]
    if twin != CLOUD:
        group = NAMES[1 : NAMES.index(twin) + 1] or (twin,)
        incidents += [Join(twin, at, unit=unit), Partition((group,), at, until, unit=unit)]
    return draw(st.sampled_from(incidents))


@st.composite
def draw_run(draw: st.DrawFn) -> dict[str, Any]:
    method = draw(st.sampled_from(list(METHODS)))
    names = [*NAMES, CLOUD] if "cloud" in METHODS[method] else NAMES
    affected = draw(st.lists(st.sampled_from(names), max_size=3, unique=True))
    exchange = METHODS[method].get("exchange")
    replies = exchange and exchange.needs_both_directions
    graphs = [name for name, graph in GRAPHS.items() if not (replies and graph.directed)]
    keys = {
        "method": method,
        "graph": draw(st.sampled_from(graphs)),
        "rounds": draw(st.integers(1, 6)),
        "incidents": [draw(draw_incident(name)) for name in affected],
        "speeds": {draw(st.sampled_from(NAMES)): draw(st.sampled_from([1.0, 0.5, 0.09]))},
        "link": draw(
            st.sampled_from([Link(), Link(jitter=0.7, loss=0.3, duplication=0.2, timeout=1), LOSSY])
        ),
        "duration": draw(st.sampled_from([None, None, 2.2])),
    }
    if not METHODS[method].keys() & {"exchange", "secure_aggregation"} and draw(st.booleans()):
        keys["pace"] = Asynchronous()
    return keys


@pytest.mark.slow
@pytest.mark.parametrize("examples", [20, slow(80), sweep(500)])
def test_reported_sources_agree_with_tracer_in_random_runs(examples: int) -> None:
    @settings(max_examples=examples)
    @given(draw_run())
    def check(keys: dict[str, Any]) -> None:
        check_against_tracer(make_run(**keys))

    check()


@pytest.mark.parametrize("seed", keep_fast(range(3), 0, 1))
@pytest.mark.parametrize("method", ["hybrid", slow("custom exchange")])
def test_reported_sources_agree_with_tracer_on_lossy_links(method: str, seed: int) -> None:
    outage = Outage("ct-02", 2, 4, unit="rounds")
    tracker = check_against_tracer(make_run(method, link=LOSSY, seed=seed, incidents=[outage]))
    assert any(len(tracker.list_sources(name)) > 1 for name in NAMES)


@pytest.mark.parametrize("method", keep_fast(AVERAGES, "gossip", "fedavg"))
def test_training_reaches_everyone_without_notes_after_a_partition_heals(method: str) -> None:
    partition = Partition((NAMES[:2],), 1, 3, unit="rounds")
    tracker = check_against_tracer(make_run(method, incidents=[partition]))
    assert set(tracker.count_reached().values()) == {len(NAMES) - 1}
    assert not tracker.list_warnings()


@pytest.mark.parametrize("unit", ["seconds", slow("rounds")])
@pytest.mark.parametrize(
    "method", ["gossip", slow("tree"), slow("secure tree"), slow("random partners")]
)
def test_partition_that_never_heals_is_named_although_all_were_heard(
    method: str, unit: Any
) -> None:
    partition = Partition((NAMES[:2],), 3, None, unit=unit)
    tracker = check_against_tracer(make_run(method, rounds=10, incidents=[partition]))
    assert not tracker.list_unheard()
    assert tracker.find_groups() == [list(NAMES[2:]), list(NAMES[:2])]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("unit", ["seconds", "rounds"])
@pytest.mark.parametrize("method", ["gossip", "tree", "secure tree", slow("custom exchange")])
@pytest.mark.parametrize(
    ("graph", "twin", "groups"), [("ring", "ct-03", 0), ("line", "ct-03", 2), ("star", "ct-01", 4)]
)
def test_twin_that_leaves_separates_others_only_if_it_was_their_bridge(
    method: str, graph: str, twin: str, groups: int, unit: Any
) -> None:
    run = make_run(method, graph, incidents=[Leave(twin, 2, unit=unit)])
    assert len(check_against_tracer(run).find_groups()) == groups


@pytest.mark.parametrize("method", ["secure tree", "secure fedavg"])
def test_twins_are_separate_once_too_few_are_left_for_a_secure_sum(method: str) -> None:
    run = make_run(
        method, rounds=8, incidents=[Leave(name, 3, unit="rounds") for name in NAMES[2:]]
    )
    settings = replace(run.settings, secure_aggregation=SecureAggregation(3))
    assert check_against_tracer(replace(run, settings=settings)).find_groups() == [
        [name] for name in NAMES[:2]
    ]


@pytest.mark.parametrize("method", keep_fast(AVERAGES, "gossip", "secure tree"))
def test_last_rounds_of_fine_tuning_do_not_split_the_network(method: str) -> None:
    assert not check_against_tracer(make_run(method, rounds=8, fine_tune=4)).find_groups()


@pytest.mark.parametrize("method", ["gossip", "push-sum"])
def test_returning_twin_learns_nothing_against_one_way_edges(method: str) -> None:
    run = make_run(method, "source and sink", incidents=[Outage("ct-01", 1, 3)])
    tracker = check_against_tracer(run)
    assert tracker.list_sources("ct-01") == ["ct-01"]
    assert tracker.list_unheard() == ["ct-05"]


def test_server_that_leaves_between_the_last_uploads_joins_no_twins(tmp_path: Path) -> None:
    keys: dict[str, Any] = {"rounds": 2, "speeds": {"ct-05": 0.5}}
    log = simulate(make_run("fedavg", **keys), tmp_path).events
    last_upload = max(one.t for one in log if isinstance(one, events.TrainingFinished))
    run = make_run("fedavg", incidents=[Leave(CLOUD, last_upload)], **keys)
    assert check_against_tracer(run).find_groups() == [[name] for name in NAMES]


def train(twin: str, round: int = 0) -> events.Event:
    return events.TrainingFinished(
        t=0, twin=twin, round=round, loss=0, samples=1, steps=1, trained=1
    )


def send(twin: str, to: str) -> events.Event:
    return events.MessageSent(t=0, twin=twin, to=to, round=0, bytes=1, arrives=0)


def merge(twin: str, sender: str, weight: float) -> events.Event:
    return events.Merged(t=0, twin=twin, round=0, weights={sender: weight}, staleness=0)


def test_teacher_becomes_a_source_only_with_the_next_training() -> None:
    log = [*map(train, NAMES), send("ct-02", "ct-01"), merge("ct-01", "ct-02", 0)]
    tracker = track(log, policies={"knowledge": "mutual"})
    assert tracker.list_sources("ct-01") == ["ct-01"]
    tracker.apply_event(train("ct-01", 1))
    assert tracker.list_sources("ct-01") == ["ct-01", "ct-02"]


def test_clustered_twins_learn_only_from_their_cluster_without_a_note() -> None:
    clusters = (NAMES[:2], NAMES[2:])
    log = [*map(train, NAMES), *(send(name, CLOUD) for name in NAMES)]
    log += [events.CloudMerged(t=0, twin=CLOUD, round=0, twins=NAMES, samples=5, groups=clusters)]
    log += [event for name in NAMES for event in (send(CLOUD, name), merge(name, CLOUD, 1))]
    tracker = track(log)
    assert {tuple(tracker.list_sources(name)) for name in NAMES} == {*clusters}
    assert not tracker.list_warnings()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gossip", slow("gossip_lda")])
def test_summary_and_closing_note_name_an_isolated_twin(method: str, tmp_path: Path) -> None:
    incidents = [{"kind": "partition", "groups": [["ct-04"]], "at": 0}]
    result = run_scenario(write_textbook_scenario(tmp_path, method=method, incidents=incidents))
    found = result.summary["learnt_from"]
    assert found["unheard"] == ["ct-04"]
    assert found["groups"] == [list(NAMES[:3]), ["ct-04"]]
    assert found["twins"]["ct-01"] == {"count": 3, "sources": list(NAMES[:3]), "reached": 2}
    assert "learnt from ct-04" in result.out + result.err
