"""Process the inbox: store objects, update scanner twins, finish studies, import labels."""

import math
from collections.abc import Callable, Sequence

from p2pftl.core.utils.atomic_write import remove_unfinished_files
from p2pftl.data.dicom.folder import DicomSource
from p2pftl.hospital.pacs.intake.completion import (
    delete_expired_originals,
    delete_expired_pacs_results,
    finish_study,
)
from p2pftl.hospital.pacs.intake.filing import StudyWriter
from p2pftl.hospital.pacs.intake.inbox import NO_SCANNER, Inbox, InboxEntry
from p2pftl.hospital.pacs.intake.labels import LabelWatcher
from p2pftl.hospital.pacs.intake.open_transfers import list_arriving_studies, record_interruptions
from p2pftl.hospital.pacs.intake.outcomes import OutcomeLog
from p2pftl.hospital.pacs.intake.rules import save_intake_rules
from p2pftl.hospital.pacs.intake.scanner_twins import ScannerTwins
from p2pftl.hospital.pacs.settings import PacsSettings
from p2pftl.hospital.pacs.store import NoticeCallback, StudyStore
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

POLL_S = 1.0
RETENTION_POLL_S = 60.0
BATCH_OBJECTS = 100
BATCH_BYTES = 16 * 2**20
# A study that was open when the node stopped may or may not be complete. Its sender gets this
# multiple of `quiet_seconds` to continue. So does a sender that pauses within a series and keeps
# its association open.
RESTART_QUIET_TIMES = 10

_PUSHED = """
SELECT study, max(arrived) FROM series
WHERE state = 'open' AND key NOT IN pulled GROUP BY study"""
# A pull records when a study has been fetched, so there is no need to wait for `quiet_seconds`.
_PULLED = """
SELECT DISTINCT study FROM series WHERE state = 'open' AND key IN pulled
AND NOT EXISTS (SELECT 1 FROM pulls WHERE pulls.study = series.study AND progress = 'fetching')"""


class IntakeWorker:
    """Moves received objects from the inbox into the study store. Not thread-safe.

    Args:
        twins: the scanners' twins, whose folder lock ensures that no other worker is writing
        on_complete: called after a series has become complete
        started: when the node started, POSIX seconds
    """

    def __init__(
        self,
        settings: PacsSettings,
        source: DicomSource,
        store: StudyStore,
        twins: ScannerTwins,
        say: NoticeCallback,
        on_complete: Callable[[], None],
        started: float,
    ) -> None:
        self.inbox = Inbox(store.incoming)
        self.log = OutcomeLog(say)
        self._settings = settings
        save_intake_rules(store, source)
        self._store = store
        self._twins = twins
        self._say = say
        self._on_complete = on_complete
        self._filing = StudyWriter(store, twins.phantoms, bool(settings.answers), self.log)
        self.labels = None
        if settings.labels and source.has_masks:
            say("pacs.labels is not read: this federation learns from masks", "warn")
        elif settings.labels:
            self.labels = LabelWatcher(settings.labels, source, say)
        self._started = started
        self._updated = -math.inf
        self._swept = -math.inf
        self._has_fed = False
        # Clean up after a previous process that may have crashed.
        waiting = {entry.keys.series for entry in self.inbox.list_entries()}
        copies = [folder for key in waiting for folder in store.studies.glob(f"*/{key}")]
        for folder in (store.incoming, store.masks, *copies):
            remove_unfinished_files(folder)
        record_interruptions(store, started)

    def process_inbox(self, now: float) -> float:
        """Process received DICOM files once, and return the seconds until the next pass.

        `now` is in POSIX seconds.

        Raises:
            P2pftlError, OSError, sqlite3.Error: if the disk is full; reset the twins and call again
        """
        self.inbox.write_abort_markers()
        # Query before listing the inbox, so that the list has every object of a finished pull and
        # the abort marker of any transfer that has ended.
        pulled = self._store.query(_PULLED)
        arriving = list_arriving_studies(self._store)
        entries = self.inbox.list_entries()
        waiting = entries[self._file_batch(entries) :]
        arriving |= list_arriving_studies(self._store)
        # Find the studies that have stopped arriving. This is known only up to the arrival time of
        # the oldest unprocessed object.
        horizon = min(now, waiting[0].arrived) if waiting else now
        busy = {entry.keys.study for entry in waiting}
        left = {
            study: self._measure_wait(arrived, horizon, study in arriving)
            for study, arrived in self._store.query(_PUSHED)
            if study not in busy
        }
        due = [study for study, seconds in left.items() if seconds <= 0]
        # Limit the update rate: each update after new images adds an entry to the device log.
        pause = self._settings.quiet_seconds if self._has_fed else POLL_S
        if due or abs(now - self._updated) >= pause:
            self._twins.evaluate_and_raise_alarms(
                horizon
            )  # first, so that a quarantine is known with its series
            self._updated = now
            self._has_fed = False
        due += [study for (study,) in pulled if study not in busy and study not in left]
        for study in due:
            if finish_study(self._store, study, self._say):
                self._on_complete()
        self._run_housekeeping(now)
        return 0.0 if waiting else min([POLL_S, *(s for s in left.values() if s > 0)])

    def _file_batch(self, entries: Sequence[InboxEntry]) -> int:
        """Store a batch of the oldest inbox entries, and return the batch size."""
        batch = []
        size = 0
        for entry in entries[:BATCH_OBJECTS]:
            batch.append(item := self._filing.read_and_deidentify(entry))
            if (size := size + len(item.copy or b"")) >= BATCH_BYTES:
                break
        # Archived images do not reflect the scanner's current condition, so its twin skips them.
        sql = """SELECT 1 FROM pulls WHERE series = :key
            UNION SELECT 1 FROM requests WHERE series = :key"""
        entries = [item.entry for item in batch]
        if pushed := [one for one in entries if not self._store.query(sql, key=one.keys.series)]:
            self._twins.ingest_files(
                [entry for entry in pushed if entry.twin not in ("", NO_SCANNER)]
            )
            self._has_fed = True
        if batch:
            self._filing.store_entries(batch)
        return len(batch)

    def _measure_wait(self, arrived: float, now: float, is_arriving: bool) -> float:
        """Return the remaining seconds without new images before a study counts as finished."""
        quiet = self._settings.quiet_seconds
        if arrived < self._started:
            return RESTART_QUIET_TIMES * quiet - max(now - self._started, 0.0)
        quiet *= RESTART_QUIET_TIMES if is_arriving else 1
        # an image can be a little newer than `now`; much newer only if the clock was set back
        return 0.0 if arrived - now > quiet + POLL_S else quiet - (now - arrived)

    def _run_housekeeping(self, now: float) -> None:
        self.log.save_counts(self._store)
        if self.labels:
            self.labels.poll(self._store, now)
        if abs(now - self._swept) >= RETENTION_POLL_S:
            oldest = now - self._settings.retention_days * SECONDS_PER_DAY
            delete_expired_originals(self._store, oldest if self._settings.answers else math.inf)
            if not self._settings.answers:  # no outbox runs, but an earlier start may have had one
                delete_expired_pacs_results(self._store, oldest)
            self._swept = now
