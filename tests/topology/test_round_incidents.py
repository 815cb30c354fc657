"""Incidents that are placed by round hit exactly those rounds."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import events
from p2pftl.core.errors import ScenarioError
from p2pftl.scenario.load import load_scenario
from tests.support.cases import keep_fast
from tests.support.runs import CliResult
from tests.support.textbook import run_scenario, write_textbook_scenario

ROUNDS_2_AND_3 = {"at": 2, "until": 4, "unit": "rounds"}
OUTAGE = {"kind": "outage", "twin": "ct-02", **ROUNDS_2_AND_3}
LINK = ["ct-01", "ct-02"]


def run_with_incidents(folder: Path, method: str, *incidents: dict[str, Any]) -> CliResult:
    return run_scenario(
        write_textbook_scenario(folder, method=method, rounds=5, incidents=list(incidents))
    )


@pytest.mark.parametrize(
    "method",
    keep_fast(
        ["fedavg", "gossip", "gossip_exact", "hybrid", "def_kt", "clustered", "local"], "gossip"
    ),
)
@pytest.mark.slow
def test_scheduled_twin_absences_hit_the_same_rounds_under_every_method(
    tmp_path: Path, method: str
) -> None:
    join = {"kind": "join", "twin": "ct-01", "at": 2, "unit": "rounds"}
    leave = {"kind": "leave", "twin": "ct-03", "at": 5, "unit": "rounds"}
    result = run_with_incidents(tmp_path, method, OUTAGE, join, leave)
    trained = {(event.twin, event.round) for event in result.of(events.TrainingFinished)}
    done = {(event.twin, event.round) for event in result.of(events.RoundDone)}
    absent = {("ct-01", 0), ("ct-02", 1), ("ct-02", 2), ("ct-03", 4)}
    assert done - trained == absent
    assert not absent & {
        (twin, mean.round) for mean in result.of(events.CloudMerged) for twin in mean.twins
    }
    assert result.summary["missed_rounds"] == {
        "ct-01": {"join": 1},
        "ct-02": {"outage": 2},
        "ct-03": {"leave": 1},
    }


@pytest.mark.slow
def test_random_twin_dropout_removes_same_number_of_twins_in_each_round(tmp_path: Path) -> None:
    absences = {"kind": "absences", "share": 0.5, "length": 1, "until": 5, "unit": "rounds"}
    means = run_with_incidents(tmp_path, "fedavg", absences).of(events.CloudMerged)
    assert [len(mean.twins) for mean in means] == [2, 2, 2, 2, 4]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "incident", "per_round"),
    [
        ("gossip", {"kind": "cut_link", "link": LINK}, 2),
        ("gossip", {"kind": "partition", "groups": [LINK]}, 4),
        ("fedavg", {"kind": "outage", "twin": "cloud"}, 4),
    ],
)
def test_simulated_network_fault_drops_messages_only_in_its_scheduled_rounds(
    tmp_path: Path, method: str, incident: dict[str, Any], per_round: int
) -> None:
    sent = run_with_incidents(tmp_path, method, incident | ROUNDS_2_AND_3).of(events.MessageSent)
    assert Counter(message.round for message in sent if message.lost) == {
        1: per_round,
        2: per_round,
    }


@pytest.mark.slow
def test_simulated_twin_and_link_slowdowns_apply_only_in_their_scheduled_rounds(
    tmp_path: Path,
) -> None:
    scanner = {**OUTAGE, "kind": "slow_scanner", "factor": 3}
    link = {"kind": "slow_link", "link": LINK, "factor": 3, **ROUNDS_2_AND_3}
    result = run_with_incidents(tmp_path, "gossip", scanner, link)
    trainings = [one.until - one.t for one in result.of(events.TrainingStarted, "ct-02")]
    sent = result.of(events.MessageSent, "ct-02")
    transits = [one.arrives - one.t for one in sent if one.arrives and one.to == "ct-01"]
    for times in (trainings, transits):
        assert [round(time / times[0]) for time in times] == [1, 3, 3, 1, 1]


@pytest.mark.parametrize("times", [{"at": 0}, {"at": 1.5}, {"until": 2}])
def test_simulated_outage_with_invalid_round_numbers_is_refused(
    tmp_path: Path, times: dict[str, float]
) -> None:
    with pytest.raises(ScenarioError, match=r"E121.* round"):
        load_scenario(write_textbook_scenario(tmp_path, incidents=[OUTAGE | times]))
