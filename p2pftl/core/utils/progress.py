"""Keep track of the long work that this process is doing, for progress displays.

Code announces its work with `track_activity` or `track_items`, which only update a counter.
Displays poll `list_progress` from their own threads. Progress is therefore never an event of a run,
and cannot change its digest. Titles are printed, so they must not name patients or their files.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from p2pftl.core.utils.terminal_text import format_wall_time

MIN_ACTIVITY_SECONDS = 1.0  # shorter activities would flicker
STALL_SECONDS = 60.0  # of a user's function without a new batch
ROUNDS_TITLE = "rounds"  # the activity for which the live view has a bar of its own


@dataclass(frozen=True)
class Progress:
    """A snapshot of a long-running task's progress, which can be sent to another process.

    Attributes:
        total: number of items, or 0 if the work cannot be counted
        seconds: wall time since the activity began
        seconds_left: estimated wall time until it ends, or None if there is no estimate
        stalled_seconds: wall time since a watched activity last advanced, or 0 if that is recent
    """

    title: str
    done: int = 0
    total: int = 0
    seconds: float = 0.0
    seconds_left: float | None = None
    stalled_seconds: float = 0.0


ProgressSource = Callable[[], Iterable[Progress]]

_activities: list[Activity] = []  # of all threads, the oldest first
_sources: list[ProgressSource] = []
_title_prefix = ContextVar("title_prefix", default="")


class Activity:
    """A progress counter for a long-running task, such as the training steps of one round.

    Args:
        is_watched: whether this is a user's function, which is reported if it takes no batches
    """

    def __init__(
        self, title: str, now: Callable[[], float] = time.monotonic, *, is_watched: bool = False
    ) -> None:
        self._is_watched = is_watched
        self._title = title
        self._now = now
        self._started_at = self._counting_since = self._updated_at = now()
        self._done = self._done_before = self._total = 0

    def update(self, done: int, total: int) -> None:
        """Record that `done` of `total` items are finished.

        Items that are finished at the first call, such as cached ones, do not affect the time left.
        """
        if total != self._total:
            self._done_before = done
            self._counting_since = self._now()
        if done != self._done:
            self._updated_at = self._now()
        self._done = done
        self._total = total

    def advance(self, count: int = 1) -> None:
        """Record that `count` more items are finished."""
        self.update(self._done + count, self._total)

    def measure_progress(self) -> Progress:
        """Return a snapshot of this task's progress, with an estimate of the time left.

        The estimate assumes the mean speed so far.
        """
        now = self._now()
        seconds_left = None
        if (count := self._done - self._done_before) > 0:
            seconds_per_item = (self._updated_at - self._counting_since) / count
            ends_at = self._updated_at + seconds_per_item * (self._total - self._done)
            seconds_left = ends_at - now if ends_at > now else None
        idle = now - self._updated_at
        stalled = idle if self._is_watched and idle >= STALL_SECONDS else 0.0
        seconds = now - self._started_at
        return Progress(self._title, self._done, self._total, seconds, seconds_left, stalled)


@contextmanager
def track_activity(title: str, *, is_watched: bool = False) -> Iterator[Activity]:
    """Show a task in the progress display while a `with` block or decorated function runs.

    `title` names the task, as in "writing the report". See `Activity` for `is_watched`.
    """
    activity = Activity(_title_prefix.get() + title, is_watched=is_watched)
    _activities.append(activity)
    try:
        yield activity
    finally:
        _activities.remove(activity)


def track_items[Item](title: str, items: Collection[Item]) -> Iterator[Item]:
    """Yield the items, and report the progress of the loop over them."""
    with track_activity(title) as activity:
        for done, item in enumerate(items):
            activity.update(done, len(items))
            yield item


@contextmanager
def label_activities(name: str) -> Iterator[None]:
    """Prefix progress titles with the name of a twin or a baseline during a `with` block.

    This affects only the activities that begin in the block.
    """
    token = _title_prefix.set(f"{name}: ")
    try:
        yield
    finally:
        _title_prefix.reset(token)


@contextmanager
def add_progress_source(source: ProgressSource) -> Iterator[None]:
    """Show tasks of other processes, such as Ray actors, in this process's progress display.

    `list_progress` includes the activities of `source` during the `with` block.
    """
    _sources.append(source)
    try:
        yield
    finally:
        _sources.remove(source)


def list_progress() -> list[Progress]:
    """Return the progress of all running tasks, with outer tasks before nested ones."""
    own = [activity.measure_progress() for activity in _activities.copy()]
    return own + [progress for source in _sources.copy() for progress in source()]


def select_activities_to_show(activities: Sequence[Progress]) -> list[Progress]:
    """Choose at most two running tasks to show in the progress display.

    These are the outermost task with a counter, and the innermost task.
    """
    lasting = [one for one in activities if one.seconds >= MIN_ACTIVITY_SECONDS]
    counted = [one for one in lasting[:-1] if one.done < one.total]
    return counted[:1] + lasting[-1:]


def format_progress(progress: Progress) -> str:
    """Format a task's progress as text, such as "extracting features 128/900, 1:20 left"."""
    if progress.stalled_seconds:
        seconds = format_wall_time(progress.stalled_seconds)
        return f"{progress.title} has taken no batch from its loader for {seconds}"
    count = f" {progress.done}/{progress.total}" if progress.total else ""
    if progress.seconds_left is None:
        return f"{progress.title}{count}, {format_wall_time(progress.seconds)} so far"
    return f"{progress.title}{count}, {format_wall_time(progress.seconds_left + 1)} left"
