"""Run the background threads that create PACS results and send them."""

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import closing
from typing import Self

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.core.plugins.policy_files import locate_error
from p2pftl.hospital.pacs.answers.answerer import PacsResultProducer
from p2pftl.hospital.pacs.answers.link import ANSWER_CLASSES, PacsLink, list_accepted_sop_classes
from p2pftl.hospital.pacs.answers.outbox import LONGEST_PAUSE_S, Outbox
from p2pftl.hospital.pacs.receiver.receive import VERIFICATION
from p2pftl.hospital.pacs.settings import PacsSettings
from p2pftl.hospital.pacs.store import NoticeCallback, StudyStore
from p2pftl.learning.config import DeviceChoice
from p2pftl.simulation.interfaces import TorchProcessRunner

POLL_S = 1.0  # polling picks up changes made by the operator's commands
STOP_TIMEOUT_S = 1.0


class PacsResultService:
    """A context manager that creates and sends a PACS result for each complete series.

    Args:
        settings: PACS settings, in which `answers` must be set
        open_store: opens a new store connection, once for each thread

    Raises:
        UsageError: E614 without the extra `hospital`, E640 if the files for TLS cannot be used
    """

    def __init__(
        self,
        settings: PacsSettings,
        open_store: Callable[[], StudyStore],
        run_with_torch: TorchProcessRunner,
        say: NoticeCallback,
        device: DeviceChoice = "cpu",
    ) -> None:
        self._link = PacsLink.for_result_destination(settings)
        self._open_store = open_store
        self._say = say
        self._stopped, self._has_series, self._has_answers = (threading.Event() for _ in range(3))
        self._error: P2pftlError | None = None
        retention_s = settings.retention_days * 86_400

        def make_result_generator(store: StudyStore) -> PacsResultProducer:
            return PacsResultProducer(store, run_with_torch, say, self._stopped, device)

        def make_outbox(store: StudyStore) -> Outbox:
            return Outbox(store, self._link, retention_s, say, self._stopped)

        jobs = {
            "answers": (make_result_generator, self._has_series),
            "outbox": (make_outbox, self._has_answers),
        }
        # Daemon threads, because a running prediction cannot be interrupted.
        self._threads = [
            threading.Thread(target=self._run, name=name, args=job, daemon=True)
            for name, job in jobs.items()
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        for event in (self._stopped, self._has_series, self._has_answers):
            event.set()
        deadline = time.monotonic() + STOP_TIMEOUT_S
        for thread in reversed(self._threads):
            while thread.is_alive() and time.monotonic() < deadline:
                # This is repeated, because the thread may be about to connect.
                self._link.shut_down_connection()
                thread.join(0.05)

    def wake_prediction_thread(self) -> None:
        """Wake the prediction thread after a series completes or a model is promoted."""
        self._has_series.set()

    def raise_thread_error(self) -> None:
        """Re-raise the error that stopped a background thread, if any."""
        if self._error:
            raise self._error

    def _run(
        self, make: Callable[[StudyStore], PacsResultProducer | Outbox], woken: threading.Event
    ) -> None:
        try:
            with closing(self._open_store()) as store:
                self._repeat(make(store).process_pending, woken)
        except asyncio.CancelledError:
            pass  # The node is stopping. Series without an answer get one at the next start.
        except P2pftlError as error:
            self._error = error
        except Exception as error:  # its text may quote a header
            cause = f"{type(error).__name__} at {locate_error(error)}"
            problem = f"the service that creates and sends PACS results has crashed: {cause}"
            self._error = P2pftlError(codes.TWIN_FAILED, problem, fix="start the node again")

    def _repeat(self, work: Callable[[float], bool], woken: threading.Event) -> None:
        """Call `work` until shutdown, backing off while the disk is full."""
        pause = 0.0  # while the disk is full
        while not self._stopped.wait(pause):
            woken.clear()
            try:
                has_worked = work(time.time())
                pause = 0.0
            except P2pftlError as error:
                if error.code != codes.DISK_FULL:
                    raise
                if not pause:
                    self._say(f"answers wait, as the disk cannot be written ({error.code})", "bad")
                pause = min(max(2 * pause, POLL_S), LONGEST_PAUSE_S)
                continue
            if has_worked:
                self._has_answers.set()
            elif not self._stopped.is_set():
                woken.wait(POLL_S)


def check_destination(settings: PacsSettings) -> str:
    """Ping the destination PACS by C-ECHO, and describe which result types it accepts.

    Raises:
        UsageError: E646 if the PACS does not reply or accepts no result type, otherwise as
            `PacsResultService`
    """
    link = PacsLink.for_result_destination(settings)
    with link.open_association() as association:
        accepted = list_accepted_sop_classes(association)
        kinds = [kind for kind, uid in ANSWER_CLASSES.items() if uid in accepted]
        if not kinds:
            fix = "let the PACS store Comprehensive SR and Segmentation objects"
            raise link.make_error(
                "accepts neither SR nor SEG (DICOM reports and segmentations)", fix
            )
        if VERIFICATION not in accepted or association.send_c_echo().get("Status") != 0:
            raise link.make_error("does not reply to C-ECHO", "allow C-ECHO for this node")
    return f"{link.name} replies to C-ECHO, and accepts {' and '.join(kinds)}"
