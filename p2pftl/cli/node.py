"""Run a site's node for `p2pftl run`, through one experiment after another."""

import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import NoReturn

from p2pftl.cli.outcomes import report_outcome
from p2pftl.cli.site import admit_site
from p2pftl.core.errors import P2pftlError
from p2pftl.core.utils.terminal_text import print_text

LEAST_SECONDS = 0.01  # a time limit of 0 would be none


def run_node(
    file: Path,
    folder: Path,
    accept: str | None,
    executor: str,
    quiet: bool,
    time_limit: float | None,
    stays: bool,
) -> int:
    """Run this site's node, after the operator's consent; with `stays`, also after the end."""
    environment = dict(os.environ)  # before Ray or a scenario's code adds to it
    from p2pftl.live.consortium.standby import may_need_proposal, stand_by
    from p2pftl.live.site_run import run_site
    from p2pftl.reporting.report.terminal.live import choose_display

    admission = admit_site(file, folder, accept)
    problem = ""
    began = time.monotonic()

    def measure_rest() -> float | None:
        return time_limit and max(time_limit - (time.monotonic() - began), LEAST_SECONDS)

    try:
        view = choose_display(quiet)
        outcome = run_site(admission, executor, view=view, time_limit=time_limit, stays=stays)
    except P2pftlError as error:
        if not (stays and may_need_proposal(admission, error)):
            raise
        print_text(problem := str(error), sys.stderr)
    else:
        exit_code = report_outcome(outcome)
        if outcome.interrupted or not (stays or admission.consent.find_successor()):
            return exit_code
    if not admission.consent.find_successor():
        view = choose_display(quiet)
        outcome = stand_by(admission, view=view, problem=problem, time_limit=measure_rest())
        if outcome.interrupted:
            return report_outcome(outcome)
    return _start_again(environment, measure_rest())


def _start_again(environment: Mapping[str, str], time_limit: float | None) -> NoReturn:
    """Replace this process by the same command, so that no code of the last experiment stays."""
    limit = ["--time-limit", f"{time_limit:.2f}s"] if time_limit else []  # the last one counts
    sys.stdout.flush()
    sys.stderr.flush()
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:], *limit], environment)
