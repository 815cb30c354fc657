"""A missed round is called scripted only if the scenario scripts it."""

import re
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import codes
from p2pftl.core.findings import Level
from p2pftl.policies.pace import Synchronous
from p2pftl.reporting.results.checks import assess
from p2pftl.reporting.results.evidence import Evidence
from p2pftl.topology.incidents import Outage, SlowScanner
from p2pftl.topology.topologies import Ring
from tests.support.reporting.toy_state import build_run_state
from tests.support.toys import simulate, toy


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"incidents": [Outage("ct-02", 0.6, 4.0)]}, {Level.SCRIPTED: {"ct-02"}}),
        ({"incidents": [SlowScanner("ct-02", 0.0, 0.4, 4.0)]}, {Level.SCRIPTED: {"ct-02"}}),
        (
            {"incidents": [Outage("ct-02", 0.1, 1.8)], "speeds": {"ct-03": 0.5}},
            {Level.SCRIPTED: {"ct-02"}, Level.NOTE: {"ct-03"}},
        ),
        ({"speeds": {"ct-02": 0.2}}, {Level.WARNING: {"ct-02"}}),
    ],
    ids=["outage", "slow scanner", "late after waiting", "slow without an incident"],
)
def test_only_the_twin_of_an_incident_misses_rounds_as_scripted(
    keys: dict[str, Any], expected: dict[Level, set[str]], tmp_path: Path
) -> None:
    run = toy(Ring(twins=5).build(1), rounds=8, pace=Synchronous(1.0), **keys)
    state = build_run_state(run, simulate(run, tmp_path))
    named = {
        finding.level: {*re.findall(r"ct-\d+", finding.text)}
        for finding in assess(Evidence(state))
        if finding.code == codes.MISSED_ROUNDS
    }
    assert named == expected
