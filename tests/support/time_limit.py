"""A pytest plugin that fails a test at its time limit, and reports what the test waited for.

The limits are those of pytest-timeout, but neither of its own methods fits. Its signal is SIGALRM,
whose timer a run with a time limit takes. Its thread ends the whole process, so pytest-xdist can
only report that a worker has crashed.
"""

import asyncio
import faulthandler
import os
import signal
import sys
import threading
import traceback
from collections.abc import Generator, Iterator
from contextlib import suppress
from types import FrameType
from typing import Any

import psutil
import pytest
from pytest_timeout import Settings, is_debugging

INTERRUPT = signal.SIGUSR2  # p2pftl neither handles nor blocks this signal
INTERRUPTS = 4  # the code that cleans up after the first one may wait again, as `with Popen` does
CLEANUP_SECONDS = 10.0  # between two interrupts
FRAMES_SHOWN = 6  # of each other thread
COMMAND_LENGTH = 160  # characters shown of a child's command line


class Watchdog:
    """Interrupts the main thread at the limit, and ends the process if that does not help."""

    def __init__(self, item: pytest.Item, seconds: float) -> None:
        self.seconds = seconds
        self._config = item.config
        self._cancelled = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        signal.signal(INTERRUPT, self._fail)
        self._thread.start()
        # Neither the thread nor the handler runs while native code holds the interpreter lock.
        _exit_later(item.config, seconds + INTERRUPTS * CLEANUP_SECONDS)

    def cancel(self) -> None:
        """Stop watching."""
        faulthandler.cancel_dump_traceback_later()
        self._cancelled.set()
        self._thread.join()

    def _watch(self) -> None:
        pause = self.seconds
        for _ in range(INTERRUPTS):
            if self._cancelled.wait(pause) or is_debugging():
                return
            signal.pthread_kill(threading.main_thread().ident, INTERRUPT)
            pause = CLEANUP_SECONDS

    def _fail(self, number: int, frame: FrameType | None) -> None:
        __tracebackhide__ = True
        if self._cancelled.is_set():
            return
        self._config.stash[_WAS_STUCK] = True
        summary = (
            f"the test is stuck: it has not ended within {self.seconds:g} s\n"
            "on a very slow machine, raise the limit: make test TESTS=--timeout=600"
        )
        details = [*_describe_tasks(), *_describe_threads(self._thread), *_describe_children()]
        pytest.fail("\n".join([summary, *details]))


_WATCHDOG = pytest.StashKey[Watchdog]()
_STDERR = pytest.StashKey[int]()
_WAS_STUCK = pytest.StashKey[bool]()


def pytest_configure(config: pytest.Config) -> None:
    """Keep the real standard error, which pytest redirects during a test."""
    config.stash[_STDERR] = os.dup(2)


def pytest_unconfigure(config: pytest.Config) -> None:
    """Do not wait for ever at exit for a thread that a stuck test has left behind."""
    if config.stash.get(_WAS_STUCK, False):
        _exit_later(config, CLEANUP_SECONDS)


def _exit_later(config: pytest.Config, seconds: float) -> None:
    """Print the tracebacks of all threads after `seconds`, and exit with code 1."""
    if not is_debugging():
        faulthandler.dump_traceback_later(seconds, exit=True, file=config.stash[_STDERR])


@pytest.hookimpl
def pytest_timeout_set_timer(item: pytest.Item, settings: Settings) -> bool:
    """Start a watchdog in place of pytest-timeout's timer."""
    item.stash[_WATCHDOG] = Watchdog(item, settings.timeout)
    return True


@pytest.hookimpl
def pytest_timeout_cancel_timer(item: pytest.Item) -> bool:
    """Cancel the watchdog, as pytest-timeout requests when a test has ended or failed."""
    if watchdog := item.stash.get(_WATCHDOG, None):
        watchdog.cancel()
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Give the teardown a limit of its own, because a failure has cancelled the first one."""
    if watchdog := item.stash.get(_WATCHDOG, None):
        watchdog.cancel()
        item.stash[_WATCHDOG] = Watchdog(item, watchdog.seconds)
    try:
        return (yield)
    finally:
        pytest_timeout_cancel_timer(item)


def _describe_tasks() -> Iterator[str]:
    """Say where the tasks of asyncio wait. The main thread's traceback ends in the event loop."""
    with suppress(RuntimeError):  # no event loop is running
        for task in asyncio.all_tasks():
            stack = traceback.StackSummary.extract(_follow_awaits(task.get_coro()))
            yield f"{task.get_name()} of asyncio waits in\n{''.join(stack.format()).rstrip()}"


def _follow_awaits(coroutine: Any) -> Iterator[tuple[FrameType, int]]:
    while frame := getattr(coroutine, "cr_frame", None):
        yield frame, frame.f_lineno
        coroutine = coroutine.cr_await


def _describe_threads(watchdog: threading.Thread) -> Iterator[str]:
    frames = sys._current_frames()
    for thread in threading.enumerate():
        if thread not in (threading.main_thread(), watchdog) and thread.ident in frames:
            stack = traceback.format_stack(frames[thread.ident], FRAMES_SHOWN)
            yield f"thread {thread.name} is in\n{''.join(stack).rstrip()}"


def _describe_children() -> Iterator[str]:
    for child in psutil.Process().children():
        with suppress(psutil.Error):
            command = " ".join(child.cmdline())[:COMMAND_LENGTH]
            yield f"child process {child.pid} ({child.status()}): {command}"
