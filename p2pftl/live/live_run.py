"""The parts that a rehearsal and a site's run share: hosts, events, models and the report."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.core.events import Notice, RunFinished, RunPlanned
from p2pftl.experiments.runner.evaluation import describe_test_set, is_evaluated
from p2pftl.experiments.runner.event_sinks import EventSink
from p2pftl.experiments.runner.model_card import complete_cards, describe_models
from p2pftl.experiments.runner.run_folder import MODELS_FOLDER
from p2pftl.experiments.runner.run_pass import PassOutcome, RunFlaws, summarize_reasons
from p2pftl.experiments.runner.signals import InterruptHandler
from p2pftl.learning.tasks.network_task import NetworkTask
from p2pftl.live.membership.source_model import (
    OMITTED_KEY,
    list_omitted_tensors,
    list_source_caveats,
)
from p2pftl.live.node.host import Host, HostDied, HostHandle, ThreadHost
from p2pftl.live.node.journal import Journal
from p2pftl.reporting.report.terminal.console_log import RunDisplay
from p2pftl.reporting.report.terminal.event_logger import EventLogger
from p2pftl.reporting.results.evaluation.summary import RunPredictionSet
from p2pftl.reporting.results.summary import RunSummary
from p2pftl.scenario.plan import Plan
from p2pftl.simulation.interfaces import RunWithTorch
from p2pftl.simulation.ray.environment import import_ray_for_loopback
from p2pftl.topology.graph import CLOUD

logger = logging.getLogger(__name__)

T = TypeVar("T")


@dataclass(frozen=True)
class Hosts:
    """The hosts of some twins and the cloud, and the URL of Ray's dashboard ("" without one)."""

    by_name: dict[str, HostHandle]
    dashboard: str = ""

    def make_torch_runner(self, files: object, name: str = "") -> RunWithTorch:
        """Return a `run_with_torch`, so that this process needs no torch.

        Any thread but that of an event loop may call it; the calls run one after the other.

        Args:
            name: the host to use, by default that of a twin
        """
        name = name or min(self.by_name, key=lambda name: name == CLOUD)
        host = self.by_name[name]
        lock = threading.Lock()

        def run(function: Callable[[], T]) -> T:
            with lock:
                try:
                    result: T = asyncio.run(host.call(Host.run, files, function))
                    return result
                except HostDied:
                    host.replace()
            problem = f"the process of {name} died while it computed"
            raise P2pftlError(codes.PROCESS_DIED, problem, fix="is there enough memory?")

        return run


@contextmanager
def open_hosts(
    names: Iterable[str], executor: str, view: RunDisplay, interrupts: InterruptHandler
) -> Iterator[Hosts]:
    """Start a host for each name: an actor on a private Ray cluster, or for "local" a thread."""
    names = list(names)
    if executor == "local" or not names:
        pool = ThreadPoolExecutor(1)
        try:
            yield Hosts({name: ThreadHost(name, pool) for name in names})
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        return
    view.show_status("starting Ray")
    import_ray_for_loopback()
    from p2pftl.simulation.ray.cluster import RayCluster

    cluster = RayCluster(None, "p2pftl")
    try:
        with interrupts.delay_interrupts():
            cluster.connect()
        from p2pftl.live.node.ray_host import RayHost

        if cluster.dashboard:
            view.show_dashboard(cluster.dashboard)
        yield Hosts({name: RayHost(name) for name in names}, cluster.dashboard)
    finally:
        interrupts.run_cleanup(cluster.stop)


