"""Run a scenario: plan it, start the executor, and write events, models, summary and report."""

import logging
import shlex
import threading
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.core.events import SinkPolicy
from p2pftl.core.findings import Finding, Level
from p2pftl.core.plugins.given_objects import list_given_objects
from p2pftl.core.plugins.policy_files import record_origins
from p2pftl.core.plugins.trust import is_trust_granted
from p2pftl.core.utils import workers
from p2pftl.core.utils.logs import notices
from p2pftl.core.utils.progress import label_activities, track_activity
from p2pftl.core.utils.resources import Gpu
from p2pftl.experiments.runner.checkpoints import (
    check_resumable,
    check_same_data,
    find_resume_point,
    is_complete,
    read_name,
)
from p2pftl.experiments.runner.code_identity import fingerprint_code
from p2pftl.experiments.runner.event_sinks import EventSink, OpenedSink, check_sinks
from p2pftl.experiments.runner.finalize import RunOutcome, finish_run, log_outcome, read_outcome
from p2pftl.experiments.runner.run_folder import (
    LOCAL_BASELINE_FOLDER,
    PREVIEWS_FOLDER,
    SCENARIO_FILE,
    SINKS_FOLDER,
    SOURCE_FOLDER,
    TWINS_FOLDER,
    RunFolder,
)
from p2pftl.experiments.runner.run_identity import read_settings, record_identity
from p2pftl.experiments.runner.run_pass import (
    ExecutionOutcome,
    PlanExecution,
    make_run_planned_event,
)
from p2pftl.experiments.runner.signals import InterruptHandler, block_signals
from p2pftl.experiments.runner.source_task import SourceStage
from p2pftl.reporting.report.terminal.console_log import RunDisplay
from p2pftl.reporting.results.checks import assess
from p2pftl.reporting.results.evidence import Evidence
from p2pftl.reporting.results.finished_run import NO_TRANSFER_FOLDER
from p2pftl.reporting.results.profiles import read_profiles, write_profiles
from p2pftl.reporting.results.scanners.device_logs import DeviceLogWriter
from p2pftl.reporting.results.summary import is_finished, read_summary
from p2pftl.scenario.actor_modules import list_actor_modules
from p2pftl.scenario.federation import Federation, build_federation, profile_twins
from p2pftl.scenario.plan import Plan, build_plan_from_federation
from p2pftl.scenario.pretraining import (
    make_no_transfer_scenario,
    measure_backbone_bytes,
    pin_pretrained_model,
)
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario
from p2pftl.simulation import processes
from p2pftl.simulation.checkpoint_store import translate_disk_errors
from p2pftl.simulation.interfaces import Executor
from p2pftl.simulation.interruptible import InterruptibleExecutor
from p2pftl.simulation.ray.address import check_address
from p2pftl.simulation.ray.environment import import_ray, import_ray_for_loopback
from p2pftl.simulation.ray.forking.control import warm_up_fork_server
from p2pftl.simulation.reaper import start_cleanup_process

logger = logging.getLogger(__name__)

# The actors run functions of these modules when a pass ends.
ACTOR_MODULES = ("p2pftl.experiments.runner.final_models", "p2pftl.experiments.runner.evaluation")


