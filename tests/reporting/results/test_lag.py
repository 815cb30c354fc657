"""A twin that ends behind is a finding, which the plan predicts."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import codes, events
from p2pftl.policies.robust import GeometricMedian, NearestNeighbourMixing
from p2pftl.reporting.results.checks import assess
from p2pftl.reporting.results.evidence import Evidence
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.reporting.results.lag import LagTracker
from p2pftl.reporting.results.plan_facts import PlanInfo
from p2pftl.reporting.results.run_state import RunState
from p2pftl.topology.topologies import Ring
from tests.support.textbook import run_scenario, write_textbook_scenario
from tests.support.toys import simulate, toy
from tests.support.tracer import Tracer

PAIR = ["ct-02", "ct-03"]


# The weights of nnm differ between the parameters, and its event has only their mean.
@pytest.mark.parametrize(
    ("rule", "error"), [(NearestNeighbourMixing(), 1), (GeometricMedian(), 0.01)]
)
def test_lag_equals_the_training_that_the_models_lack(
    rule: Any, error: float, tmp_path: Path
) -> None:
    absent = {name: [(2, 8)] for name in PAIR}
    run = toy(Ring(twins=6).build(1), rounds=12, task=Tracer, aggregator=rule, absent_rounds=absent)
    outcome = simulate(run, tmp_path)
    tracker = LagTracker(PlanInfo.from_mapping({"twins": {name: {} for name in run.names}}))
    for event in outcome.events:
        tracker.apply_event(event)
    held = {name: model.sum() for name, model in outcome.vectors.items()}
    lags = {name: max(held.values()) - held[name] for name in PAIR}
    assert {name: tracker.find_lags()[name] for name in PAIR} == pytest.approx(lags, abs=error)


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
@pytest.mark.slow_after_first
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
def test_twin_that_returns_after_the_server_has_left_ends_behind(tmp_path: Path) -> None:
    incidents = script_outages(["ct-02"]) + script_outages(["cloud"], at=3, until=None)
    result = run_scenario(write_textbook_scenario(tmp_path, rounds=8, incidents=incidents))
    [finding] = [one for one in load_run(result.folder).findings if one.code == codes.ENDS_BEHIND]
    assert "ct-02 by about 5" in finding.text
