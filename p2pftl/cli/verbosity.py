"""Define the option `-v`, which shows the log on standard error."""

import logging
import sys
from contextlib import suppress
from typing import Annotated

import typer

from p2pftl.core.utils.log_file import LogFormatter
from p2pftl.core.utils.logs import attach_handler, notices
from p2pftl.core.utils.terminal_text import print_text


class _StderrHandler(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.setFormatter(LogFormatter("%(asctime)s %(levelname)s %(message)s", "%H:%M:%S"))
        # A live view replaces sys.stderr, to print above itself. Only a terminal needs that.
        self._file = None if sys.stderr.isatty() else sys.stderr

    def emit(self, record: logging.LogRecord) -> None:
        if record.name != notices.name:  # notices are already printed on standard output
            with suppress(OSError):
                print_text(self.format(record), self._file or sys.stderr)


def _show_log(ctx: typer.Context, count: int) -> None:
    if count and sys.stderr is not None:
        # The option may appear both before and after the command name.
        handler = ctx.meta.setdefault(__name__, _StderrHandler())
        handler.setLevel(logging.DEBUG if count > 1 or handler.level else logging.INFO)
        ctx.find_root().with_resource(attach_handler(handler))


Verbose = Annotated[
    int,
    typer.Option(
        "--verbose",
        "-v",
        count=True,
        callback=_show_log,
        expose_value=False,
        metavar="",
        show_default=False,
        help="Show the log on standard error. Use -vv for more detail.",
    ),
]
