"""Execute the runs of a comparison in parallel processes.

After an interrupt, finished runs are kept and the others can be resumed later.
"""

import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import OUTPUT_IS_LOG_VARIABLE, P2pftlError, UsageError, describe_os_error
from p2pftl.core.plugins.trust import is_trust_granted
from p2pftl.core.utils.resources import Gpu, match_gpu_numbering
from p2pftl.core.utils.workers import Worker, call_by_name
from p2pftl.experiments.comparison.run_matrix import RunSpec
from p2pftl.experiments.runner.signals import InterruptHandler
from p2pftl.learning.math_settings import MathSettings
from p2pftl.reporting.report.terminal.console_log import QuietDisplay
from p2pftl.scenario.gpu_allocation import GpuAllocator
from p2pftl.simulation.reaper import start_cleanup_process

STATUSES = {0: "done", 3: "degraded"}  # by exit code
POLL_SECONDS = 0.1  # time between two checks of the processes
STOP_TIMEOUT = 30.0  # seconds that an interrupted run has to write its summary
_COMMAND = "p2pftl.cli.worker:run_command"


@dataclass(frozen=True)
class FinishedProcess:
    """The status and duration of a run that has ended.

    Attributes:
        status: "done", "degraded" or "failed"
        reason: the terminating signal or last output line if the run failed; empty if it is "done"
        seconds: wall time
    """

    spec: RunSpec
    status: str
    reason: str
    seconds: float


@dataclass
class RunProcessPool:
    """A pool that executes runs in worker processes, and reuses workers where safe.

    Attributes:
        executor: executor of each run, "local" or "ray"
        lock: descriptor of the open lock file; the processes inherit it, so that the folder stays
            locked as long as one of them lives
        allocator: gives each process one GPU; without GPUs, the processes see what this one sees
    """

    executor: str
    jobs: int
    lock: int
    allocator: GpuAllocator = field(default_factory=GpuAllocator)
    running: list[_RunProcess] = field(default_factory=list)
    _idle: list[Worker] = field(default_factory=list)
    _gpus: dict[Worker, Gpu | None] = field(default_factory=dict)

    def execute_runs(
        self,
        specs: Sequence[RunSpec],
        interrupts: InterruptHandler,
        on_progress: Callable[[Sequence[RunSpec], FinishedProcess | None], None],
    ) -> None:
        """Execute the given runs in parallel, and wait until all have ended.

        Args:
            specs: runs, in the order in which they are started
            on_progress: called with the active runs and None every POLL_SECONDS, and with the
                active runs and the result whenever a run ends

        Raises:
            KeyboardInterrupt: if the user interrupts
            UsageError: E510 if a run folder cannot be written, E610 if a process does not start
        """
        waiting = list(specs)
        start_cleanup_process()  # the reaper ends the runs if this process is killed
        try:
            with interrupts.allow_interrupts():
                while waiting or self.running:
                    while waiting and len(self.running) < self.jobs:
                        self.running.append(self._start_process(waiting.pop(0)))
                    ended = [run for run in self.running if run.poll() is not None]
                    for run in ended:
                        self.running.remove(run)
                        self._release(run)
                        on_progress(self._running_specs, run.get_result())
                    on_progress(self._running_specs, None)
                    time.sleep(POLL_SECONDS)
        finally:
            interrupts.run_cleanup(self.stop)
        interrupts.reset()  # a cleanup ignores signals, but more runs may follow

    def stop(self) -> None:
        """Interrupt all worker processes, and wait until they exit.

        Processes that still run after STOP_TIMEOUT, or at a second call, are killed.
        """
        first_call = not any(run.stop_requested for run in self.running)
        for run in self.running:
            run.send_signal(signal.SIGINT if first_call else signal.SIGKILL)
        deadline = time.monotonic() + STOP_TIMEOUT
        for run in self.running:
            try:
                run.worker.process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                run.send_signal(signal.SIGKILL)
                run.worker.process.wait()
        for worker in self._idle:
            _end_worker(worker)
        self.running.clear()
        self._idle.clear()

    def _release(self, run: _RunProcess) -> None:
        # Do not reuse a worker after Ray or user code, which leave state behind in the process.
        if run.code in STATUSES and self.executor == "local" and not run.spec.scenario.files:
            self._idle.append(run.worker)
        else:
            _end_worker(run.worker)

    @property
    def _running_specs(self) -> list[RunSpec]:
        return [run.spec for run in self.running]

    def _start_process(self, spec: RunSpec) -> _RunProcess:
        command = ["run", "--executor", self.executor, "--quiet", "--no-report"]
        if is_trust_granted():
            command.append("--trust")
        if spec.can_resume:
            command += ["--resume", str(spec.scenario_file), "--out", str(spec.folder)]
        else:
            spec.prepare_folder()
            command += ["--force", str(spec.scenario_file), "--out", str(spec.folder)]
        try:
            worker = self._idle.pop() if self._idle else self._start_worker(spec.log_file)
        except OSError as error:
            raise UsageError(
                codes.PROCESS_DIED,
                f"the process of a run did not start ({describe_os_error(error)})",
                where=str(spec.folder),
                fix="lower --jobs",
            ) from error
        worker.submit(partial(call_by_name, _COMMAND, command, spec.log_file, MathSettings.read()))
        return _RunProcess(spec, worker, time.monotonic())

    def _start_worker(self, log_file: Path) -> Worker:
        gpu = self.allocator.choose_gpu(
            [gpu for worker, gpu in self._gpus.items() if worker.process.returncode is None]
        )
        variables = {OUTPUT_IS_LOG_VARIABLE: "1"}
        if gpu:
            variables |= match_gpu_numbering() | {"CUDA_VISIBLE_DEVICES": gpu.name}
        with log_file.open("wb") as log:
            worker = Worker(environment=variables, keep_open=[self.lock], output=log)
        self._gpus[worker] = gpu
        return worker


