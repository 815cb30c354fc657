"""Name the twins whose own function makes no progress in the log of a run."""

import logging
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from p2pftl.core.utils.progress import format_progress, list_progress

logger = logging.getLogger(__name__)

POLL_SECONDS = 2.0


@contextmanager
def log_stalled_functions() -> Iterator[None]:
    """Within a `with` block, log each function of a twin once when it stalls."""
    stop = threading.Event()
    thread = threading.Thread(target=_watch_until, args=(stop,), daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _watch_until(stop: threading.Event) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # left to the main thread
    reported: set[str] = set()
    while not stop.wait(POLL_SECONDS):
        stalled = {one.title: one for one in list_progress() if one.stalled_seconds}
        for title in sorted(stalled.keys() - reported):
            logger.warning(format_progress(stalled[title]))
        reported = set(stalled)
