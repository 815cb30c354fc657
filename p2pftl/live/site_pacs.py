"""Run a node's DICOM side in threads: the receiver, the answers and the site's page."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

from p2pftl.core import codes, events
from p2pftl.core.errors import P2pftlError
from p2pftl.live.admission import Admission
from p2pftl.live.node.view import NetworkView
from p2pftl.live.pacs.answers.service import AnswerService
from p2pftl.live.pacs.intake.service import Intake
from p2pftl.live.pacs.models import offer_model
from p2pftl.live.pacs.store import Tone
from p2pftl.live.site_page import SitePage
from p2pftl.scenario.plan import Plan
from p2pftl.simulation.interfaces import RunWithTorch

ANSWER_HOST = "model server"  # no twin can have a space in its name
SHOWN_LINES = 30
PAGE_SECONDS = 1.0
STOP_SECONDS = 10.0


class SitePacs(ExitStack):
    """The DICOM side of a node, from when it is made until it is closed.

    Args:
        dataless: the federation's plan without samples
        run_with_torch: calls a function in the process that answers

    Attributes:
        view: set it to the newest view of the network, for the page

    Raises:
        P2pftlError: if the receiver cannot listen, or its settings cannot be used
    """

    def __init__(
        self,
        admission: Admission,
        dataless: Plan,
        run_with_torch: RunWithTorch,
    ) -> None:
        super().__init__()
        site = admission.site
        settings = admission.site.config.pacs
        assert settings is not None
        self.view: NetworkView | None = None
        self._site, self._name = site, admission.file.terms.name
        self._run_with_torch = run_with_torch
        self._unsaid: deque[tuple[str, Tone]] = deque()
        self._log: deque[tuple[float, str, str]] = deque(maxlen=SHOWN_LINES)
        self._offers: dict[str, tuple[Path, int, Plan]] = {}
        self._stop, self._error = threading.Event(), list[Exception]()
        self._answers: AnswerService | None = None
        with ExitStack() as stack:
            self._start_thread(stack, self._renew_page)
            if settings.answers:
                answers = AnswerService(
                    settings, site.open_store, run_with_torch, self._say, site.config.device
                )
                self._answers = stack.enter_context(answers)
            source = dataless.scenario.data.source
            scanners = site.config.scanners
            intake = Intake(settings, scanners, site.open_store, source, self._say, self._wake)
            self._intake = stack.enter_context(intake)
            threading.Thread(target=self._guard, args=[self._judge_offers], daemon=True).start()
            self.push(stack.pop_all())
        callers = ", ".join(settings.callers)
        self._say(f"{settings.title} receives DICOM on {settings.listen} from {callers}", "info")

    def offer_model(self, twin: str, file: Path, round: int, plan: Plan) -> None:
        """Have a twin's saved model compared with the one that answers; do not wait for it."""
        self._offers[twin] = file, round, plan

    def note(self, event: events.Event) -> None:
        """Keep the node's log lines for the page."""
        if isinstance(event, events.Notice):
            self._log.append((time.time(), event.text, event.tone))

    def take_notices(self, t: float) -> Iterator[events.Notice]:
        """Yield what the threads have to say, then raise the error that ended one of them."""
        while self._unsaid:
            text, tone = self._unsaid.popleft()
            yield events.Notice(t=t, text=text, tone=tone)
        self._intake.check()
        if self._answers:
            self._answers.check()
        if self._error:
            raise self._error[0]

    def _say(self, text: str, tone: Tone) -> None:
        self._unsaid.append((text, tone))

    def _wake(self) -> None:
        if self._answers:
            self._answers.wake()

    def _start_thread(self, stack: ExitStack, work: Callable[[], None]) -> None:
        thread = threading.Thread(target=self._guard, args=[work], daemon=True)
        thread.start()
        stack.callback(thread.join, STOP_SECONDS)
        stack.callback(self._stop.set)

    def _guard(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:
            self._error.append(error)

    def _renew_page(self) -> None:
        with closing(SitePage(self._site, self._name)) as page:
            is_last = False
            while not is_last:
                is_last = self._stop.wait(PAGE_SECONDS)
                if self.view:
                    page.update(self.view, [*self._log], self._intake.twins.logs, is_last)

    def _judge_offers(self) -> None:
        """Score the offered models; one that a stop cuts short is offered at the next start."""
        while not self._stop.wait(PAGE_SECONDS / 4):
            for twin in [*self._offers]:
                file, round, plan = self._offers.pop(twin)
                source = plan.scenario.data.source
                validation = plan.shards[twin].validation
                try:
                    offer_model(
                        self._site.open_store, twin, file, round, source, validation,
                        self._run_with_torch, self._say, self._site.config.device,
                    )  # fmt: skip
                except P2pftlError as error:
                    if error.code == codes.DAMAGED_STATE:
                        raise
                    # Such as a patient withdrawn meanwhile; the present model goes on answering.
                    self._say(f"{twin}: the new model cannot be scored ({error.code})", "warn")
                self._wake()
