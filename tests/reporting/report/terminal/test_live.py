"""The live view and the replay."""

import io
import re

import pytest
from rich.console import Console

from p2pftl.core.utils.progress import Progress, add_progress_source
from p2pftl.reporting.report.terminal.console_log import PlainDisplay, QuietDisplay
from p2pftl.reporting.report.terminal.live import LiveDisplay, choose_display
from tests.support.cases import keep_fast
from tests.support.reporting.staged import staged
from tests.support.reporting.terminal import screen, terminal


def fed(until=None, **options):
    live = LiveDisplay(terminal(), now=lambda: 0.0)
    for event in staged(**options):
        if until is not None and event.t > until:
            break
        live(event)
    return live


@pytest.mark.parametrize("width", keep_fast([60, 72, 80, 100, 120, 200], 60, 120))
@pytest.mark.parametrize("height", [12, 24, 50])
@pytest.mark.parametrize("until", [0.0, 30.0, 99.0, None])
def test_live_view_fits_terminal_size(width, height, until):
    live = fed(until)
    live.show_dashboard("http://127.0.0.1:8265")
    lines = screen(live, width, height)
    assert len(lines) <= height - 1
    assert max(map(len, lines)) <= width


def test_live_view_row_shows_twin_scanner_state_scores_and_traffic():
    lines = screen(fed(99.0), 120, 40)
    row = next(line for line in lines if line.startswith(" ct-01"))
    assert re.search(
        r"SIEMENS bone 1x +● training +8/12 +0\.618 +[^.]*sites"
        r" +0\.792 [▁▂▃▄▅▆▇█]+ +ct-02 08 +868 kB +0\.20 s",
        row,
    )
    assert any("▼ down" in line and "PHILIPS" in line for line in lines)
    assert any("#2" in line for line in lines)
    assert any(line.startswith(" cloud") and "fedavg every 4" in line for line in lines)
    assert any("the process of ct-05 is killed" in line for line in lines)
    assert "synthetic data" in lines[0]


def test_live_view_at_80_columns_abbreviates_vendor_without_truncating_numbers():
    lines = screen(fed(99.0), 80, 24)
    table = [line for line in lines if re.match(r" (ct-\d|cloud)", line)]
    assert len(table) == 9
    assert not any("…" in line for line in table)
    assert "PHI standard 0.25x" in "\n".join(table)


@pytest.mark.slow
def test_live_view_of_1000_twins_shows_subset_and_counts_hidden_rows():
    live = fed(20.0, twins=1000, rounds=2)
    lines = screen(live, 100, 30)
    assert len(lines) <= 29
    shown = [line for line in lines if line.startswith(" ct-")]
    assert any(f"and {1000 - len(shown)} more" in line for line in lines)
    assert any("ct-1000" in line for line in shown), "a twin that has not joined yet is of interest"


def test_live_view_shows_startup_status_until_first_twin_event():
    live = LiveDisplay(terminal(), now=lambda: 0.0)
    live.show_status("starting Ray")
    with add_progress_source(lambda: [Progress("studies", 12, 96, 2.0, 13.5)]):
        text = "\n".join(screen(live, 80, 24))
    assert "starting Ray" in text
    assert "studies 12/96, 0:14 left" in text
    assert "studies" not in "\n".join(screen(live, 80, 24))
    planned, *later = staged()
    live(planned)
    assert "starting" in "\n".join(screen(live, 80, 24)), (
        "after the plan the actors still have to start"
    )
    live(later[0])
    assert "starting" not in "\n".join(screen(live, 80, 24))


def test_live_view_renders_in_background_thread_while_events_arrive():
    console = terminal()
    with LiveDisplay(console) as live:
        for event in staged():
            live(event)
    text = console.file.getvalue()
    assert "quickstart" in text
    assert "test accuracy" in text
    assert "Traceback" not in text


def test_choose_display_honours_quiet_and_uses_plain_for_pipe_or_narrow_terminal():
    assert isinstance(choose_display(quiet=True), QuietDisplay)
    assert isinstance(choose_display(console=Console(file=io.StringIO())), PlainDisplay)
    assert isinstance(choose_display(console=terminal(40, 20)), PlainDisplay)


def test_live_view_escapes_rich_markup_in_names():
    from p2pftl.core import events

    live = LiveDisplay(terminal(), now=lambda: 0.0)
    live(
        events.RunPlanned(
            t=0.0,
            name="[bold]x[/bold]",
            seed=1,
            rounds=1,
            classes=(),
            synthetic=False,
            facts={"twins": {"[red]": {}}},
        )
    )
    live(events.IncidentBegan(t=1.0, twin="[red]", kind="outage", text="[link=x]off[/link]"))
    text = "\n".join(screen(live, 100, 20))
    assert "[bold]x[/bold]" in text
    assert "[red]" in text
    assert "[link=x]off[/link]" in text
