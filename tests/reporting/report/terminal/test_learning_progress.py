"""Test how the terminal shows the spread of class statistics and the age of scores."""

import re

import pytest

from p2pftl.core import events
from p2pftl.reporting.report.terminal.console_log import describe_run_progress
from p2pftl.reporting.report.terminal.live import LiveDisplay
from tests.support.reporting.terminal import screen, terminal

TWINS = ("ct-01", "ct-02", "ct-03")


def start_display(**policies: str) -> LiveDisplay:
    live = LiveDisplay(terminal(), now=lambda: 0.0)
    facts = {"twins": {name: {} for name in TWINS}, "policies": policies}
    live(
        events.RunPlanned(
            t=0.0, name="run", seed=1, rounds=4, classes=(), synthetic=True, facts=facts
        )
    )
    for twin in TWINS:
        live(events.TrainingStarted(t=0.0, twin=twin, round=0, until=1.0))
    return live


def merge_records(live: LiveDisplay, twin: str, sites: int) -> None:
    weights = dict.fromkeys([name for name in TWINS if name != twin][: sites - 1], 1 / sites)
    live(events.Merged(t=1.0, twin=twin, round=0, weights=weights, staleness=0.0))


def finish_round(live: LiveDisplay, number: int, accuracy: float | None) -> None:
    for twin in TWINS:
        if accuracy is not None:
            metrics = {"accuracy": accuracy}
            live(events.Scored(t=1.0, twin=twin, round=number, split="test", metrics=metrics))
        live(events.RoundDone(t=1.0, twin=twin, round=number, bytes_sent=0, heard=0))


@pytest.mark.parametrize("width", [60, 80, 120])
def test_progress_display_shows_from_how_many_sites_each_twin_has_learnt(width: int) -> None:
    live = start_display(exchange="records")
    for sites in (1, 2, 2, 3):
        merge_records(live, "ct-01", sites)
    merge_records(live, "ct-02", 1)
    text = "\n".join(screen(live, width, 24))
    assert re.search(r"ct-01 .* 1→2→3 sites", text)
    assert re.search(r"ct-02 .* 1 site ", text)
    assert "3 of 3 sites (ct-02: 1)" in describe_run_progress(live.run_state)


def test_progress_display_shows_site_count_when_twins_average_models() -> None:
    assert "learnt from" in "\n".join(screen(start_display(), 120, 24))


def test_round_without_evaluation_does_not_show_last_score_as_new() -> None:
    live = start_display()
    finish_round(live, 0, 0.75)
    finish_round(live, 1, None)
    lines = [line for line in screen(live, 80, 24) if "0.750" in line]
    assert len(lines) == 1 + len(TWINS)
    assert all(re.search(r"0\.750 (in )?round 1", line) for line in lines)
    assert "0.750" not in describe_run_progress(live.run_state)

    finish_round(live, 2, 0.875)
    assert not re.search(r"0\.875 (in )?round", "\n".join(screen(live, 80, 24)))
    assert "0.875" in describe_run_progress(live.run_state)
