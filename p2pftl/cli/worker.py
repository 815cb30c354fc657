"""Execute the runs of a comparison in one worker process, so that torch is imported once.

Each line of the standard input is a JSON list: a log file, then the arguments of a command. The
exit code is written to the standard output as one byte. The first failure ends the process.
"""

import json
import os
import sys
from pathlib import Path

from p2pftl.cli.main import app
from p2pftl.core.utils.resources import tune_own_process
from p2pftl.experiments.comparison.process_pool import STATUSES
from p2pftl.learning.math_settings import MathSettings


def main() -> None:
    """Run commands until the standard input ends."""
    tune_own_process()
    MathSettings.adopt_exported()
    replies = os.dup(sys.stdout.fileno())
    for line in sys.stdin:
        log_file, *arguments = json.loads(line)
        with Path(log_file).open("wb") as log:
            for stream in (sys.stdout, sys.stderr):
                os.dup2(log.fileno(), stream.fileno())
        try:
            app(arguments, prog_name="p2pftl")
        except SystemExit as end:
            if not isinstance(end.code, int) or end.code not in STATUSES:
                raise
            os.write(replies, bytes([end.code]))


if __name__ == "__main__":
    main()
