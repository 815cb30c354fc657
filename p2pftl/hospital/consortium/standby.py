"""Keep a site's node reachable between two experiments, without twins, data or Ray."""

import asyncio
import logging
from contextlib import ExitStack, closing, suppress

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.log_file import LogFile
from p2pftl.experiments.runner.finalize import RunOutcome, log_outcome
from p2pftl.experiments.runner.signals import InterruptHandler, block_signals
from p2pftl.hospital.admission import AdmittedSite
from p2pftl.hospital.membership.cards import format_new_card_notice
from p2pftl.hospital.node.driver import RunClock
from p2pftl.hospital.node.network_view import build_network_view
from p2pftl.hospital.node.node import Node
from p2pftl.hospital.node.view import VIEW_FILE, read_view
from p2pftl.hospital.organiser import get_today
from p2pftl.hospital.retention import keep_expiring_images
from p2pftl.hospital.site_run import SAVE_SECONDS, has_left
from p2pftl.reporting.report.terminal.console_log import RunDisplay
from p2pftl.reporting.results.event_log import EVENTS_FILE

logger = logging.getLogger(__name__)

_RELAYING = "this site has declined, and only passes messages on until the others have finished"


def should_wait_for_next_experiment(admission: AdmittedSite, error: P2pftlError) -> bool:
    """Return whether a node should wait for a new experiment after an error instead of exiting.

    The node waits if the federation has expired, or if an approved experiment failed to start.
    """
    if error.code == codes.SITE_RESTORED:
        return False
    has_begun = (admission.folder / EVENTS_FILE).exists()
    is_approved = admission.file.terms.sequel is not None
    return error.code == codes.FEDERATION_ENDED or (is_approved and not has_begun)


def is_declined_relay(admission: AdmittedSite) -> bool:
    """Return whether a site has left an experiment in which others use it as a relay."""
    site = admission.site
    is_relay = any(site.config.name in card.via for card in admission.members.cards.values())
    return is_relay and has_left(site, admission.file.terms)


def relay_until_next_experiment(
    admission: AdmittedSite,
    *,
    view: RunDisplay,
    problem: str = "",
    time_limit: float | None = None,
    stays: bool = True,
) -> RunOutcome:
    """Keep relaying statuses, member lists and proposals until the site's next experiment.

    Waiting ends when the operator approves a new experiment, or corrects a clock that made the
    current experiment expire.

    Args:
        problem: why the current experiment cannot run, or "" if it has ended
        stays: whether to go on when all other sites have finished, and after the end date

    Raises:
        P2pftlError: E512 if the site's node is already running, or any error of `Node.run`
    """
    site = admission.site
    terms = admission.file.terms
    was_late = get_today() > admission.ends

    async def wait_for_next_experiment(node: Node) -> None:
        node.board.leaving = True
        shown = ""
        while not (interrupts.stop_requested or admission.consent.find_next_experiment()):
            if was_late and get_today() <= admission.ends:
                return
            if not stays and (get_today() > admission.ends or node.presence.are_others_leaving()):
                return
            waiting = _explain_waiting(admission, problem) if stays else _RELAYING
            text = "; ".join([waiting, *map(format_new_card_notice, node.members.pending)])
            if text != shown:
                view.show_status(shown := text)
                logger.info(text)
            _save_state(admission, node, waiting)
            await asyncio.sleep(SAVE_SECONDS)

    with ExitStack() as stack:
        stack.enter_context(closing(admission.lock_folder()))
        stack.enter_context(site.lock_keys())
        stack.enter_context(LogFile(site.folder, enabled=True))
        interrupts = stack.enter_context(InterruptHandler(time_limit))
        with block_signals():
            stack.enter_context(view)
            stack.enter_context(keep_expiring_images(site, lambda text, _: logger.warning(text)))
        node = Node(
            site, terms.outline, admission.members, admission.folder, hosted={}, clock=RunClock(),
            record=lambda event: None, proposals=admission.proposals,
        )  # fmt: skip
        try:
            asyncio.run(node.run(wait_for_next_experiment))
        finally:  # save the member list even if it removes this site
            admission.save_members()
        return log_outcome(RunOutcome(admission.folder, stop_signal=interrupts.stop_signal))


def _explain_waiting(admission: AdmittedSite, problem: str) -> str:
    parts = []
    if problem:
        parts.append(f"{admission.file.terms.name} does not run: {problem}")
    proposal = admission.proposals.describe_pending()
    return "; ".join([*parts, proposal or "standing by for the next experiment"])


def _save_state(admission: AdmittedSite, node: Node, waiting: str) -> None:
    admission.save_members()
    with suppress(OSError):  # if the disk is full, the next call tries again
        node.save_statuses()
        view = build_network_view(node, waiting, {})
        with suppress(P2pftlError):  # no twin runs now, so only the last view knows the sums
            last = read_view(admission.folder)
            sums = {"completed_sums": last.completed_sums, "refused_totals": last.refused_totals}
            view = view.model_copy(update=sums)
        write_atomically(admission.folder / VIEW_FILE, view.model_dump_json())
