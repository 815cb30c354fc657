"""Handlers for the logger `p2pftl`.

Modules log to `logging.getLogger(__name__)`, and to `notices` what the user must read. Never log a
value or the name of a data file, or the message of a foreign exception: they can identify patients.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from p2pftl.core.utils.terminal_text import print_text

package_logger = logging.getLogger("p2pftl")
notices = logging.getLogger("p2pftl.notices")


@contextmanager
def attach_handler(handler: logging.Handler) -> Iterator[None]:
    """Temporarily send p2pftl's log records at or above the handler's level to `handler`."""
    level = package_logger.level
    propagates = package_logger.propagate
    effective = package_logger.getEffectiveLevel()
    # The lower level must not flood the handlers of an application, or of a notebook service.
    handlers = [handler, _RootHandler(effective)] if propagates else [handler]
    package_logger.propagate = False
    package_logger.setLevel(min(effective, handler.level))
    for each in handlers:
        package_logger.addHandler(each)
    try:
        yield
    finally:
        for each in handlers:
            package_logger.removeHandler(each)
        package_logger.setLevel(level)
        package_logger.propagate = propagates


@contextmanager
def show_notices() -> Iterator[None]:
    """Print user-facing log messages to standard output, as a context manager or decorator."""
    if any(isinstance(handler, _NoticeHandler) for handler in package_logger.handlers):
        yield
        return
    with attach_handler(_NoticeHandler(logging.INFO)):
        yield


class _NoticeHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if record.name == notices.name:
            print_text(record.getMessage())


class _RootHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if (root := logging.getLogger()).handlers:
            root.handle(record)
