"""Start the twins' hosts and collect results, for both real live runs and rehearsals."""

import asyncio
import logging
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.core.events import Notice, RunFinished, RunPlanned
from p2pftl.core.findings import Finding, Level
from p2pftl.core.utils.progress import track_activity
from p2pftl.experiments.runner.evaluation import describe_test_set, is_evaluated
from p2pftl.experiments.runner.event_sinks import EventSink
from p2pftl.experiments.runner.model_card import (
    add_privacy_and_caveats_to_cards,
    describe_models,
    describe_public_model,
)
from p2pftl.experiments.runner.public_model import choose_twin_for_public_model
from p2pftl.experiments.runner.run_folder import MODELS_FOLDER
from p2pftl.experiments.runner.run_pass import ExecutionOutcome, RunObserver, decide_status
from p2pftl.experiments.runner.signals import InterruptHandler
from p2pftl.hospital.membership.source_model import (
    OMITTED_KEY,
    list_omitted_tensors,
    list_source_caveats,
)
from p2pftl.hospital.node.host import Host, HostDied, HostHandle, ThreadHost
from p2pftl.hospital.node.journal import EventJournal
from p2pftl.learning.tasks.network_task import NetworkTask
from p2pftl.reporting.report.terminal.console_log import RunDisplay
from p2pftl.reporting.report.terminal.event_logger import EventLogger
from p2pftl.reporting.results.evaluation.prediction_set import RunPredictionSet
from p2pftl.reporting.results.summary import RunSummary
from p2pftl.scenario.plan import Plan
from p2pftl.simulation.interfaces import TorchProcessRunner
from p2pftl.simulation.ray.environment import import_ray_for_loopback
from p2pftl.topology.graph import CLOUD

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class ParticipantHosts:
    """Handles to the processes or threads that run the twins and the cloud.

    Attributes:
        by_name: the host of each participant
        dashboard: URL of the Ray dashboard, or "" if there is none
        check_alive: raises E624 if Ray has died
    """

    by_name: dict[str, HostHandle]
    dashboard: str = ""
    check_alive: Callable[[], None] = lambda: None

    def make_torch_runner(self, files: object, name: str = "") -> TorchProcessRunner:
        """Return a callable that runs functions in a twin's process, where PyTorch is loaded.

        The callable may be used from any thread that is not running an event loop. Calls run one at
        a time.

        Args:
            name: the host to use. The default is the first twin's host.
        """
        name = name or min(self.by_name, key=lambda name: name == CLOUD)
        host = self.by_name[name]
        lock = threading.Lock()

        def run[T](function: Callable[[], T]) -> T:
            with lock:
                try:
                    result: T = asyncio.run(host.call(Host.run, files, function))
                    return result
                except HostDied:
                    host.restart_host()
            problem = f"the process of {name} died during a computation"
            raise P2pftlError(codes.PROCESS_DIED, problem, fix="is there enough memory?")

        return run


@contextmanager
def open_hosts(
    names: Iterable[str], executor: str, view: RunDisplay, interrupts: InterruptHandler
) -> Iterator[ParticipantHosts]:
    """Start a Ray actor for each participant, or one shared thread if `executor` is "local"."""
    names = list(names)
    if executor == "local" or not names:
        pool = ThreadPoolExecutor(1)
        try:
            yield ParticipantHosts({name: ThreadHost(name, pool) for name in names})
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        return
    view.show_status("starting Ray")
    import_ray_for_loopback()
    from p2pftl.simulation.ray.cluster import MEMORY_HINT, RayCluster

    cluster = RayCluster(None, "p2pftl", view.show_status)
    check_alive = partial(cluster.check_alive, f"{MEMORY_HINT}, then start the node again")
    try:
        with interrupts.delay_interrupts():
            cluster.connect(interrupts.raise_if_stopped)
        from p2pftl.hospital.node.ray_host import RayHost

        if cluster.dashboard:
            view.show_dashboard(cluster.dashboard)
        yield ParticipantHosts(
            {name: RayHost(name, cluster) for name in names}, cluster.dashboard, check_alive
        )
    except Exception:
        check_alive()  # reports the cause, if a host has died with Ray
        raise
    finally:
        interrupts.run_cleanup(cluster.stop)