@track_activity("running the scenario")
def run_scenario(
    scenario: Scenario,
    *,
    out: Path | None,
    executor: str,
    address: str | None,
    make_display: Callable[[], RunDisplay],
    force: bool,
    resume: bool = False,
    time_limit: float | None = None,
    sinks: Sequence[SinkPolicy] = (),
    report: bool = True,
) -> RunOutcome:
    """Run a scenario, and write its results to the run folder.

    A run that ends before its plan is made, or by an error before the first round, leaves no
    folder. Later the folder has the models and the events until then, and the run can be resumed.

    Args:
        out: run folder; None for runs/NAME-TIME
        executor: "ray", or "local" for all twins in this process
        address: address of a Ray cluster, None to start one on this machine
        make_display: creates the progress display for a stage (source task or target)
        force: replace an earlier run in `out`
        resume: continue the run in `out`
        time_limit: seconds after which the run is saved and ends; None for no limit
        sinks: additional event sinks, besides those of the scenario
        report: write the HTML pages, which takes some seconds

    Raises:
        P2pftlError: for any error that a user can correct
    """
    check_sinks((*scenario.sinks, *sinks))
    scenario = pin_pretrained_model(scenario)  # here, where a download can show its progress
    reaper = start_cleanup_process()
    fingerprint_code(scenario)
    if executor == "ray":
        check_address(address)
    if resume:
        assert out is not None
        scenario = _adopt_from_run(scenario, out)
        check_resumable(out, scenario)
        if is_complete(out, scenario):
            hint = "; after an early stop, also set stop to null" if scenario.stop else ""
            line = f"the run in {out} is done; to continue it, set more rounds{hint}"
            return read_outcome(out, line)
    folder = RunFolder(out, scenario.name, force=force, resume=resume)
    hint = f"continue with: p2pftl run --resume {shlex.quote(str(folder.path))}"
    if is_trust_granted():
        hint += " --trust"
    if list_given_objects():
        hint = f"continue with: p2pftl.run({str(folder.path)!r}, ...) and the same Python objects"
    report_if_killed = reaper.register_cleanup_module(
        "p2pftl", "report", str(folder.path.absolute())
    )
    has_private_cluster = executor == "ray" and address in (None, "local")
    modules = [*list_actor_modules(scenario), *ACTOR_MODULES]
    with (
        closing(folder),
        folder.log,
        warm_up_fork_server(modules) if has_private_cluster else nullcontext(),
        report_if_killed if report else nullcontext(),
        InterruptHandler(time_limit) as interrupts,
    ):
        work = _StageRunner(executor, address, interrupts, make_display, report)
        try:
            target = _Stage(scenario, folder, resume, sinks)
            ended = work.run_stages(_iterate_stages(target, interrupts, make_display().show_note))
        except KeyboardInterrupt:
            if not work.has_started:  # otherwise the folder holds a finished source task
                folder.remove_unstarted_run()
                hint = (
                    "interrupted before the run could continue; its folder is unchanged"
                    if resume
                    else "interrupted before anything was planned; no run folder is left"
                )
            return log_outcome(RunOutcome(folder.path, [hint], stop_signal=interrupts.stop_signal))
        except BaseException as error:
            # Once the folder holds results, keep it and tell the user how to resume.
            if not work.has_started:
                folder.remove_unstarted_run()
                raise
            if isinstance(error, P2pftlError):
                error.fix = _add_hint(error, hint)
                raise
            notices.info(hint)
            raise
        if interrupts.stop_requested and not is_complete(folder.path, scenario):
            ended.lines.append(hint)
        return log_outcome(replace(ended, folder=folder.path, stop_signal=interrupts.stop_signal))


def _adopt_from_run(scenario: Scenario, folder: Path) -> Scenario:
    """Return the scenario with what a resumed run keeps, although no scenario need repeat it."""
    split: Any = scenario.data.split
    if read_settings(folder).get("data.split.in_name_order") and hasattr(split, "in_name_order"):
        split = replace(split, in_name_order=True)
    name = read_name(folder)  # a label, but the messages carry it
    return replace(scenario, name=name, data=replace(scenario.data, split=split))


def _add_hint(error: P2pftlError, hint: str) -> str:
    """Return an error's fix, followed by the hint on how to resume the run."""
    if error.code == codes.USER_CODE_FAILED:  # a run never continues with other code
        hint = f"after a change of your code, start a new run in a new folder; otherwise {hint}"
        return f"{error.fix}; {hint}" if error.fix else hint
    return f"{error.fix}, then {hint}" if error.fix else hint


