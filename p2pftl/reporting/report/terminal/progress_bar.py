"""Show on standard error what a command is doing whenever it has printed nothing for a while.

A terminal gets one line that is redrawn and then erased. A pipe or a file gets ordinary lines. A
live view redraws itself continuously, so nothing is shown beside it.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TextIO

from p2pftl.core.utils.progress import (
    Progress,
    format_progress,
    list_progress,
    select_activities_to_show,
)
from p2pftl.core.utils.terminal_text import print_text, status_line

PROGRESS_VARIABLE = "P2PFTL_PROGRESS"  # "0" turns the display off
PIPE_SILENCE = 7.0  # seconds; below ten, because a slow import can hold up the thread
MAX_DOUBLINGS = 5  # of the silence in a pipe, with each line about the same activity
TERMINAL_SILENCE = 1.0  # seconds
POLL_SECONDS = 0.25
BAR_WIDTH = 12

_is_showing = threading.Lock()


class PipeSchedule:
    """Spaces out the lines about a long activity, which a pipe cannot redraw."""

    def __init__(self) -> None:
        self._lines: Counter[str] = Counter()

    def claim_line(self, title: str, silence: float) -> bool:
        """Return whether an activity gets a line after `silence` seconds, and count it if so."""
        if silence < PIPE_SILENCE * 2 ** min(self._lines[title], MAX_DOUBLINGS):
            return False
        self._lines[title] += 1
        return True


@contextmanager
def show_progress() -> Iterator[None]:
    """Show tracked activities during a `with` block or a decorated call, which may be nested."""
    is_wanted = sys.stderr is not None and os.environ.get(PROGRESS_VARIABLE) != "0"
    if not (is_wanted and _is_showing.acquire(blocking=False)):
        yield
        return
    stop = threading.Event()
    thread = threading.Thread(target=_report_until, args=(stop, sys.stderr), daemon=True)
    try:
        with status_line.suspend():  # the silence begins now
            thread.start()
        yield
    finally:
        _is_showing.release()
        with status_line.suspend():
            stop.set()


def _report_until(stop: threading.Event, stream: TextIO) -> None:
    """Report progress after each period of silence, until `stop` is set or the stream closes."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # left to the main thread
    with suppress(OSError, ValueError):
        is_terminal = stream.isatty() and os.environ.get("TERM") != "dumb"
        max_silence = TERMINAL_SILENCE if is_terminal else PIPE_SILENCE
        schedule = PipeSchedule()
        while not stop.wait(POLL_SECONDS):
            with status_line.lock:
                silence = status_line.seconds_since_last_output()
                if stop.is_set() or silence < max_silence:
                    continue
                shown = select_activities_to_show(list_progress())
                if is_terminal:
                    status_line.draw(_format_terminal_line(shown), stream)
                elif shown and schedule.claim_line(shown[0].title, silence):
                    print_text("... " + " | ".join(map(format_progress, shown)), stream)


def _format_terminal_line(shown: Sequence[Progress]) -> str:
    """Format activities as one line that fits the terminal, with a bar if there is room."""
    width = shutil.get_terminal_size().columns - 1
    text = " | ".join(map(format_progress, shown))
    if shown and shown[-1].total:
        filled = BAR_WIDTH * shown[-1].done // shown[-1].total
        bar = f" [{'#' * filled:-<{BAR_WIDTH}}]"
        if len(text + bar) <= width:
            text += bar
    return text[:width]
