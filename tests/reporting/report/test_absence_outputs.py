"""Every view of a run shows an absence while it lasts, whether in seconds or in rounds."""

import json
import logging
import math
import re

import pytest

from p2pftl.core import events
from p2pftl.reporting.report.pages.replay import build_replay
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.reporting.results.run_state import RunState
from p2pftl.simulation.ray import actor_log
from p2pftl.topology.incidents import Outage
from tests.support.runs import CliResult
from tests.support.textbook import run_scenario, write_textbook_scenario
from tests.support.toys import toy

OUTAGES = {"rounds": {"at": 2, "until": 5}, "seconds": {"at": 3, "until": 14}}


@pytest.fixture(scope="module", params=OUTAGES)
def run(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> CliResult:
    outage = {"kind": "outage", "twin": "ct-04", "unit": request.param, **OUTAGES[request.param]}
    keys = {"rounds": 8, "links": {"timeout": 0}, "training": {"steps": 3}, "incidents": [outage]}
    folder = tmp_path_factory.mktemp("absence")
    return run_scenario(write_textbook_scenario(folder, method="gossip", **keys))


@pytest.mark.slow
def test_live_state_is_absent_while_the_others_train(run: CliResult) -> None:
    state = RunState()
    is_absent = []
    for event in run.of(events.Event):
        state.apply_event(event)
        if isinstance(event, events.TrainingFinished) and event.twin == "ct-01":
            is_absent.append(state.rows["ct-04"].state in ("absent", "down"))
    assert is_absent[:4] == [False, True, True, True]
    assert not is_absent[-1]


@pytest.mark.quick_cases(1)
def test_progress_lines_name_the_absent_twin_and_its_return(run: CliResult) -> None:
    assert re.search(r"round \d/8: .*ct-04 absent(?s:.*)ct-04 is back", run.out)


def test_replay_has_one_period_offline(run: CliResult) -> None:
    replay = build_replay(load_run(run.folder))
    assert replay is not None
    [node] = [one for one in json.loads(replay.data)["nodes"] if one["name"] == "ct-04"]
    assert [condition for _, condition in node["conditions"]] == ["online", "offline", "online"]


def test_actor_log_has_both_kinds_of_absence_in_order(caplog: pytest.LogCaptureFixture) -> None:
    run = toy(rounds=4, incidents=[Outage("ct-01", 10, 20)], absent_rounds={"ct-01": [(1, 3)]})
    participant = run.simulate("ct-01")
    log = actor_log.SimulationLog()
    log.start(["ct-01"], run.simulated_network)
    with caplog.at_level(logging.INFO, actor_log.logger.name):
        step = participant.start_peer()
        while not step.done:
            step = participant.advance(math.inf)
            log.log_step(step, math.inf)
    assert re.search(r"(?s)at 10.0 s.*at 20.0 s.*round 2 it sits out.*catches up", caplog.text)
