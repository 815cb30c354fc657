"""Run a site's node for `p2pftl run`, through one experiment after another."""

import os
import sys
import time
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from p2pftl.cli.hospital import prompts
from p2pftl.cli.hospital.participation import offer_seal
from p2pftl.cli.hospital.site import admit_site, needs_seal
from p2pftl.cli.outcomes import report_outcome
from p2pftl.core.errors import P2pftlError
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.terminal_text import print_text

if TYPE_CHECKING:
    from p2pftl.hospital.admission import AdmittedSite

MIN_TIME_LIMIT = 0.01  # seconds; a limit of 0 would mean no limit
# Set when a node changes to the next experiment. Nobody may be at its terminal to answer a prompt.
RESTARTED = "P2PFTL_RESTARTED"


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
        is_declined_relay,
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
        _check_and_offer_seal(admission, quiet)
        view = choose_display(quiet)
        outcome = run_site(admission, executor, view=view, time_limit=remaining_time(), stays=stays)
    except P2pftlError as error:
        if not (stays and should_wait_for_next_experiment(admission, error)):
            raise
        problem = str(error)
        print_text(problem, sys.stderr)
    else:
        exit_code = report_outcome(outcome)
        is_needed = stays or is_declined_relay(admission)
        if outcome.interrupted or not (is_needed or admission.consent.find_next_experiment()):
            return exit_code
    # Wait until the next experiment is approved, then restart the process to run it.
    if not admission.consent.find_next_experiment():
        view = choose_display(quiet)
        outcome = relay_until_next_experiment(
            admission, view=view, problem=problem, time_limit=remaining_time(), stays=stays
        )
        if outcome.interrupted or not (stays or admission.consent.find_next_experiment()):
            return report_outcome(outcome)
    return _restart_process(environment | {RESTARTED: "1"}, remaining_time())


def _check_and_offer_seal(admission: AdmittedSite, quiet: bool) -> None:
    """Check the site before an experiment's first start, and ask for a seal that is missing."""
    from p2pftl.hospital.consortium.experiments import SiteExperiment
    from p2pftl.hospital.ledger.ledger_file import detect_restore
    from p2pftl.hospital.site_run import is_federation_over
    from p2pftl.reporting.results.event_log import EVENTS_FILE

    experiment = SiteExperiment.from_terms(admission.site, admission.file.terms)
    if experiment.is_declined or is_federation_over(experiment.site, experiment.terms):
        return
    if detect_restore(experiment.site):  # `run_site` deletes withdrawn images, and then refuses
        return
    if not (admission.folder / EVENTS_FILE).exists():
        _print_checks(admission, quiet)
    is_attended = prompts.has_terminal() and not prompts.is_in_background()
    if needs_seal(admission) and is_attended and RESTARTED not in os.environ:
        with closing(admission.lock_folder()):  # refuse a second node before it asks
            offer_seal(experiment)
    if needs_seal(admission) and not quiet:
        print_text("note nothing is released until you run p2pftl site seal")


@track_activity("checking this site")
def _print_checks(admission: AdmittedSite, quiet: bool) -> None:
    """Print the results of the checks. A peer or PACS that is down must not keep a node down."""
    from p2pftl.hospital.preflight import check_site

    has_failed = False
    for finding in check_site(admission, with_trial=False):
        has_failed |= finding.verdict == "FAILED"
        if not quiet:
            print_text(str(finding))
    if has_failed and not quiet:
        print_text("note the node tries to start anyway, and waits for what it cannot reach")


def _restart_process(environment: Mapping[str, str], time_limit: float | None) -> NoReturn:
    """Re-execute the current command, so that the previous experiment's code is unloaded."""
    # The appended --time-limit overrides the one in the original command.
    limit = ["--time-limit", f"{time_limit:.2f}s"] if time_limit else []
    sys.stdout.flush()
    sys.stderr.flush()
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:], *limit], environment)
