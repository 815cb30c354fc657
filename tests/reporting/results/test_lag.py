"""A twin that ends behind is a finding, which the plan predicts."""

import re
from pathlib import Path
from typing import Any

import pytest

from examples.own_exchange import RelaySum
from p2pftl.core import codes, events
from p2pftl.policies.aggregators import PushSum, WeightedMean
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.policies.partners import DisjointPairs, RandomNeighbours
from p2pftl.policies.robust import GeometricMedian, NearestNeighbourMixing
from p2pftl.reporting.results.checks import assess
from p2pftl.reporting.results.evidence import Evidence
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.reporting.results.run_state import RunState
from p2pftl.topology.incidents import CutLink, Outage
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Complete, Line, Ring
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from tests.fault_simulator.secure_sums import BatchSums
from tests.support.cases import slow
from tests.support.reporting.toy_state import build_run_state
from tests.support.textbook import run_scenario, write_textbook_scenario
from tests.support.toys import Outcome, simulate, toy
from tests.support.tracer import Clock, Tracer, read_clocks

PAIR = ["ct-02", "ct-03"]


def find_twins_behind(outcome: Outcome, *, is_robust: bool, site: str = "") -> set[str]:
    """Return the twins that a simulation finds behind, or the live site that runs only `site`."""
    facts: dict[str, Any] = {"twins": {name: {} for name in outcome.vectors}}
    if is_robust:
        facts["robustness"] = {"tolerates": ["one attacker"]}
    if site:
        facts["live"] = {"site": "east", "twins": [site]}
    state = RunState()
    state.apply_event(
        events.RunPlanned(t=0, name="", seed=1, rounds=14, classes=(), synthetic=True, facts=facts)
    )
    for event in outcome.events:
        if site in ("", event.twin):
            state.apply_event(event)
    text = "".join(one.text for one in assess(Evidence(state)) if one.code == codes.ENDS_BEHIND)
    return {name for name in outcome.vectors if name in text}


def find_outdated_models(outcome: Outcome) -> set[str]:
    held = {name: model.sum() for name, model in outcome.vectors.items()}
    return {name for name in held if held[name] < max(held.values()) - 2}


@pytest.mark.parametrize(
    ("rule", "expected"),
    [(NearestNeighbourMixing(), PAIR), slow(GeometricMedian(), PAIR), slow(WeightedMean(), [])],
    ids=["nnm", "geometric_median", "mean"],
)
def test_simulation_and_live_sites_name_the_models_that_lack_training(
    rule: Any, expected: list[str], tmp_path: Path
) -> None:
    run = toy(
        Ring(twins=6).build(1),
        rounds=14,
        round_seconds=10.0,
        task=Tracer,
        aggregator=rule,
        link=Link(timeout=0),
        incidents=[Outage(name, 15.0, 75.0) for name in PAIR],
    )
    outcome = simulate(run, tmp_path)
    is_robust = bool(expected)
    assert find_outdated_models(outcome) == {*expected}
    assert find_twins_behind(outcome, is_robust=is_robust) == {*expected}
    for site in run.names:
        assert find_twins_behind(outcome, is_robust=is_robust, site=site) == {site} & {*expected}


@pytest.mark.parametrize(
    ("rule", "expected"),
    [(WeightedMean(), {"ct-01", "ct-02"}), (PushSum(), {"ct-01", "ct-02", "ct-03"})],
    ids=["mean", "push-sum"],
)
def test_twins_that_average_with_outdated_twins_end_behind(
    rule: Any, expected: set[str], tmp_path: Path
) -> None:
    run = toy(
        Line(twins=5).build(1),
        rounds=12,
        task=Tracer,
        aggregator=rule,
        pace=Synchronous(0.5, catch_up=False),
        link=Link(timeout=0),
        incidents=[Outage(name, 0.7, 5.0) for name in ("ct-01", "ct-02")],
    )
    outcome = simulate(run, tmp_path)
    assert find_outdated_models(outcome) == expected
    assert build_run_state(run, outcome).find_twins_behind() == expected


LAGGING_RUNS: dict[str, dict[str, Any]] = {
    "relayed models": {"exchange": RelaySum(), "partners": RandomNeighbours(2)},
    "scaled training": {"aggregator": PushSum(), "partners": DisjointPairs()},
    "no waiting": {
        "topology": Line(twins=7).build(1),
        "pace": Asynchronous(),
        "speeds": {"ct-01": 0.2},
    },
}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("case", LAGGING_RUNS)
def test_run_with_lost_messages_names_exactly_the_models_that_lack_training(
    case: str, tmp_path: Path
) -> None:
    keys = {"topology": Complete(twins=6).build(1), "pace": Synchronous(0.5)} | LAGGING_RUNS[case]
    run = toy(rounds=12, task=Clock, link=Link(loss=0.4, timeout=0), **keys)
    outcome = simulate(run, tmp_path)
    held = read_clocks(outcome)
    expected = {name for name in held if min(12, max(held.values())) - held[name] >= 1.5}
    assert expected
    assert build_run_state(run, outcome).find_twins_behind() == expected


