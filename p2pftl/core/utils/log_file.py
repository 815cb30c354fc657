"""Write the log of a run, a comparison or a site to a file in its folder."""

import logging
import os
import platform
import traceback
from contextlib import ExitStack, suppress
from functools import cache
from importlib.util import find_spec
from pathlib import Path

from p2pftl import __version__
from p2pftl.core.errors import P2pftlError
from p2pftl.core.utils.logs import attach_handler, package_logger
from p2pftl.core.utils.terminal_text import escape_control_characters

LOG_FILE = "p2pftl.log"
OLD_LOG_FILE = "p2pftl.log.1"
MAX_LOG_BYTES = 10_000_000


def format_traceback(error: BaseException, later: tuple[BaseException, ...] = ()) -> list[str]:
    """Return the traceback of an error and its causes, without their messages."""
    cause = error.__cause__ or error.__context__
    later = (*later, error)
    # Guard against cycles: Ray uses `raise e from e`.
    lines = [*format_traceback(cause, later), "\nthen\n"] if cause and cause not in later else []
    return [
        *lines,
        *traceback.format_tb(error.__traceback__),
        f"{type(error).__module__}.{type(error).__qualname__}\n",
    ]


@cache
def collect_versions() -> dict[str, str]:
    """Return the versions of p2pftl, Python and the libraries that results depend on."""
    from importlib.metadata import version  # slow, and every command imports this module

    versions = {"p2pftl": __version__, "python": platform.python_version()}
    names = ["torch", "torchvision", "ray", "numpy", "networkx", "pydicom"]
    names += [name for name in ("timm", "transformers", "peft") if find_spec(name)]
    return versions | {name: version(name) for name in names}


class LogFormatter(logging.Formatter):
    """A formatter that omits `exc_info` and indents extra lines, to prevent log injection."""

    def format(self, record: logging.LogRecord) -> str:
        record.message = record.getMessage()
        record.asctime = self.formatTime(record, self.datefmt)
        return escape_control_characters(self.formatMessage(record)).replace("\n", "\n    ")


class LogFile(logging.Handler):
    """A context manager that appends log records, and any uncaught error, to a log file.

    Only its owner can read the file. At MAX_LOG_BYTES it replaces OLD_LOG_FILE. Unlike
    `RotatingFileHandler`, it opens the file for each record, so the nodes of a site can share it.

    Args:
        enabled: whether the folder may be written already; else records wait for `enable`
    """

    def __init__(self, folder: Path, *, enabled: bool = False) -> None:
        super().__init__(min(logging.INFO, package_logger.getEffectiveLevel()))
        layout = "%(asctime)s %(levelname)s %(name)s: %(message)s"
        self.setFormatter(LogFormatter(layout, "%Y-%m-%dT%H:%M:%S%z"))
        self._path = folder.absolute() / LOG_FILE
        self._enabled = enabled
        self._waiting: list[logging.LogRecord] = []
        self._attachment = ExitStack()

    def enable(self) -> None:
        """Start writing to the log file, beginning with the buffered records."""
        self._enabled = True
        while self._waiting:
            self.handle(self._waiting.pop(0))

    def disable(self) -> None:
        """Stop writing to the log file, so that it can be removed."""
        self._enabled = False

    def emit(self, record: logging.LogRecord) -> None:
        if not self._enabled:
            self._waiting.append(record)
            return
        with suppress(OSError):  # the run itself reports a full disk, and a node outlasts it
            if self._path.exists() and self._path.stat().st_size >= MAX_LOG_BYTES:
                self._path.replace(self._path.with_name(OLD_LOG_FILE))
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW
            with open(os.open(self._path, flags, 0o600), "a", encoding="utf-8") as file:
                file.write(self.format(record) + "\n")

    def __enter__(self) -> LogFile:
        self._attachment.enter_context(attach_handler(self))
        versions = ", ".join(f"{name} {number}" for name, number in collect_versions().items())
        package_logger.info("process %d: %s", os.getpid(), versions)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        with self._attachment:
            if isinstance(error, P2pftlError):
                package_logger.error(error.format_for_files())
            elif isinstance(error, Exception):
                package_logger.error("unexpected error\n%s", "".join(format_traceback(error))[:-1])