@dataclass(frozen=True)
class _Stage:
    """One stage of a run: either pretraining on a source task, or the main training.

    Attributes:
        federation: the scenario's federation, if it is already built
        source: the source task that this stage runs; None for the target
        with_source_weights: `federation`, set to start from its source task; None without one
    """

    scenario: Scenario
    folder: RunFolder
    resume: bool
    sinks: Sequence[SinkPolicy] = ()
    federation: Federation | None = None
    source: SourceStage | None = None
    with_source_weights: Federation | None = None

    def write_scenario(self, federation: Federation) -> None:
        self.folder.write_scenario(dump_scenario(self.scenario), self.scenario.files)
        with self.folder.explain_write_errors():
            record_origins(self.scenario.files, self.folder.path)
            record_identity(self.folder.path, self.scenario, federation)

    def prepare_to_resume(self, plan: Plan) -> None:
        """Check the run in the folder before anything changes there, and save a finished one."""
        path = self.folder.path
        check_resumable(path, self.scenario, self.federation)
        check_same_data(path, make_run_planned_event(plan))
        read_profiles(path)  # refuses a newer format
        if find_resume_point(path, plan.scenario) is None and is_finished(read_summary(path)):
            notices.info(
                f"the finished run has no checkpoint; it is kept in {self.folder.keep_copy()}"
            )


def _iterate_stages(
    target: _Stage, interrupts: InterruptHandler, show_note: Callable[[str], None]
) -> Generator[_Stage]:
    """Yield the unfinished stages of a run. Each stage must finish before the next is requested."""
    if (task := target.scenario.source) is None:
        yield target
        return
    with interrupts.allow_interrupts():
        source = SourceStage.from_target(build_federation(target.scenario))
    first = source.scenario
    path = Path(task.folder or target.folder.path / SOURCE_FOLDER)
    if task.folder is None:
        if not target.resume:
            target.write_scenario(
                source.target
            )  # so that an interrupted source task can be resumed
        show_note(f"source task {first.name}, seed {first.seed}: run first")
        resume = target.resume and (path / SCENARIO_FILE).exists()
        if not (resume and is_complete(path, first)):
            with closing(RunFolder(path, first.name, force=True, resume=resume)) as folder:
                yield _Stage(first, folder, resume, federation=source.federation, source=source)
            interrupts.reset()
    yield replace(
        target, federation=source.target, with_source_weights=source.load_target_federation(path)
    )