def test_twin_that_lacks_the_last_sum_of_batches_ends_behind(tmp_path: Path) -> None:
    run = toy(
        Line(twins=4).build(1),
        rounds=6,
        exchange=BatchSums(),
        secure_aggregation=SecureAggregation(2),
        pace=Synchronous(2.0),
        link=Link(timeout=0),
        incidents=[CutLink(("ct-03", "ct-04"), 1.2, None)],
    )
    outcome = simulate(run, tmp_path)
    assert [*read_clocks(outcome).values()] == [7, 7, 7, 4]
    assert build_run_state(run, outcome).find_twins_behind() == {"ct-04"}


def script_outages(names: list[str], **keys: Any) -> list[dict[str, Any]]:
    outage = {"kind": "outage", "at": 2, "until": 7, "unit": "rounds", **keys}
    return [{**outage, "twin": name} for name in names]


CASES: dict[str, tuple[dict[str, Any], list[str]]] = {
    "two neighbours": ({}, PAIR),
    "in seconds": (
        {"incidents": script_outages(PAIR, unit="seconds"), "links": {"timeout": 0}},
        PAIR,
    ),
    "one twin": ({"incidents": script_outages(["ct-02"])}, []),
    "no return": ({"incidents": script_outages(PAIR, until=None)}, []),
    "denser graph": ({"topology": {"use": "exponential", "twins": 6}}, []),
    "mean": ({"aggregator": "weighted_mean"}, []),
    "tree": ({"method": "gossip_exact", "aggregator": "weighted_mean"}, []),
    "cloud": ({"method": "hybrid"}, []),
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.slow
def test_plan_and_run_name_the_same_twins_as_behind(case: str, tmp_path: Path) -> None:
    changes, expected = CASES[case]
    keys = {
        "method": "gossip",
        "aggregator": "nnm",
        "rounds": 10,
        "training": {"steps": 1},
        "topology": {"use": "ring", "twins": 6},
        "incidents": script_outages(PAIR),
    }
    result = run_scenario(write_textbook_scenario(tmp_path, **(keys | changes)))
    planned = RunState()
    planned.apply_event(result.of(events.RunPlanned)[0])
    for findings in (assess(Evidence(planned)), load_run(result.folder).findings):
        text = "".join(one.text for one in findings if one.code == codes.ENDS_BEHIND)
        assert [name for name in planned.rows if name in text] == expected


@pytest.mark.slow
@pytest.mark.parametrize("is_alone", [True, False])
@pytest.mark.parametrize(
    "keys",
    [{"aggregator": "push_sum"}, {"knowledge": "distil"}, {"method": "def_kt"}],
    ids=["push-sum", "distil", "def_kt"],
)
def test_returning_twin_ends_behind_only_if_its_neighbours_have_left(
    keys: dict[str, Any], is_alone: bool, tmp_path: Path
) -> None:
    incidents = script_outages(["ct-02"], until=5)
    if is_alone:
        incidents += script_outages(["ct-01", "ct-03"], at=3, until=None)
    ring = {"method": "gossip", "topology": {"use": "ring", "twins": 5}, "training": {"steps": 1}}
    file = write_textbook_scenario(tmp_path, rounds=12, incidents=incidents, **(ring | keys))
    findings = load_run(run_scenario(file).folder).findings
    text = "".join(one.text for one in findings if one.code == codes.ENDS_BEHIND)
    assert re.findall(r"ct-\d+", text) == (["ct-02"] if is_alone else [])


@pytest.mark.slow
@pytest.mark.parametrize(("until", "expected"), [(500, ["ct-02"]), (2, [])])
def test_paired_twin_ends_behind_if_it_is_offline_until_the_others_finish(
    until: int, expected: list[str], tmp_path: Path
) -> None:
    file = write_textbook_scenario(
        tmp_path,
        method="def_kt",
        rounds=10,
        training={"steps": 1},
        topology={"use": "complete", "twins": 4},
        links={"timeout": 0},
        incidents=script_outages(["ct-02"], at=1, until=until, unit="seconds"),
    )
    findings = load_run(run_scenario(file).folder).findings
    text = "".join(one.text for one in findings if one.code == codes.ENDS_BEHIND)
    assert re.findall(r"ct-\d+", text) == expected


@pytest.mark.slow
@pytest.mark.parametrize("aggregator", ["weighted_mean", "nnm"])
def test_robust_cloud_on_lossy_links_is_a_warning_unless_gossip_is_robust(
    aggregator: str, tmp_path: Path
) -> None:
    file = write_textbook_scenario(
        tmp_path,
        method="hybrid",
        cloud="robust",
        aggregator=aggregator,
        topology={"use": "complete", "twins": 4},
        links={"loss": 0.3, "timeout": 0},
    )
    findings = load_run(run_scenario(file).folder).findings
    warnings = [one.text for one in findings if one.code == codes.MISSED_ROUNDS and one.is_grave]
    assert any("robust cloud" in text for text in warnings) == (aggregator == "weighted_mean")


@pytest.mark.slow
def test_twin_that_returns_after_the_server_has_left_ends_behind(tmp_path: Path) -> None:
    incidents = script_outages(["ct-02"]) + script_outages(["cloud"], at=3, until=None)
    result = run_scenario(write_textbook_scenario(tmp_path, rounds=8, incidents=incidents))
    [finding] = [one for one in load_run(result.folder).findings if one.code == codes.ENDS_BEHIND]
    assert re.findall(r"ct-\d+", finding.text) == ["ct-02"]