class LiveResults:
    """Collect the events of a live run in `folder`, and judge the run by them.

    Args:
        plan: None for a relay, which loads no scenario
    """

    def __init__(
        self, folder: Path, plan: Plan | None, planned: RunPlanned, sinks: Sequence[EventSink]
    ) -> None:
        self.folder, self.summary = folder, RunSummary()
        self._caveats = list_source_caveats(plan) if plan else []
        self._answers = RunPredictionSet(describe_test_set(plan)) if plan and plan.shards else None
        self._flaws = RunFlaws(plan, self.summary.last_state) if plan else None
        own_sinks = [self.summary, *(self._flaws.sinks if self._flaws else ())]
        own_sinks.append(EventLogger(self.summary.last_state))
        self.journal = Journal(folder, planned, [*own_sinks, *sinks])

    def replace_test_set(self, name: str, whole: Plan) -> None:
        """Forget the answers of a twin whose samples have changed to those in the plan `whole`."""
        if self._answers:
            self._answers = self._answers.without(name, describe_test_set(whole))

    async def save_models(
        self, name: str, host: HostHandle, plan: Plan, min_patients: int = 1
    ) -> None:
        """Let the host of a twin that is at rest write its models, and answer its test images."""
        state = self.summary.last_state
        if self._answers and plan.collects_answers and is_evaluated(name, state):
            answers = await host.call(Host.answer_tests, plan.scenario.files, plan)
            self._answers.add(name, answers)
        if plan.scenario.models == "none":
            return
        card = complete_cards(describe_models(plan), state)[name]
        card[OMITTED_KEY] = list_omitted_tensors(plan)
        card["caveats"] += self._caveats
        folder = self.folder.absolute() / MODELS_FOLDER
        digest = self.journal.digest
        await host.call(
            Host.save_models, plan.scenario.files, plan, folder, card, digest, min_patients
        )
        logger.info("saved the models of %s", name)

    async def compare_with_local(
        self, name: str, host: HostHandle, plan: Plan, goes_on: Callable[[int], bool]
    ) -> None:
        """Train and test the local baseline of a twin that is at rest, after `save_models`.

        Args:
            goes_on: is told between rounds how many are left; False gives up
        """
        scenario = plan.scenario
        known = self._answers
        is_trained = isinstance(scenario.task, NetworkTask) and not scenario.sends_statistics_once
        if not (known and is_trained and scenario.exchanges):
            return
        has_heads = name in known.twins and known.twins[name].heads
        if has_heads or not is_evaluated(name, self.summary.last_state):
            return
        # That of an earlier cycle must not be paired with the present model.
        known.local = known.local and known.local.without(name, known.test)
        try:
            while left := await host.call(Host.train_alone):
                if not goes_on(left):
                    return
            files = scenario.files
            estimates = await host.call(Host.estimate_both, files, plan)
            own = None
            if plan.collects_answers:
                own = await host.call(Host.answer_alone, files, plan)
        except P2pftlError as error:  # the federation needs this node, and not its baseline
            text = f"{name} has no comparison with local training: {error}"
            self.journal(Notice(t=self.summary.last_state.now, text=text))
            return
        answers = self._answers or known  # another twin's test set may have changed meanwhile
        local = answers.local = answers.local or RunPredictionSet(answers.test)
        answers.at_sites[name], local.at_sites[name] = estimates
        if own:
            local.add(name, own)

    def judge(
        self, is_complete: bool, reasons: Sequence[str] = (), error: Exception | None = None
    ) -> PassOutcome:
        """Return the outcome so far.

        Args:
            is_complete: whether the twins here have finished their rounds
            reasons: why the run is degraded, besides what the events show
        """
        reasons = [*reasons, *(self._flaws.list_reasons() if self._flaws else ())]
        status = "degraded" if reasons else "done"
        if error or not is_complete:
            status = "failed" if error else "interrupted"
        return PassOutcome(
            self.summary,
            self.journal.digest,
            status,
            reasons=summarize_reasons(reasons, error),
            notes=[*self.journal.failed_sinks, *self._caveats],
            error=error,
            answers=self._answers if is_complete or self.summary.last_state.is_endless else None,
        )

    def close(self, outcome: PassOutcome) -> None:
        """Record the last event."""
        self.journal(RunFinished(t=self.summary.last_state.now, status=outcome.status))
        outcome.digest = self.journal.digest
