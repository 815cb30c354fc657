"""Run a node's DICOM receiver and intake worker in background threads."""

import sqlite3
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, P2pftlError, UsageError
from p2pftl.core.utils.optional import require_packages
from p2pftl.data.cohort import DataSource
from p2pftl.data.dicom.elements import silence_pydicom
from p2pftl.data.dicom.folder import DicomSource
from p2pftl.data.files import translate_os_error
from p2pftl.hospital.monitor.alarm_channels import create_alarm_channels
from p2pftl.hospital.pacs.intake.reception import IncomingDicomHandler
from p2pftl.hospital.pacs.intake.scanner_twins import ScannerTwins
from p2pftl.hospital.pacs.intake.worker import POLL_S, IntakeWorker
from p2pftl.hospital.pacs.receiver.receive import DicomReceiver
from p2pftl.hospital.pacs.settings import PacsSettings, ScannerRule
from p2pftl.hospital.pacs.store import NoticeCallback, StudyStore
from p2pftl.hospital.qa.limits_file import load_limits

GATHER_S = 0.1  # how long to wait for more objects to join a batch
# Temporary errors. `twin service` may lock the scanners' folder while the disk is full.
_PASSING_CODES = (codes.DISK_FULL, codes.OUTPUT_NOT_WRITABLE, codes.FOLDER_LOCKED)


def check_intake(settings: PacsSettings, source: DataSource) -> None:
    """Validate the settings and dependencies for receiving studies, without opening a port.

    Raises:
        UsageError: E614 without the extra `hospital`, E613 for an alarm channel, E640 for the TLS
            files or a data source that does not read DICOM
        ScenarioError: E1xx for the file of limits
    """
    require_packages("pacs", "receiving studies", code=codes.DICOMNET_EXTRA_MISSING)
    if not isinstance(source, DicomSource):
        problem = "the federation's data source does not read DICOM"
        fix = "a twin with a scanner needs dicom, labelled_volumes or volumes"
        raise UsageError(codes.INVALID_SITE, problem, fix=fix)
    if settings.tls:
        settings.tls.make_context(is_server=True)
    qa = settings.qa
    if qa.limits:
        load_limits(qa.limits)
    create_alarm_channels(qa.alarm_command, qa.alarm_file, qa.alarm_webhook)


def check_writable(folder: Path) -> None:
    """Raise a DataError if `folder` is not writable.

    Without this check, the failure would later be reported as a full disk.
    """
    try:
        with tempfile.TemporaryFile(dir=folder):
            return
    except OSError as failure:
        problem = translate_os_error(failure, folder.name)
    raise problem


class IntakeService:
    """A context manager that receives and de-identifies studies and updates scanner twins.

    Args:
        scanners: twin -> the rule for its scanner
        open_store: returns a new connection
        source: the federation's data source; its data are not read
        on_complete: called from the worker's thread after a series has become complete

    Attributes:
        port: TCP port of the DICOM receiver
        twins: the scanners' twins, available inside the `with` block

    Raises:
        P2pftlError: on entering, as `check_intake`; E603 if the port is in use, E512 if another
            process has the scanners of this site
    """

    def __init__(
        self,
        settings: PacsSettings,
        scanners: Mapping[str, ScannerRule],
        open_store: Callable[[], StudyStore],
        source: DataSource,
        say: NoticeCallback,
        on_complete: Callable[[], None],
    ) -> None:
        self._settings = settings
        self._scanners = scanners
        self._source = source
        self._open_store = open_store
        self._say = say
        self._on_complete = on_complete
        self._stopped = threading.Event()
        self._failure: P2pftlError | None = None
        self.port = settings.bind_address[1]

    def __enter__(self) -> IntakeService:
        settings = self._settings
        source = self._source
        check_intake(settings, source)
        assert isinstance(source, DicomSource)
        with ExitStack() as stack:
            # Silence pydicom once around all threads, whose own nested uses may exit in any order.
            stack.enter_context(silence_pydicom())
            store, own = (stack.enter_context(closing(self._open_store())) for _ in range(2))
            twins = stack.enter_context(ScannerTwins(settings, source.kernels, store, self._say))
            self.twins = twins
            worker = IntakeWorker(
                settings, source, store, twins, self._say, self._on_complete, time.time()
            )
            self._worker = worker
            stack.callback(_save_counts, worker, store)
            check_writable(store.incoming)
            stack.enter_context(
                self._listen(IncomingDicomHandler(self._scanners, own, worker.inbox, worker.log))
            )
            thread = threading.Thread(
                target=self._run, args=(worker, twins), name="intake", daemon=True
            )
            thread.start()
            # Callbacks run in reverse order: signal the stop, wake the worker, then join it.
            for step in (thread.join, worker.inbox.has_news.set, self._stopped.set):
                stack.callback(step)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        """Stop receiving. Unprocessed objects stay in the inbox until the next start."""
        self._stack.close()

    def has_read_labels(self) -> bool:
        """Return whether the node has tried to read its label table, or has none."""
        labels = self._worker.labels
        return labels is None or labels.has_tried

    def raise_thread_error(self) -> None:
        """Re-raise the error that stopped the worker thread, if any."""
        if self._failure:
            raise self._failure

    def _listen(self, reception: IncomingDicomHandler) -> DicomReceiver:
        settings = self._settings
        try:
            return DicomReceiver(
                reception,
                host=settings.bind_address[0],
                port=self.port,
                title=settings.title,
                callers=settings.callers,
                tls=settings.tls.make_context(is_server=True) if settings.tls else None,
            )
        except UsageError as error:
            if error.code != codes.PORT_UNAVAILABLE:
                raise
            fix = "change pacs.listen in site.yaml"
            raise UsageError(error.code, error.problem, where=error.where, fix=fix) from None

    def _run(self, worker: IntakeWorker, twins: ScannerTwins) -> None:
        try:
            self._work_until_stopped(worker, twins)
        except P2pftlError as error:
            self._failure = error
        except Exception as error:  # its text may quote a header
            problem = f"the intake of studies has failed ({type(error).__name__})"
            self._failure = P2pftlError(codes.PROCESS_DIED, problem, fix="please report this")

    def _work_until_stopped(self, worker: IntakeWorker, twins: ScannerTwins) -> None:
        """Run the worker until shutdown, retrying while the disk cannot be written."""
        is_stuck = False
        while not self._stopped.is_set():
            worker.inbox.has_news.clear()
            try:
                pause = worker.process_inbox(time.time())
            except (P2pftlError, OSError, sqlite3.OperationalError) as error:
                if isinstance(error, P2pftlError) and error.code not in _PASSING_CODES:
                    raise
                twins.discard_unsaved_changes()
                if not is_stuck:
                    self._say("received studies wait: the disk is full or cannot be written", "bad")
                is_stuck = True
                self._stopped.wait(POLL_S)
                continue
            if is_stuck:
                self._say("the disk has room again; received studies go on", "good")
            is_stuck = False
            if pause and not self._stopped.is_set() and worker.inbox.has_news.wait(pause):
                self._stopped.wait(GATHER_S)


def _save_counts(worker: IntakeWorker, store: StudyStore) -> None:
    with suppress(CheckpointError):  # a full disk has been reported, and must not hide the stop
        worker.log.save_counts(store)
