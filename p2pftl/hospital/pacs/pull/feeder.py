"""Pass pulled studies to the inbox, and wait for the intake to process them."""

import os
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, closing

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, UsageError
from p2pftl.core.utils.file_lock import lock_file
from p2pftl.data.dicom.elements import silence_pydicom
from p2pftl.data.dicom.folder import DicomSource
from p2pftl.hospital.pacs.intake.inbox import Inbox
from p2pftl.hospital.pacs.intake.outcomes import OutcomeLog
from p2pftl.hospital.pacs.intake.reception import IncomingDicomHandler
from p2pftl.hospital.pacs.intake.service import IntakeService
from p2pftl.hospital.pacs.pull.archive import RequestFailed
from p2pftl.hospital.pacs.receiver.receive import SUCCESS, Association
from p2pftl.hospital.pacs.settings import PacsSettings, ScannerRule
from p2pftl.hospital.pacs.store import NoticeCallback, StudyStore

ROOM = 500  # fetching pauses above this inbox size, because new studies queue behind pulled ones
POLL_S = 0.05
STALL_S = 120.0
TOKEN = "sitepull"  # association token of a pull, which appears in its inbox file names
# A study that is also being sent to the node waits for the quiet time, and is left out here.
_UNJUDGED = """
SELECT count(*) FROM series WHERE state = 'open' AND study NOT IN (
    SELECT study FROM series WHERE state = 'open' AND key NOT IN pulled
)"""


class InboxFeeder(ExitStack):
    """Passes fetched DICOM files to the node's intake service, starting one if none runs.

    Attributes:
        store: a connection for the thread of the pull

    Raises:
        P2pftlError: E512 if another pull runs, and as `IntakeService`
    """

    def __init__(
        self,
        settings: PacsSettings,
        scanners: Mapping[str, ScannerRule],
        open_store: Callable[[], StudyStore],
        source: DicomSource,
        say: NoticeCallback,
    ) -> None:
        super().__init__()
        with ExitStack() as stack:
            stack.enter_context(silence_pydicom())
            self.store = stack.enter_context(closing(open_store()))
            self._lock(stack)
            for left in self.store.incoming.glob(f".*_{TOKEN}_*.part"):  # left by a killed pull
                left.unlink(missing_ok=True)
            self._intake: IntakeService | None = None
            try:
                intake = IntakeService(settings, scanners, open_store, source, say, lambda: None)
                self._intake = stack.enter_context(intake)
            except UsageError as error:
                # A locked folder means that the node is running, and will process the inbox.
                if error.code != codes.FOLDER_LOCKED:
                    raise
            self._inbox = Inbox(self.store.incoming)
            self._log = OutcomeLog(say)
            stack.callback(self._log.save_counts, self.store)
            self._reception = IncomingDicomHandler(scanners, self.store, self._inbox, self._log)
            self.push(stack.pop_all())

    def enqueue_files(self, files: Iterable[bytes]) -> int:
        """Queue DICOM files as if received in one association, and return their number.

        Raises:
            RequestFailed: if a file is refused
        """
        association = Association("", token=TOKEN)
        count = 0
        try:
            for count, data in enumerate(files, 1):
                if (status := self._reception.store(data, association)) != SUCCESS:
                    raise RequestFailed(
                        f"a DICOM object fetched from the PACS was refused (status 0x{status:04X})"
                    )
                if not count % ROOM:
                    self.wait_for_inbox_space()
        finally:
            self._reception.end_association(association, is_cut=False)
        return count

    def wait_for_inbox_space(self) -> None:
        """Wait until few objects are left in the inbox.

        Raises:
            P2pftlError: E509 if the disk is almost full, E646 if the intake has stalled
        """
        self._wait(lambda: max(len(os.listdir(self._inbox.folder)) - ROOM, 0))
        self._inbox.list_entries()  # refreshes the inbox's backlog count
        if self._inbox.find_capacity_problem(0) == "disk_full":
            problem = "the disk is almost full"
            fix = "free some space, then run the same command again to resume"
            raise CheckpointError(codes.DISK_FULL, problem, where=str(self.store.site), fix=fix)

    def wait_until_stored(self) -> None:
        """Wait until the queued objects are stored and the pulled series have been checked."""
        names = {entry.path.name for entry in self._inbox.list_entries()}
        self._wait(lambda: len(names.intersection(os.listdir(self._inbox.folder))))
        self._wait(lambda: self.store.query(_UNJUDGED)[0][0])

    def _wait(self, count_left: Callable[[], int]) -> None:
        before = 0
        since = 0.0
        while left := count_left():
            if self._intake:
                self._intake.raise_thread_error()
            if left != before:
                before = left
                since = time.monotonic()
            elif time.monotonic() - since > STALL_S:
                problem = (
                    "the fetched images are not being stored: the node has stopped, or its disk is"
                    " full"
                )
                fix = "run the same command again to resume"
                raise UsageError(codes.SITE_CHECK_FAILED, problem, fix=fix)
            time.sleep(POLL_S)

    def _lock(self, stack: ExitStack) -> None:
        file = self.store.folder / "pull.lock"
        try:
            stack.enter_context(lock_file(file, wait=False, is_required=True))
        except BlockingIOError:
            problem = (
                "another pull is running (only one process may fetch studies from the PACS at a"
                " time)"
            )
            where = str(self.store.site)
            fix = "wait for the other pull to finish"
            raise UsageError(codes.FOLDER_LOCKED, problem, where=where, fix=fix) from None
