"""Execute a run of a comparison in a worker process, which imports torch once for many runs."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from p2pftl.cli.main import app
from p2pftl.learning.math_settings import MathSettings


def run_command(arguments: Sequence[str], log_file: Path, settings: MathSettings) -> int:
    """Run a command with the caller's settings of torch, and return its exit code.

    From now on, all output of this process goes to `log_file`.
    """
    with log_file.open("wb") as log:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(log.fileno(), stream.fileno())
    settings.adopt()
    try:
        app(arguments, prog_name="p2pftl")
    except SystemExit as end:
        return int(end.code or 0)
    finally:
        sys.stdout.flush()
    return 0
