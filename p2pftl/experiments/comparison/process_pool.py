"""Execute the runs of a comparison in parallel processes.

If it is interrupted, finished runs are kept, and the others can be run later.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout, suppress
from dataclasses import dataclass, field
from pathlib import Path

import p2pftl
from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, UsageError, describe_os_error
from p2pftl.experiments.comparison.run_matrix import RunSpec
from p2pftl.experiments.runner.signals import InterruptHandler
from p2pftl.reporting.report.terminal.console_log import QuietDisplay
from p2pftl.simulation.reaper import start_reaper

STATUSES = {0: "done", 3: "degraded"}  # by exit code
POLL_SECONDS = 0.1  # time between two checks of the processes
STOP_TIMEOUT = 30.0  # seconds that an interrupted run has to write its summary


@dataclass(frozen=True)
class FinishedProcess:
    """Result of the process of one run.

    Attributes:
        status: "done", "degraded" or "failed"
        reason: last line of its output if it failed, else empty
        seconds: wall time
    """

    cell: RunSpec
    status: str
    reason: str
    seconds: float


@dataclass
class RunProcessPool:
    """Pool that executes runs in worker processes, which are used again where that is safe.

    Attributes:
        executor: executor of each run, "local" or "ray"
        lock: descriptor of the open lock file; the processes inherit it, so that the folder stays
            locked as long as one of them lives
    """

    executor: str
    jobs: int
    lock: int
    running: list[_RunProcess] = field(default_factory=list)
    _idle: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def run_cells(
        self,
        cells: Sequence[RunSpec],
        interrupts: InterruptHandler,
        on_progress: Callable[[Sequence[RunSpec], FinishedProcess | None], None],
    ) -> None:
        """Run `cells` and wait for all of them.

        Args:
            cells: runs, in the order in which they are started
            on_progress: called every POLL_SECONDS with the running cells and None, and for each
                process that ended with the running cells and its result

        Raises:
            KeyboardInterrupt: if the user interrupts
            UsageError: E510 if a run folder cannot be written, E610 if a process does not start
        """
        waiting = list(cells)
        start_reaper()  # it ends the runs if this process is killed
        try:
            with interrupts.allow_interrupts():
                while waiting or self.running:
                    while waiting and len(self.running) < self.jobs:
                        self.running.append(self._start_process(waiting.pop(0)))
                    ended = [run for run in self.running if run.poll() is not None]
                    for run in ended:
                        self.running.remove(run)
                        self._release(run)
                        on_progress(self._running_cells, run.get_result())
                    on_progress(self._running_cells, None)
                    time.sleep(POLL_SECONDS)
        finally:
            interrupts.run_cleanup(self.stop)

    def stop(self) -> None:
        """Interrupt every process and wait for it.

        Processes that still run after STOP_TIMEOUT, or at a second call, are killed.
        """
        first_call = not any(run.stop_requested for run in self.running)
        for run in self.running:
            run.send_signal(signal.SIGINT if first_call else signal.SIGKILL)
        deadline = time.monotonic() + STOP_TIMEOUT
        for run in self.running:
            try:
                run.process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                run.send_signal(signal.SIGKILL)
                run.process.wait()
        for process in (*self._idle, *(run.process for run in self.running)):
            _end_worker(process)
        self.running.clear()
        self._idle.clear()

    def _release(self, run: _RunProcess) -> None:
        # Ray and the user's own code leave state behind in a process.
        if run.code in STATUSES and self.executor == "local" and not run.cell.scenario.files:
            self._idle.append(run.process)
        else:
            _end_worker(run.process)

    @property
    def _running_cells(self) -> list[RunSpec]:
        return [run.cell for run in self.running]

    def _start_process(self, cell: RunSpec) -> _RunProcess:
        command = ["run", "--executor", self.executor, "--quiet", "--no-report"]
        if cell.can_resume:
            command += ["--resume", str(cell.scenario_file), "--out", str(cell.folder)]
        else:
            cell.prepare_folder()
            command += ["--force", str(cell.scenario_file), "--out", str(cell.folder)]
        try:
            process = self._idle.pop() if self._idle else self._start_worker(cell.log_file)
            assert process.stdin is not None
            with suppress(BrokenPipeError):  # its exit code tells why
                process.stdin.write(json.dumps([str(cell.log_file), *command]).encode() + b"\n")
        except OSError as error:
            raise UsageError(
                codes.PROCESS_DIED,
                f"the process of a run did not start ({describe_os_error(error)})",
                where=str(cell.folder),
                fix="lower --jobs",
            ) from error
        return _RunProcess(cell, process, time.monotonic())

    def _start_worker(self, log_file: Path) -> subprocess.Popen[bytes]:
        with log_file.open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "p2pftl.cli.worker"],
                bufsize=0,
                env=_build_environment(),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                process_group=0,  # the terminal's Ctrl-C must not reach it; stop() passes it on
                pass_fds=(self.lock,),
            )
        assert process.stdout is not None
        os.set_blocking(process.stdout.fileno(), False)
        return process


def _end_worker(process: subprocess.Popen[bytes]) -> None:
    """Close the pipes of a worker without a run, and wait for its end."""
    for pipe in filter(None, (process.stdin, process.stdout)):
        pipe.close()
    process.wait()


class InProcessPool:
    """Pool that executes one run after the other in this process."""

    jobs = 1

    def run_cells(
        self,
        cells: Sequence[RunSpec],
        interrupts: InterruptHandler,
        on_progress: Callable[[Sequence[RunSpec], FinishedProcess | None], None],
    ) -> None:
        """Run `cells`, as `RunProcessPool.run_cells` does."""
        for cell in cells:
            with interrupts.allow_interrupts():
                on_progress([cell], None)
            started_at = time.monotonic()
            status, reason = _run_here(cell, interrupts)
            on_progress([], FinishedProcess(cell, status, reason, time.monotonic() - started_at))


def _run_here(cell: RunSpec, interrupts: InterruptHandler) -> tuple[str, str]:
    """Run a cell with its output in its log file, and return its status and why it failed."""
    from p2pftl.experiments.runner.run import run_scenario

    if not (resume := cell.can_resume):
        cell.prepare_folder()
    with cell.log_file.open("w", encoding="utf-8") as log, redirect_stdout(log):
        try:
            ended = run_scenario(
                cell.scenario,
                out=cell.folder,
                executor="local",
                address=None,
                make_display=lambda: QuietDisplay(log),
                force=True,
                resume=resume,
                report=False,
            )
        except P2pftlError as error:
            log.write(f"{error}\n")
            return "failed", str(error)
        log.writelines(f"{line}\n" for line in ended.lines)
    if ended.stop_signal is not None:  # the run has handled the signal, and saved itself
        interrupts.received_signals.append(ended.stop_signal)
        raise KeyboardInterrupt
    return "degraded" if ended.degraded else "done", ""


@dataclass
class _RunProcess:
    cell: RunSpec
    process: subprocess.Popen[bytes]
    started_at: float
    stop_requested: bool = False
    code: int | None = None

    def poll(self) -> int | None:
        """Return the exit code of the run, or None while it goes on."""
        assert self.process.stdout is not None
        reply = self.process.stdout.read(1)
        self.code = reply[0] if reply else self.process.poll()
        return self.code

    def send_signal(self, number: int) -> None:
        self.stop_requested = True
        assert self.process.stdin is not None
        self.process.stdin.close()
        if self.process.poll() is None:
            self.process.send_signal(number)

    def get_result(self) -> FinishedProcess:
        code = self.code or 0
        return FinishedProcess(
            self.cell,
            STATUSES.get(code, "failed"),
            "" if code == 0 else _describe_failure(self.cell.log_file, code),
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


def _build_environment() -> dict[str, str]:
    """Return the environment of a run: this copy of p2pftl, and one thread per process."""
    package_folder = str(Path(p2pftl.__file__).parents[1])
    paths = [path for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    paths = [package_folder, *(path for path in paths if path != package_folder)]
    return {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join(paths)}
