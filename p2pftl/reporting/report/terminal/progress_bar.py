"""Show on standard error what a command is doing whenever it has printed nothing for a while.

A terminal gets one line that is redrawn and then erased. A pipe or a file gets ordinary lines. A
live view redraws itself continuously, so nothing is shown beside it.
"""

import os
import shutil
import signal
import sys
import threading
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
TERMINAL_SILENCE = 1.0  # seconds
POLL_SECONDS = 0.25
BAR_WIDTH = 12

_is_showing = threading.Lock()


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
        while not stop.wait(POLL_SECONDS):
            with status_line.lock:
                if stop.is_set() or status_line.seconds_since_last_output() < max_silence:
                    continue
                shown = select_activities_to_show(list_progress())
                if is_terminal:
                    status_line.draw(_format_terminal_line(shown), stream)
                elif shown:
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