@dataclass
class _StageRunner:
    """A runner that executes stages in sequence on one executor, as Ray is slow to start.

    Attributes:
        executor: executor that hosts the participants; None until it is started
        has_started: whether participants have started, so the folder holds results
    """

    executor_name: str
    address: str | None
    interrupts: InterruptHandler
    make_display: Callable[[], RunDisplay]
    report: bool
    executor: InterruptibleExecutor | None = None
    cores: int = 1
    gpus: Sequence[Gpu] = ()
    has_started: bool = False

    def run_stages(self, stages: Generator[_Stage]) -> RunOutcome:
        """Run stages until one fails, stop the executor, and return how the last one ended."""
        try:
            for stage in stages:
                with stage.source.prefix_errors() if stage.source else nullcontext():
                    ended = self._run_stage(stage, self.make_display())
                if stage.source and (ended.degraded or self.interrupts.stop_requested):
                    ended.lines.append(
                        "the target was not started: the source task was degraded or interrupted"
                    )
                    break
                if stage.source:
                    notices.info("\n".join(ended.lines))
            return ended
        finally:
            stages.close()
            if self.executor is not None:
                self.interrupts.run_cleanup(self.executor.stop)

    def _run_stage(self, stage: _Stage, view: RunDisplay) -> RunOutcome:
        """Run a stage and its baselines, write the report, and return the outcome.

        Raises:
            KeyboardInterrupt: if the stage was interrupted before it was planned
        """
        started = time.monotonic()
        logger.info("reading the data of %s", stage.scenario.name)
        with ExitStack() as stack:
            with block_signals():
                stack.enter_context(view)
            with self.interrupts.allow_interrupts():
                view.show_status("reading the scenario's data")
                federation = stage.federation or build_federation(stage.scenario)
            logger.info("starting the executor %s, and preparing the data", self.executor_name)
            plan = self._make_plan(stage.with_source_weights or federation, view)
            if stage.source and self.executor_name == "ray":
                # Only fills the cache on idle cores: the target's own stage reports any error.
                stack.enter_context(_prepare_data(stage.source.target))
            outcome, baselines = self._run_passes(replace(stage, federation=federation), plan, view)
        # Ray ends a process that stays connected to a dead cluster, and a report can take minutes.
        if outcome.error and self.executor:
            self.interrupts.run_cleanup(self.executor.stop)
        return finish_run(
            stage.folder.path,
            outcome,
            baselines.get(LOCAL_BASELINE_FOLDER),
            self.executor_name,
            outcome.earlier_seconds + time.monotonic() - started,
            "source task: " if stage.source else "",
            no_transfer=baselines.get(NO_TRANSFER_FOLDER),
            report=self.report,
            results_first=True,
            shown=view.shown_findings,
        )

    def _make_plan(self, federation: Federation, view: RunDisplay) -> Plan:
        """Start the executor, prepare the data meanwhile, and return the plan.

        A process of the executor describes the network, so that this one need not import torch.

        Raises:
            P2pftlError: the data or the scenario cannot be used
        """
        with _prepare_data(federation) as prepared:
            with self.interrupts.delay_interrupts():
                executor, self.cores, self.gpus = _start_executor(
                    self.executor_name,
                    self.address,
                    federation,
                    view,
                    self.executor,
                    self.interrupts,
                )
                self.executor = InterruptibleExecutor(executor, self.interrupts.allow_interrupts)
            with self.interrupts.allow_interrupts():
                if not prepared.done():
                    view.show_status("preparing data")
                while not wait([prepared], timeout=1.0).done:
                    executor.check_alive()
                return build_plan_from_federation(prepared.result(), self.executor.run_with_torch)

    def _run_passes(
        self, stage: _Stage, plan: Plan, view: RunDisplay
    ) -> tuple[ExecutionOutcome, dict[str, ExecutionOutcome]]:
        """Run the plan, then the baselines that the scenario asks for.

        Returns:
            The outcome of the main pass, and the outcomes of the finished baselines by folder name.
        """
        if stage.resume:
            stage.prepare_to_resume(plan)
        assert stage.federation is not None
        stage.write_scenario(stage.federation)
        stage.folder.remove_derived_files()
        with translate_disk_errors("the profiles"):
            write_profiles(stage.folder.path, profile_twins(plan, with_pixels=self.report))
        logs = DeviceLogWriter(stage.folder.path / TWINS_FOLDER)
        opened_sinks = [
            OpenedSink(sink, stage.folder.path / SINKS_FOLDER)
            for sink in (*stage.scenario.sinks, *stage.sinks)
        ]
        metrics = _create_metric_sinks(self.executor_name)
        sinks: list[EventSink] = [view, logs, *metrics, *opened_sinks]
        assert self.executor is not None
        first = PlanExecution(
            plan,
            stage.folder.path,
            self.executor,
            self.cores,
            self.interrupts,
            view.show_status,
            stage.folder.path.absolute() / PREVIEWS_FOLDER,
            stage.resume,
            on_cluster=self.executor_name == "ray" and self.address not in (None, "local"),
            gpus=self.gpus,
        )
        try:
            outcome = first.run(sinks)
        finally:
            self.has_started |= first.has_started
        try:
            logs.close()
        except P2pftlError as error:
            outcome.note_recording_failures(error.format_for_files())
        outcome.cache = plan.describe_cache()
        if not outcome.ran_to_end:
            return outcome, {}

        baselines = {}
        for title, one in self._plan_baselines(stage, first):
            view.show_status(f"running the {title}")
            with label_activities(title):
                ended = one.run([])
            if not ended.ran_to_end:
                outcome.error = ended.error
                text = f"the {title} did not finish"
                outcome.observed.append(Finding(codes.BASELINE_IN_DOUBT, Level.WARNING, text))
                break
            if ended.status == "degraded":
                gravest = assess(Evidence(ended.summary.last_state), ended.observed)[0]
                text = (
                    f"the {title} was degraded, which can inflate the gain. In that"
                    f" baseline, {gravest.text}"
                )
                outcome.observed.append(Finding(codes.BASELINE_IN_DOUBT, Level.WARNING, text))
            baselines[one.folder.name] = ended
        return outcome, baselines

    def _plan_baselines(
        self, stage: _Stage, first: PlanExecution
    ) -> Iterator[tuple[str, PlanExecution]]:
        """Yield the title and the `PlanExecution` of each baseline that the scenario requests."""
        like = replace(first, previews=None, reuses="images")
        if stage.scenario.local_baseline:
            plan = first.plan.without_exchange()
            folder = first.folder / LOCAL_BASELINE_FOLDER
            local = replace(like, plan=plan, folder=folder)
            # An algorithm is the user's code, and may have left hooks in the network.
            if plan.data_shape == first.plan.data_shape and not stage.scenario.algorithm:
                local.reuses = "images and network"
            yield "local-only baseline", local
        if stage.scenario.transfer_baseline:
            assert stage.federation is not None
            scenario = make_no_transfer_scenario(stage.federation.scenario)
            prepared = replace(stage.federation, scenario=scenario).prepare_data(lambda *_: None)
            try:
                plan = build_plan_from_federation(prepared, first.executor.run_with_torch)
            except KeyboardInterrupt:
                return  # the passes that have ended still get their summary
            folder = first.folder / NO_TRANSFER_FOLDER
            yield "baseline without transfer", replace(like, plan=plan, folder=folder, frozen=None)