def _end_worker(worker: Worker) -> None:
    """Wait until an idle worker has exited, which lets it clean up after Ray."""
    worker.dismiss()
    worker.process.wait()


@dataclass(frozen=True)
class InProcessPool:
    """A pool that executes runs sequentially in the current process."""

    executor: str = "local"
    jobs = 1

    def execute_runs(
        self,
        specs: Sequence[RunSpec],
        interrupts: InterruptHandler,
        on_progress: Callable[[Sequence[RunSpec], FinishedProcess | None], None],
    ) -> None:
        """Execute the given runs sequentially.

        For the arguments see `RunProcessPool.execute_runs`.
        """
        for spec in specs:
            with interrupts.allow_interrupts():
                on_progress([spec], None)
            started_at = time.monotonic()
            status, reason = _run_in_process(spec, self.executor, interrupts)
            on_progress([], FinishedProcess(spec, status, reason, time.monotonic() - started_at))


def _run_in_process(spec: RunSpec, executor: str, interrupts: InterruptHandler) -> tuple[str, str]:
    """Execute one run in this process, and return its status and failure reason.

    The run's output goes to its log file.
    """
    from p2pftl.experiments.runner.run import run_scenario

    if not (resume := spec.can_resume):
        spec.prepare_folder()
    with spec.log_file.open("w", encoding="utf-8") as log, redirect_stdout(log):
        try:
            ended = run_scenario(
                spec.scenario,
                out=spec.folder,
                executor=executor,
                address=None,
                make_display=lambda: QuietDisplay(log),
                force=True,
                resume=resume,
                report=False,
            )
        except P2pftlError as error:
            if error.code == codes.DISK_FULL:  # no fault of this variant
                raise
            log.write(f"{error.format_for_files()}\n")
            return "failed", error.format_for_files()
        log.writelines(f"{line}\n" for line in ended.lines)
    if ended.stop_signal is not None:  # the run has handled the signal, and saved itself
        interrupts.received_signals.append(ended.stop_signal)
        raise KeyboardInterrupt
    return "degraded" if ended.degraded else "done", ""


@dataclass
class _RunProcess:
    spec: RunSpec
    worker: Worker
    started_at: float
    stop_requested: bool = False
    code: int | None = None

    def poll(self) -> int | None:
        """Return the exit code of the run, or None if it is still running."""
        if self.worker.is_ready():
            try:
                self.code = self.worker.receive()
            except UsageError:  # the worker has died
                self.worker.close()
                self.code = self.worker.process.returncode
        return self.code

    def send_signal(self, number: int) -> None:
        self.stop_requested = True
        self.worker.dismiss()
        self.worker.process.send_signal(number)

    def get_result(self) -> FinishedProcess:
        code = self.code or 0
        return FinishedProcess(
            self.spec,
            STATUSES.get(code, "failed"),
            "" if code == 0 else _describe_failure(self.spec.log_file, code),
            time.monotonic() - self.started_at,
        )


def _describe_failure(log: Path, code: int) -> str:
    """Return the signal that ended a run, or the last line of its output."""
    if code == -signal.SIGKILL:
        return f"ended by signal {-code}, probably for lack of memory: lower --jobs"
    if code < 0:
        return f"ended by signal {-code}"
    try:
        text = log.read_text(encoding="utf-8", errors="replace")
    except OSError:
        text = ""
    lines = [line for line in text.splitlines() if line.strip()]
    return lines[-1] if lines else f"exit code {code}"
