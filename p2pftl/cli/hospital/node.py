"""Run a site's node for `p2pftl run`, through one experiment after another."""

import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import NoReturn

from p2pftl.cli.hospital.site import admit_site
from p2pftl.cli.outcomes import report_outcome
from p2pftl.core.errors import P2pftlError
from p2pftl.core.utils.terminal_text import print_text

MIN_TIME_LIMIT = 0.01  # seconds; a limit of 0 would mean no limit


def run_node(
    file: Path,
    folder: Path,
    accept: str | None,
    executor: str,
    quiet: bool,
    time_limit: float | None,
    stays: bool,
) -> int:
    """Get the operator's consent, run this site's node, and return the exit code.

    With `stays`, the node waits for the next experiment after the current one ends.
    """
    environment = dict(os.environ)  # before Ray or a scenario's code adds to it
    from p2pftl.hospital.consortium.standby import (
        relay_until_next_experiment,
        should_wait_for_next_experiment,
    )
    from p2pftl.hospital.site_run import run_site
    from p2pftl.reporting.report.terminal.live import choose_display

    admission = admit_site(file, folder, accept)
    problem = ""
    began = time.monotonic()

    def remaining_time() -> float | None:
        return time_limit and max(time_limit - (time.monotonic() - began), MIN_TIME_LIMIT)

    try:
        view = choose_display(quiet)
        outcome = run_site(admission, executor, view=view, time_limit=time_limit, stays=stays)
    except P2pftlError as error:
        if not (stays and should_wait_for_next_experiment(admission, error)):
            raise
        problem = str(error)
        print_text(problem, sys.stderr)
    else:
        exit_code = report_outcome(outcome)
        if outcome.interrupted or not (stays or admission.consent.find_next_experiment()):
            return exit_code
    # Wait until the next experiment is approved, then restart the process to run it.
    if not admission.consent.find_next_experiment():
        view = choose_display(quiet)
        outcome = relay_until_next_experiment(
            admission, view=view, problem=problem, time_limit=remaining_time()
        )
        if outcome.interrupted:
            return report_outcome(outcome)
    return _restart_process(environment, remaining_time())


def _restart_process(environment: Mapping[str, str], time_limit: float | None) -> NoReturn:
    """Re-execute the current command, so that the previous experiment's code is unloaded."""
    # The appended --time-limit overrides the one in the original command.
    limit = ["--time-limit", f"{time_limit:.2f}s"] if time_limit else []
    sys.stdout.flush()
    sys.stderr.flush()
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:], *limit], environment)
