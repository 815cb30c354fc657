"""Long work shows its progress on standard error, and never disturbs other output."""

import io
import re
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import numpy as np
import pytest
import typer
from typer.testing import CliRunner

import p2pftl
from p2pftl.cli.errors import ErrorHandlingGroup
from p2pftl.cli.options import Quiet
from p2pftl.core.utils.progress import (
    Activity,
    format_progress,
    label_activities,
    list_progress,
    track_activity,
    track_items,
)
from p2pftl.core.utils.terminal_text import print_text
from p2pftl.reporting.report.terminal import progress_bar
from tests.support.waiting import wait_for


class FakeTerminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture(autouse=True)
def show_progress_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(progress_bar.PROGRESS_VARIABLE)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr("p2pftl.core.utils.progress.MIN_ACTIVITY_SECONDS", 0)
    for name in ("PIPE_SILENCE", "TERMINAL_SILENCE", "POLL_SECONDS"):
        monkeypatch.setattr(progress_bar, name, 0.005)


def test_remaining_time_estimate_ignores_cached_items() -> None:
    clock = [0.0]
    activity = Activity("studies", lambda: clock[0])
    activity.update(50, 100)
    assert activity.measure_progress().seconds_left is None
    clock[0] = 20.0
    activity.advance(10)
    clock[0] = 21.0
    assert activity.measure_progress().seconds_left == 79.0


def test_progress_bar_is_removed_when_its_loop_raises() -> None:
    before = len(list_progress())
    with suppress(ValueError):
        for _ in track_items("failing", [1, 2]):
            assert len(list_progress()) == before + 1
            raise ValueError
    assert len(list_progress()) == before


@pytest.mark.parametrize("options", [[], ["--quiet"]])
def test_slow_command_shows_progress_on_stderr_unless_quiet(options: list[str]) -> None:
    app = typer.Typer(cls=ErrorHandlingGroup, callback=lambda: None)

    @app.command()
    def work(quiet: Quiet = False) -> None:
        with label_activities("ct-01"), track_activity("steps") as activity:
            activity.update(1, 4)
            if quiet:
                time.sleep(0.3)
            else:
                wait_for(lambda: b"1/4" in sys.stderr.buffer.getvalue())
        print_text(f"quiet: {quiet}")

    result = CliRunner().invoke(app, ["work", *options])
    assert result.stdout == f"quiet: {bool(options)}\n"
    assert ("ct-01: steps 1/4" in result.stderr) == (not options)


def test_progress_line_is_erased_before_other_terminal_output(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    terminal = FakeTerminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    with progress_bar.show_progress(), track_activity("waiting"):
        wait_for(terminal.getvalue)
        print_text("result", terminal)
    assert "waiting" in terminal.getvalue()
    assert "\r\x1b[Kresult\n" in terminal.getvalue()


@pytest.mark.parametrize("is_watched", [True, False])
def test_only_a_watched_activity_stalls_and_only_until_it_advances(is_watched: bool) -> None:
    clock = [0.0]
    activity = Activity("north: training.function", lambda: clock[0], is_watched=is_watched)
    activity.update(1, 9)
    clock[0] = 75.0
    assert activity.measure_progress().stalled_seconds == (75 if is_watched else 0)
    assert ("no batch" in format_progress(activity.measure_progress())) == is_watched
    activity.advance()
    assert not activity.measure_progress().stalled_seconds


@pytest.mark.parametrize("call", [p2pftl.run, p2pftl.compare])
def test_python_api_counts_sites_and_items_while_it_first_reads_datasets(
    call: Callable[..., object], monkeypatch: pytest.MonkeyPatch
) -> None:
    pipe = io.StringIO()
    monkeypatch.setattr(sys, "stderr", pipe)

    class SlowItems(list[Any]):
        def __getitem__(self, index: Any) -> Any:
            wait_for(lambda: re.search(r"1/3.*'b'.* 0/2", pipe.getvalue()))
            raise KeyboardInterrupt

    items = [(np.zeros(2), 0), (np.ones(2), 1)]
    with pytest.raises(KeyboardInterrupt):
        call(data={"a": items, "b": SlowItems(items), "c": items})
