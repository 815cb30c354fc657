"""Test the run state that the live view, the log lines and the summary share."""

import random
import subprocess
import sys
from dataclasses import replace

import pytest

from p2pftl.core import codes
from p2pftl.core import events as fact
from p2pftl.reporting.results.checks import assess
from p2pftl.reporting.results.evidence import Evidence
from p2pftl.reporting.results.formatting import (
    format_bytes,
    format_difference,
    format_metric,
    format_scanner,
    format_seconds,
    format_wall_time,
)
from p2pftl.reporting.results.run_state import RunState
from tests.support.reporting.staged import MESSAGE, staged


def folded(stream):
    board = RunState()
    for event in stream:
        board.apply_event(event)
    return board


def test_run_state_counts_sent_bytes_and_lost_messages():
    stream = staged()
    sent = [event for event in stream if isinstance(event, fact.MessageSent)]
    board = folded(stream)
    assert board.bytes == MESSAGE * len(sent) == sum(row.sent for row in board.all_participants())
    assert board.messages_lost == sum(event.arrives is None for event in sent)


def test_displayed_split_stays_test_while_every_evaluation_includes_a_test():
    board = RunState()
    shown = []
    for event in staged():
        if not isinstance(event, fact.Scored):
            board.apply_event(event)
        elif event.split == "test":
            for split in ("validation", "test"):
                board.apply_event(replace(event, split=split))
                shown.append(board.split)
    assert len(shown) > 4
    assert {*shown[1:]} == {"test"}


def test_live_site_shows_test_scores_after_kills_between_its_two_scores():
    planned = staged()[0]
    live = {"site": "north", "twins": ["ct-01"]}
    state = RunState()
    state.apply_event(replace(planned, facts={**planned.facts, "live": live, "incidents": []}))
    for number in range(4):
        scored = fact.Scored(
            t=float(number), twin="ct-01", round=number, split="validation", metrics={"loss": 1.0}
        )
        state.apply_event(scored)
        is_killed = number in (1, 2)
        if not is_killed:
            state.apply_event(replace(scored, split="test"))
    assert state.split == "test"


def test_run_progress_is_monotonic_and_ends_at_one():
    board, last = RunState(), 0.0
    for event in staged():
        board.apply_event(event)
        assert last <= board.progress <= 1.0 + 1e-12
        last = board.progress
    assert last == 1.0
    assert board.mean_round == board.rounds == 12


def test_run_state_treats_zero_based_and_one_based_rounds_alike():
    one = [
        fact.RunPlanned(
            t=0.0,
            name="x",
            seed=1,
            rounds=2,
            classes=(),
            synthetic=False,
            facts={"twins": {"a": {}}},
        )
    ]
    shown = []
    for base in (0, 1):
        done = [
            fact.TrainingStarted(t=1.0, twin="a", round=base, until=2.0),
            fact.RoundDone(t=2.0, twin="a", round=base, bytes_sent=0, heard=0),
        ]
        shown.append(folded(one + done).rows["a"].round)
    assert shown == [1, 1]


def test_run_state_tolerates_missing_and_shuffled_events():
    stream = staged(lost=True)
    for seed in range(25):
        chance = random.Random(seed)
        some = chance.sample(stream, chance.randrange(len(stream)))
        board = folded(some)
        assert 0.0 <= board.progress <= 1.0


def test_run_state_tracks_twin_outage_crash_restart_and_completion():
    seen = {"ct-03": [], "ct-05": [], "ct-08": [], "cloud": []}
    board = RunState()
    for event in staged():
        board.apply_event(event)
        for name, states in seen.items():
            row = board.cloud if name == "cloud" else board.rows.get(name)
            if row is not None and (not states or states[-1] != row.state):
                states.append(row.state)
    assert "down" in seen["ct-03"]
    assert seen["ct-03"][-1] == "done"
    assert "crashed" in seen["ct-05"]
    assert board.rows["ct-05"].incarnation == 2
    assert seen["ct-08"][0] == "not yet"
    assert seen["ct-08"][-1] == "done"
    assert "down" in seen["cloud"]
    assert seen["cloud"][-1] != "down"


def test_run_is_marked_degraded_only_by_unscripted_failures():
    assert not folded(staged()).degraded
    assert folded(staged(lost=True)).degraded


def make_run_planned(*incidents):
    return fact.RunPlanned(
        t=0.0,
        name="x",
        seed=1,
        rounds=3,
        classes=(),
        synthetic=False,
        facts={
            "twins": {"a": {}, "b": {}, "c": {}},
            "cloud": {"use": "fedavg"},
            "incidents": incidents,
        },
    )


def test_run_state_attributes_incident_to_all_twins_listed_in_plan():
    text = "The link a - b is cut from 1 s to 2 s."
    plan = make_run_planned(
        {"kind": "cut_link", "twins": ("a", "b"), "at": 1.0, "until": 2.0, "text": text}
    )
    began = fact.IncidentBegan(t=1.0, twin="a", kind="cut_link", text=text)
    assert folded([plan]).affected_twins(began) == ("a", "b")
    assert folded([]).affected_twins(began) == ("a",)


