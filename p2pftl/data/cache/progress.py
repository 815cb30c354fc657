"""Report the progress of decoding to whatever the command shows, through any data source."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

ShowProgress = Callable[[str, int, int], None]
"""Called with the task ("reading headers"), the number of finished items and their total."""

_show: ContextVar[ShowProgress | None] = ContextVar("show_progress", default=None)


@contextmanager
def watch_progress(show: ShowProgress) -> Iterator[None]:
    """Pass the progress of all decoding within the block, in this thread, to `show`."""
    token = _show.set(show)
    try:
        yield
    finally:
        _show.reset(token)


def report_progress(task: str, done: int, total: int) -> None:
    """Tell the innermost `watch_progress`, if there is one."""
    if show := _show.get():
        show(task, done, total)
