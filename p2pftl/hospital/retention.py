"""Find the received series that a site's experiments use, and let the others expire."""

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace

from p2pftl.core.errors import P2pftlError, describe_os_error
from p2pftl.hospital.admission import FINISHED_FILE, find_run_folder
from p2pftl.hospital.membership.consent import list_consents
from p2pftl.hospital.membership.decisions import DecisionStore, read_end_date
from p2pftl.hospital.membership.proposals import ProposalStore
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.organiser import get_today
from p2pftl.hospital.pacs.expiry import expire_unused_images
from p2pftl.hospital.pacs.intake.completion import (
    delete_expired_originals,
    delete_expired_pacs_results,
)
from p2pftl.hospital.pacs.intake.worker import POLL_S, RETENTION_POLL_S
from p2pftl.hospital.pacs.store import NoticeCallback
from p2pftl.hospital.pacs.training_data import select_series
from p2pftl.hospital.privacy.sealed_cohort import get_sealed_data_hashes
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

logger = logging.getLogger(__name__)

STOP_SECONDS = 10.0
_IN_PROGRESS = """
SELECT key FROM cohort WHERE part != ''
UNION SELECT series FROM requests WHERE experiment = this_experiment()"""


def expire_images(site: Site, now: float) -> int:
    """Delete the received images that are due at a POSIX time, and count the expired series.

    Raises:
        P2pftlError: if the index or a decision cannot be read, or a file cannot be deleted
    """
    settings = site.config.pacs
    if settings is None:
        return 0
    with closing(site.open_store()) as store:
        # The intake does this too, but it does not run between two experiments.
        with store.transaction():
            oldest = now - settings.retention_days * SECONDS_PER_DAY
            delete_expired_originals(store, oldest)
            delete_expired_pacs_results(store, oldest)
        known = {row[0] for row in store.query("SELECT DISTINCT experiment FROM selections")}
        used = set()
        for key in _list_open_experiments(site, known):
            used |= _list_used_series(replace(site, experiment=key))
        return expire_unused_images(store, used, now, settings.expiry_days * SECONDS_PER_DAY)


@contextmanager
def keep_expiring_images(
    site: Site, say: NoticeCallback, is_ready: Callable[[], bool] = lambda: True
) -> Iterator[None]:
    """Call `expire_images` every minute in a thread, from the time when `is_ready` holds."""
    stopped = threading.Event()

    def work() -> None:
        pause = POLL_S
        reported = ""
        while site.config.pacs and not stopped.wait(pause):
            if not is_ready():
                continue
            pause = RETENTION_POLL_S
            problem = _try_to_expire(site)
            if problem and problem != reported:
                say(f"unused images cannot be deleted: {problem}", "bad")
            reported = problem

    thread = threading.Thread(target=work, name="expiry", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join(STOP_SECONDS)


def _try_to_expire(site: Site) -> str:
    """Expire images, and return the problem or "". The node goes on, and raises an alert."""
    problem = ""
    try:
        if count := expire_images(site, time.time()):
            logger.info("the images of %d unused series have expired", count)
    except P2pftlError as error:
        problem = str(error)
    except OSError as error:
        problem = describe_os_error(error)
    with suppress(P2pftlError), closing(site.open_store()) as store:
        store.flag_problem("expiry", is_present=bool(problem))
    return problem


def _list_open_experiments(site: Site, known: set[str]) -> Iterator[str]:
    """Yield the keys of the experiments that have not ended.

    A replaced experiment is open until its end date, because the consortium can return to it.
    """
    joined = list_consents(site)
    for one in joined:
        is_late = get_today() > read_end_date(site.folder, one.terms)
        is_finished = (find_run_folder(site, one.terms) / FINISHED_FILE).exists()
        # After a decline, the twins of a private sum still run and answer.
        is_running = one is joined[-1] and one.terms.outline.has_private_sum
        if not (is_late or is_finished) and (is_running or not one.decisions.is_declined):
            yield one.terms.experiment_key
    if joined and ProposalStore(site.folder, joined[-1].terms).is_pending():
        yield from known - {one.terms.experiment_key for one in joined}


def _list_used_series(site: Site) -> set[str]:
    """Return the keys of an experiment's labelled series, or only of the sealed ones."""
    seal = DecisionStore(site.folder, site.experiment).read_cohort_seal()
    with closing(site.open_store()) as store:
        used = {row[0] for row in store.query(_IN_PROGRESS)}
        for name, twin in site.config.twins.items():
            if twin.learns_from_scanner:
                series = select_series(store, name, by_mask=False)
                series += select_series(store, name, by_mask=False, is_private=True)
                series += select_series(store, name, by_mask=True)
                sealed = get_sealed_data_hashes(seal, name)
                used |= {one.key for one in series if not sealed or one.digest in sealed}
    return used
