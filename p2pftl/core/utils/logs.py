"""Handlers for the logger `p2pftl`.

Modules log to `logging.getLogger(__name__)`, and to `notices` what the user must read. Never log a
value or the name of a data file, or the message of a foreign exception: they can identify patients.
"""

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
def guard_root_logger() -> Iterator[None]:
    """Keep code in the `with` block from configuring the root logger with `logging.basicConfig`.

    Some libraries, such as Opacus, call it when they are imported. The logs of all libraries would
    then be printed, and some quote patient data. The call does nothing while there is a handler.
    """
    root = logging.getLogger()
    placeholder = _LastResortHandler(logging.WARNING)
    root.addHandler(placeholder)
    try:
        yield
    finally:
        root.removeHandler(placeholder)


@contextmanager
def isolate_command_logging() -> Iterator[None]:
    """Keep a command's log independent of how libraries and plugins configure the root logger."""
    propagates = package_logger.propagate
    # Handlers that exist already belong to a program that calls the command, and still get records.
    package_logger.propagate = propagates and logging.getLogger().hasHandlers()
    try:
        with guard_root_logger():
            yield
    finally:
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


class _LastResortHandler(logging.Handler):
    """Prints only records that have no other handler, as Python does without a root handler."""

    def emit(self, record: logging.LogRecord) -> None:
        logger: logging.Logger | None = logging.getLogger(record.name)
        handlers = []
        while logger:
            handlers += logger.handlers
            logger = logger.parent
        if handlers == [self] and logging.lastResort:
            logging.lastResort.handle(record)


class _RootHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if (root := logging.getLogger()).handlers:
            root.handle(record)