@contextmanager
def _prepare_data(federation: Federation) -> Iterator[Future[Federation]]:
    """Prepare the run's data in a background thread, and yield a future for the result.

    The thread stops when the `with` block ends. Finished studies stay in the cache.
    """
    stop = threading.Event()

    def stop_if_requested(done: int, total: int) -> None:
        if stop.is_set():
            raise InterruptedError

    def prepare() -> Federation:
        prepared = federation.prepare_data(stop_if_requested)
        import p2pftl.policies.spectrum  # noqa: F401  # slow, and the plan needs it next

        return prepared

    with ThreadPoolExecutor(1) as pool:
        with block_signals():
            prepared = pool.submit(prepare)
        try:
            yield prepared
        finally:
            stop.set()
            if not prepared.done():  # do not wait for synthetic patients that are being rendered
                processes.kill_processes(processes.find_processes_by_command(workers.__name__))


def _create_metric_sinks(executor_name: str) -> list[EventSink]:
    """Return the sink that exports metrics through Ray, if Ray runs."""
    if executor_name != "ray":
        return []
    from p2pftl.reporting.results.ray_metrics import RayMetrics

    return [RayMetrics()]


@track_activity("starting the executor")
def _start_executor(
    executor_name: str,
    address: str | None,
    federation: Federation,
    view: RunDisplay,
    previous: InterruptibleExecutor | None,
    interrupts: InterruptHandler,
) -> tuple[Executor, int, Sequence[Gpu]]:
    """Start the local or Ray executor, and return it with its cores and its GPUs.

    Ray actors may still be starting when this returns.

    The private Ray cluster of `previous`, the executor of a source task, is used again.
    """
    if executor_name == "local":
        from p2pftl.simulation.local import LocalExecutor

        return LocalExecutor(), 1, ()
    view.show_status("starting Ray")
    if address in (None, "local"):
        address = None
        import_ray_for_loopback()
    else:
        import_ray(needs_token=check_address(address))
    from p2pftl.simulation.ray.executor import RayExecutor

    scenario = federation.scenario
    device = scenario.compute.device
    executor = previous.executor if previous else None
    if isinstance(executor, RayExecutor) and address is None and executor.device == device:
        executor.notice = view.show_status
    else:
        if executor is not None:
            executor.stop()
        executor = RayExecutor(
            run=federation.settings.run,
            address=address,
            notice=view.show_status,
            device=device,
            raise_if_stopped=interrupts.raise_if_stopped,
        )
    # More actors than these would not start, even with a core for each participant.
    wanted = federation.assign_worker_processes(len(federation.names)).workers
    try:
        cores, gpus = executor.reserve(
            len(wanted), measure_backbone_bytes(scenario), scenario.compute.threads
        )
    except BaseException:  # the caller does not know the executor yet
        executor.stop()
        raise
    packing = federation.assign_worker_processes(cores, gpus)
    view.show_status(packing.reason)
    executor.start_torch_import(packing.workers)
    if executor.cluster.dashboard:
        view.show_dashboard(executor.cluster.dashboard)
    return executor, cores, gpus
