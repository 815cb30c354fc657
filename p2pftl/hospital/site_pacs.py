"""Run a node's DICOM receiver, PACS result service and status page in background threads."""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

from p2pftl.core import codes, events
from p2pftl.core.errors import P2pftlError
from p2pftl.hospital.admission import AdmittedSite
from p2pftl.hospital.node.view import NetworkView
from p2pftl.hospital.pacs.answers.service import PacsResultService
from p2pftl.hospital.pacs.intake.service import IntakeService
from p2pftl.hospital.pacs.models import submit_candidate_model
from p2pftl.hospital.pacs.store import Tone
from p2pftl.hospital.pacs.watch.masks import score_new_masks
from p2pftl.hospital.pacs.watch.stops import AnswerWatch
from p2pftl.hospital.retention import keep_expiring_images
from p2pftl.hospital.site_page import SitePage
from p2pftl.scenario.plan import Plan
from p2pftl.simulation.interfaces import TorchProcessRunner

ANSWER_HOST = "model server"  # no twin can have a space in its name
SHOWN_LINES = 30
PAGE_SECONDS = 1.0
STOP_SECONDS = 10.0
WATCH_SECONDS = 3.0


class SitePacs(ExitStack):
    """The DICOM services of a node, which start on construction and stop on `close`.

    Args:
        dataless: the federation's plan without samples
        run_with_torch: runs a function in the process that computes PACS results

    Attributes:
        view: the network view shown on the status page. The caller keeps it up to date.

    Raises:
        P2pftlError: if the receiver cannot listen, or its settings cannot be used
    """

    def __init__(
        self,
        admission: AdmittedSite,
        dataless: Plan,
        run_with_torch: TorchProcessRunner,
    ) -> None:
        super().__init__()
        site = admission.site
        settings = admission.site.config.pacs
        assert settings is not None
        self.view: NetworkView | None = None
        self._site = site
        self._admission = admission
        self._source = dataless.scenario.data.source
        self._run_with_torch = run_with_torch
        self._pending_notices: deque[tuple[str, Tone]] = deque()
        self._log: deque[tuple[float, str, str]] = deque(maxlen=SHOWN_LINES)
        self._offers: dict[str, tuple[Path, int, Plan]] = {}
        self._stop = threading.Event()
        self._error: list[Exception] = []
        self._answers: PacsResultService | None = None
        # If a service fails to start, the stack stops the services started before it.
        with ExitStack() as stack:
            self._start_thread(stack, self._refresh_page)
            if settings.answers:
                answers = PacsResultService(
                    settings,
                    site.open_store,
                    run_with_torch,
                    self._queue_notice,
                    site.config.device,
                )
                self._answers = stack.enter_context(answers)
            scanners = site.config.scanners
            intake = IntakeService(
                settings, scanners, site.open_store, self._source, self._queue_notice, self._wake
            )
            self._intake = stack.enter_context(intake)
            # Labels that came while the node was down must be known before anything expires.
            stack.enter_context(
                keep_expiring_images(site, self._queue_notice, intake.has_read_labels)
            )
            # These are not joined, because a running prediction cannot be interrupted.
            for work in (self._evaluate_queued_models, self._watch_answers):
                threading.Thread(target=self._guard, args=[work], daemon=True).start()
            self.push(stack.pop_all())
        callers = ", ".join(settings.callers)
        self._queue_notice(
            f"{settings.title} receives DICOM on {settings.listen} from {callers}", "info"
        )

    def submit_candidate_model(self, twin: str, file: Path, round: int, plan: Plan) -> None:
        """Queue a twin's saved model for comparison with the model currently in service."""
        self._offers[twin] = file, round, plan

    def record_notice(self, event: events.Event) -> None:
        """Store `Notice` events as log lines for the status page."""
        if isinstance(event, events.Notice):
            self._log.append((time.time(), event.text, event.tone))

    def pop_queued_notices(self, t: float) -> Iterator[events.Notice]:
        """Yield the background threads' queued notices, then re-raise any thread's error."""
        while self._pending_notices:
            text, tone = self._pending_notices.popleft()
            yield events.Notice(t=t, text=text, tone=tone)
        self._intake.raise_thread_error()
        if self._answers:
            self._answers.raise_thread_error()
        if self._error:
            raise self._error[0]

    def _queue_notice(self, text: str, tone: Tone) -> None:
        self._pending_notices.append((text, tone))

    def _wake(self) -> None:
        if self._answers:
            self._answers.wake_prediction_thread()

    def _start_thread(self, stack: ExitStack, work: Callable[[], None]) -> None:
        thread = threading.Thread(target=self._guard, args=[work], daemon=True)
        thread.start()
        stack.callback(thread.join, STOP_SECONDS)
        stack.callback(self._stop.set)

    def _guard(self, work: Callable[[], None]) -> None:
        try:
            work()
        except asyncio.CancelledError:
            pass  # The node is stopping, and has cancelled the computations that were waiting.
        except Exception as error:
            self._error.append(error)

    def _refresh_page(self) -> None:
        with closing(SitePage(self._site, self._admission.file.terms.name)) as page:
            is_last = False
            while not is_last:
                is_last = self._stop.wait(PAGE_SECONDS)
                if self.view:
                    scanners = self._intake.twins.logs
                    ends = self._admission.ends
                    page.rewrite_if_due(self.view, [*self._log], scanners, ends, is_last)

    def _watch_answers(self) -> None:
        """Compare the sent answers with their labels whenever the index changes."""
        config = self._site.config
        say = self._queue_notice
        with closing(self._site.open_store()) as store:
            watches = {twin: AnswerWatch(store, twin, say) for twin in config.scanners}
            judged = None
            while not self._stop.wait(WATCH_SECONDS):
                try:
                    if (version := store.version) == judged:
                        continue
                    for twin, watch in watches.items():
                        run = self._run_with_torch
                        score_new_masks(store, twin, self._source, run, say, config.device)
                        watch.judge(time.time())
                    judged = version
                except P2pftlError as error:
                    if error.code != codes.DISK_FULL:  # no answer is made on a full disk either
                        raise

    def _evaluate_queued_models(self) -> None:
        """Evaluate queued models for promotion until the node stops.

        A model whose evaluation is interrupted is queued again at the next start.
        """
        while not self._stop.wait(PAGE_SECONDS / 4):
            for twin in [*self._offers]:
                file, round, plan = self._offers.pop(twin)
                source = plan.scenario.data.source
                validation = plan.shards[twin].validation
                try:
                    submit_candidate_model(
                        self._site.open_store, twin, file, round, source, validation,
                        self._run_with_torch, self._queue_notice, self._site.config.device,
                    )  # fmt: skip
                except P2pftlError as error:
                    if error.code == codes.DAMAGED_STATE:
                        raise
                    # For example, a patient was just withdrawn. The current model stays in service.
                    self._queue_notice(
                        f"{twin}: the new model cannot be scored ({error.code})", "warn"
                    )
                self._wake()
