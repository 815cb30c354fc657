"""What a scenario scripted is its story, and red is for what nobody planned."""

import io

import pytest
from rich.console import Console

from p2pftl.core import events
from p2pftl.reporting.report.figures.exchange import list_timeline
from p2pftl.reporting.report.pages.story import tell_story, tell_unscripted_events
from p2pftl.reporting.report.terminal.live import LiveDisplay
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.twin.transport.messages import DISHONEST_CODES
from tests.support.reporting.run_reports import recorded


def plan(**facts):
    facts |= {"twins": {"north": {}, "south": {}}, "policies": {"exchange": "records"}}
    return events.RunPlanned(
        t=0.0, name="x", seed=1, rounds=2, classes=(), synthetic=True, facts=facts
    )


def script(kind, at=0.0):
    return {"incidents": [{"kind": kind, "twins": ["south"], "at": at, "until": 9.0, "text": ""}]}


MISS = events.Merged(t=2.0, twin="north", round=0, weights={}, staleness=0.0, missing=("south",))
FORGERY = events.MessageRefused(
    t=2.0, twin="north", sender="south", round=0, code=min(DISHONEST_CODES), reason=""
)
QUARANTINE = events.DeviceChanged(
    t=2.0, twin="south", lifecycle="quarantined", status="fail", reason="", quality=0.0, health={}
)
DRIFT = events.IncidentBegan(t=1.0, twin="south", kind="hu_drift", text="")
ATTACK = {"attacks": {"south": ["forge"]}}


@pytest.mark.parametrize(
    ("facts", "event", "is_scripted"),
    [
        (script("outage"), MISS, True),
        (script("slow_scanner"), MISS, True),
        (script("slow_scanner") | {"deadline_warnings": ["too short"]}, MISS, False),
        (script("outage", at=5.0), MISS, False),
        (script("hu_drift"), MISS, False),
        ({}, MISS, False),
        (ATTACK, FORGERY, True),
        ({"attacks": {"north": ["forge"]}}, FORGERY, False),
    ],
)
def test_report_has_a_finding_in_either_story_or_problems(tmp_path, facts, event, is_scripted):
    run = load_run(recorded(tmp_path, [plan(**facts), event]))
    assert ("south" in " ".join(tell_story(run)).lower()) == is_scripted
    assert any("south" in one.text for one in run.findings if one.is_grave) != is_scripted


def test_quarantines_are_told_with_their_cause_and_cost_on_the_run_s_clock(tmp_path):
    entries = [
        (-40.0, "created", {}),
        (-20.0, "quarantine", {"since": -22.0, "until": -10.0, "reason": "rings"}),
        (6.0, "quarantine", {"since": 4.0, "until": 10.0, "reason": "HU above baseline"}),
        (8.0, "maintained", {"kind": "water_cal"}),
        (14.0, "quarantine", {"since": 12.0, "until": None, "reason": "more noise"}),
    ]
    log = [{"n": n, "t": t, "kind": k, "data": data} for n, (t, k, data) in enumerate(entries)]
    planned = plan()
    planned.facts["twins"]["south"]["device"] = {"day_s": 2.0}
    stream = [
        planned,
        events.IncidentBegan(t=1.0, twin="south", kind="hu_drift", text="It drifts from 1 s on."),
        *(events.UpdateWithheld(t=t, twin="south", round=int(t), reason="") for t in (7, 15, 16)),
        events.DeviceLogged(t=20.0, twin="south", entries=tuple(log)),
    ]
    run = load_run(recorded(tmp_path, stream))
    assert tell_story(run) == [
        "It drifts from 1 s on. That is day 0.5 of the run, and day 20.5 on the scanner's page."
        " The scanner of south was quarantined at 6.00 s (HU above baseline), was serviced at"
        " 8.00 s, and returned at 10.0 s. Its twin withheld 1 update."
    ]
    early, late = tell_unscripted_events(run)
    assert "quarantined 10 days before the learning began (rings)" in early
    assert late.endswith("(more noise), and did not return. Its twin withheld 2 updates.")
    [(_, _, chart)] = list_timeline(run)
    assert [one[1:4] for one in chart.periods if one.participant == "south"][1:] == [
        ("other incident", 1.0, 8.0),
        ("quarantined", 6.0, 10.0),
        ("service", 8.0, 8.0),
        ("quarantined", 14.0, 20.0),
    ]


@pytest.mark.parametrize(
    ("stream", "is_red"),
    [
        ([plan(), events.Crashed(t=1.0, twin="south", incarnation=1, scripted=True)], False),
        ([plan(), events.Crashed(t=1.0, twin="south", incarnation=1, scripted=False)], True),
        ([plan(**ATTACK), FORGERY], False),
        ([plan(), FORGERY], True),
        ([plan(), DRIFT, QUARANTINE], False),
        ([plan(), QUARANTINE], True),
    ],
)
def test_terminal_is_red_only_for_the_unplanned(stream, is_red):
    console = Console(file=io.StringIO(), width=120)
    view = LiveDisplay(console)
    for event in stream:
        view(event)
    assert any("red" in str(part.style) for part in console.render(view.draw(120, 30))) == is_red