@pytest.mark.parametrize(
    ("kind", "twins", "said"),
    [
        ("outage", ("a",), "a is back"),
        ("outage", ("cloud",), "the cloud is back"),
        ("cut_link", ("a", "b"), "the link a - b is back to normal"),
        ("partition", ("a", "b", "c"), "the network is whole again"),
        ("hu_drift", ("a",), "over: it drifts"),
    ],
)
def test_incident_end_notice_describes_recovery_per_incident_kind(kind, twins, said):
    plan = make_run_planned(
        {"kind": kind, "twins": twins, "at": 1.0, "until": 2.0, "text": "it drifts"}
    )
    events = [
        cls(t=t, twin=twins[0], kind=kind, text="it drifts")
        for t, cls in ((1.0, fact.IncidentBegan), (2.0, fact.IncidentEnded))
    ]
    assert [note.text for note in folded([plan, *events]).notes] == ["it drifts", said]


def test_run_progress_counts_departed_twin_as_finished():
    board = folded(
        [
            make_run_planned(),
            fact.IncidentBegan(t=1.0, twin="a", kind="leave", text="a leaves"),
            fact.TwinDone(t=2.0, twin="a", rounds=1, model=""),
        ]
    )
    assert board.rows["a"].state == "left"
    assert board.progress == pytest.approx(1 / 3)


def test_run_state_excludes_cloud_from_twin_rows_and_progress():
    board = folded(
        [
            make_run_planned(),
            fact.CloudMerged(t=1.0, twin="cloud", round=2, twins=("a",), samples=3),
        ]
    )
    board.apply_event(fact.IncidentBegan(t=1.0, twin="cloud", kind="outage", text="off"))
    assert board.progress == 0.0
    assert set(board.rows) == {"a", "b", "c"}


def test_run_state_adds_notice_for_rejected_training():
    board = folded(
        [
            make_run_planned(),
            *(
                fact.TrainingRejected(t=1.0, twin="a", round=k, reason="not finite")
                for k in range(3)
            ),
        ]
    )
    (note,) = board.notes
    assert (note.text.rpartition(": ")[2], note.count) == ("not finite", 3)


def test_run_state_collapses_repeated_notices_with_count():
    board = RunState()
    for i in range(5):
        board.apply_event(fact.CloudMissed(t=float(i), twin=f"ct-0{i}", round=4))
    assert [note.count for note in board.notes] == [5]


@pytest.mark.parametrize(
    ("shown", "expected"),
    [
        (format_bytes(0), "0 B"),
        (format_bytes(999), "999 B"),
        (format_bytes(999.7), "1.00 kB"),
        (format_bytes(48_200), "48.2 kB"),
        (format_bytes(9_996), "10.0 kB"),
        (format_bytes(3.2e6), "3.20 MB"),
        (format_bytes(999_600), "1.00 MB"),
        (format_bytes(5e15), "5000 TB"),
        (format_seconds(0.25), "0.25 s"),
        (format_seconds(154.21), "154.2 s"),
        (format_seconds(12_340), "12,340 s"),
        (format_seconds(None), "-"),
        (format_wall_time(42), "0:42"),
        (format_wall_time(3723), "1:02:03"),
        (format_wall_time(None), "-:--"),
        (format_wall_time(float("inf")), "-:--"),
        (format_metric(None), "-"),
        (format_metric(float("nan")), "-"),
        (format_metric(0.7131), "0.713"),
        (format_difference(0.1), "+0.100"),
        (format_difference(-0.1), "-0.100"),
        (format_scanner({"vendor": "GE", "kernel": "bone", "dose": 0.5}), "GE bone 0.5x"),
        (format_scanner(None), ""),
        (format_scanner({}), ""),
    ],
)
def test_formatters_round_values_and_append_units(shown, expected):
    assert shown == expected


@pytest.mark.slow
def test_reporting_modules_import_no_heavy_dependencies():
    names = [
        "results.run_state",
        "results.history",
        "results.event_log",
        "report.terminal.console_log",
        "results.summary",
        "report.pages.run_report",
        "results.ray_metrics",
        "report.narrative",
        "results.formatting",
    ]
    code = "import sys;" + ";".join(f"import p2pftl.reporting.{name}" for name in names)
    code += ";print(sorted({'ray','rich','torch','pydantic','matplotlib'} & set(sys.modules)))"
    assert (
        subprocess.run(
            [sys.executable, "-c", code], capture_output=True, text=True, check=True
        ).stdout.strip()
        == "[]"
    )


def test_run_state_adds_one_notice_when_cloud_splits_twins_into_clusters():
    def answered(*groups):
        stream = [
            fact.CloudMerged(
                t=float(at), twin="cloud", round=at, twins=("a", "b"), samples=3, groups=now
            )
            for at, now in enumerate(groups)
        ]
        return folded([make_run_planned(), *stream])

    whole, parted = (("a", "b"),), (("a",), ("b",))
    assert not [note for note in answered(whole, whole).notes if "model" in note.text]
    board = answered(whole, parted, parted)
    (text,) = [note.text for note in board.notes if "model" in note.text]
    assert "2 models" in text
    assert text.endswith("a; b")
    assert board.cloud_groups == parted


@pytest.mark.parametrize("missing", ["ct-02", "ct-03"])
def test_live_site_qualifies_missed_rounds_only_for_twins_of_other_sites(missing: str) -> None:
    planned = staged()[0]
    live = {"site": "north", "twins": ["ct-01", "ct-02"]}
    state = RunState()
    state.apply_event(replace(planned, facts={**planned.facts, "live": live, "incidents": []}))
    state.apply_event(
        fact.Merged(t=1.0, twin="ct-01", round=0, weights={}, staleness=0.0, missing=(missing,))
    )
    (warning,) = (one.text for one in assess(Evidence(state)) if one.code == codes.MISSED_ROUNDS)
    assert f"{missing} missed 1 round" in warning
    assert ("this site" in warning) == (missing not in live["twins"])