class LiveResults:
    """Records the events and test predictions of a live run and determines its outcome.

    Args:
        plan: the run's plan, or None at a relay, which does not load the scenario
    """

    def __init__(
        self, folder: Path, plan: Plan | None, planned: RunPlanned, sinks: Sequence[EventSink]
    ) -> None:
        self.folder = folder
        self.summary = RunSummary()
        caveats = list_source_caveats(plan) if plan else []
        self._caveats = [
            Finding(codes.PRIVACY_SCOPE, Level.NOTE, text, in_card=True) for text in caveats
        ]
        self._predictions = (
            RunPredictionSet(describe_test_set(plan)) if plan and plan.shards else None
        )
        self._observer = RunObserver(plan, self.summary.last_state) if plan else None
        own_sinks = [self.summary, *(self._observer.sinks if self._observer else ())]
        own_sinks.append(EventLogger(self.summary.last_state))
        self.journal = EventJournal(folder, planned, [*own_sinks, *sinks])

    def replace_test_set(self, name: str, whole: Plan) -> None:
        """Switch to a new plan's test set, and discard one twin's outdated predictions."""
        if self._predictions:
            self._predictions = self._predictions.without_twin(name, describe_test_set(whole))

    async def save_models(
        self, name: str, host: HostHandle, plan: Plan, min_patients: int = 1
    ) -> None:
        """Save a twin's models and collect its predictions on the test images.

        The twin must not be in the middle of a round.
        """
        state = self.summary.last_state
        if self._predictions and plan.collects_predictions and is_evaluated(name, state):
            predictions = await host.call(Host.predict_test_set, plan.scenario.files, plan)
            self._predictions.add_twin_predictions(name, predictions)
        if plan.scenario.models == "none":
            return
        card = add_privacy_and_caveats_to_cards(describe_models(plan), state, self._assess())[name]
        card[OMITTED_KEY] = list_omitted_tensors(plan)
        folder = self.folder.absolute() / MODELS_FOLDER
        digest = self.journal.digest
        public_card = None
        if choose_twin_for_public_model(plan, state, [name]):
            public_card = describe_public_model(plan, state, name)
        await host.call(
            Host.save_models,
            plan.scenario.files,
            plan,
            folder,
            card,
            digest,
            min_patients,
            public_card,
        )
        logger.info("saved the models of %s", name)

    async def compare_with_local(
        self, name: str, host: HostHandle, plan: Plan, should_continue: Callable[[], bool]
    ) -> None:
        """Train and evaluate a twin's local-only baseline for comparison with its model.

        Call this after `save_models`, while the twin is not in a round.

        Args:
            should_continue: called between baseline rounds. Returning False cancels the comparison.
        """
        scenario = plan.scenario
        known = self._predictions
        if not (known and isinstance(scenario.task, NetworkTask) and scenario.exchanges_models):
            return
        # The predictions of a closed-form classifier already include those of its local head.
        if scenario.sends_statistics_once and scenario.task.is_classifier:
            return
        has_heads = name in known.twins and known.twins[name].heads
        if has_heads or not is_evaluated(name, self.summary.last_state):
            return
        # Discard the baseline predictions of an earlier cycle, which must not be compared with the
        # current model.
        known.local = known.local and known.local.without_twin(name, known.test)
        try:
            with track_activity(f"{name}: local-only baseline") as activity:
                done = 0
                while left := await host.call(Host.train_baseline_round):
                    done += 1
                    activity.update(done, done + left)
                    if not should_continue():
                        return
            files = scenario.files
            estimates = await host.call(Host.score_model_and_baseline, files, plan)
            baseline_predictions = None
            if plan.collects_predictions:
                baseline_predictions = await host.call(
                    Host.predict_test_set_with_baseline, files, plan
                )
        except P2pftlError as error:  # a failed baseline must not stop the node
            text = f"{name} has no comparison with local training: {error}"
            self.journal(Notice(t=self.summary.last_state.now, text=text))
            return
        predictions = self._predictions or known  # another twin's test set may have changed
        local = predictions.local or RunPredictionSet(predictions.test)
        predictions.local = local
        predictions.at_sites[name], local.at_sites[name] = estimates
        if baseline_predictions:
            local.add_twin_predictions(name, baseline_predictions)

    def determine_outcome(
        self, is_complete: bool, reasons: Sequence[str] = (), error: Exception | None = None
    ) -> ExecutionOutcome:
        """Return the run's outcome so far: done, degraded, interrupted or failed.

        Args:
            is_complete: whether the local twins have finished their rounds
            reasons: reasons to mark the run as degraded, in addition to any found in the events
        """
        problems = [Finding(codes.SITES_ABSENT, Level.PROBLEM, text) for text in reasons]
        status = decide_status([*problems, *self._assess()])
        if error or not is_complete:
            status = "failed" if error else "interrupted"
        observed = self._observer.observe() if self._observer else ()
        outcome = ExecutionOutcome(
            self.summary,
            self.journal.digest,
            status,
            observed=[*problems, *observed, *self._caveats],
            error=error,
            answers=self._predictions
            if is_complete or self.summary.last_state.runs_indefinitely
            else None,
        )
        outcome.note_recording_failures(*self.journal.failed_sinks)
        return outcome

    def _assess(self) -> list[Finding]:
        return [*self._observer.assess(), *self._caveats] if self._observer else []

    def close(self, outcome: ExecutionOutcome) -> None:
        """Record the `RunFinished` event and store the final event digest in `outcome`."""
        self.journal(RunFinished(t=self.summary.last_state.now, status=outcome.status))
        outcome.digest = self.journal.digest
