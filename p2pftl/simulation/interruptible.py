"""Wrap an executor so that Ctrl-C takes effect only during blocking calls."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from p2pftl.core.params import Vector
from p2pftl.simulation.checkpoint_store import Checkpoint, CheckpointStore
from p2pftl.simulation.event_queue import StepResult
from p2pftl.simulation.interfaces import Executor, ExecutorReport
from p2pftl.simulation.worker import ModelQuery, ParticipantBuilder


class InterruptibleExecutor:
    """Executor wrapper that allows interrupts during blocking calls.

    Calls that take long run within `allow_interrupt()`. An interruption anywhere else could make
    the scheduler lose an event.

    Args:
        allow_interrupt: returns a context in which Ctrl-C raises KeyboardInterrupt
    """

    def __init__(
        self, executor: Executor, allow_interrupt: Callable[[], AbstractContextManager[None]]
    ) -> None:
        self.executor = executor
        self.allow_interrupt = allow_interrupt

    @contextmanager
    def _blocking_call(self) -> Iterator[None]:
        """Allow interrupts, and report a dead executor instead of the errors that it causes."""
        self.check_alive()
        try:
            with self.allow_interrupt():
                yield
        except Exception:
            self.check_alive()
            raise

    def run_with_torch[T](self, function: Callable[[], T]) -> T:
        with self._blocking_call():
            return self.executor.run_with_torch(function)

    def start_participants(
        self,
        build_participant: ParticipantBuilder,
        worker_groups: Sequence[Sequence[str]],
        store: CheckpointStore,
        checkpoint: Checkpoint | None = None,
    ) -> list[StepResult]:
        with self._blocking_call():
            return self.executor.start_participants(
                build_participant, worker_groups, store, checkpoint
            )

    def save_checkpoint(self, folder: Path) -> dict[str, str]:
        with self._blocking_call():
            return self.executor.save_checkpoint(folder)

    def advance(self, name: str, until: float) -> None:
        self.executor.advance(name, until)

    def flush(self) -> None:
        self.executor.flush()

    def wait_for_reports(self) -> Sequence[ExecutorReport]:
        with self._blocking_call():
            return self.executor.wait_for_reports()

    def kill(self, name: str) -> None:
        self.executor.kill(name)

    def restart_participant(self, name: str, incarnation: int, at: float) -> StepResult:
        with self._blocking_call():
            return self.executor.restart_participant(name, incarnation, at)

    def set_total_rounds(self, names: Sequence[str], rounds: int) -> None:
        with self._blocking_call():
            self.executor.set_total_rounds(names, rounds)

    def vector(self, name: str) -> Vector:
        with self._blocking_call():
            return self.executor.vector(name)

    def best_vector(self, name: str) -> Vector | None:
        with self._blocking_call():
            return self.executor.best_vector(name)

    def query_models[T](self, name: str, query: ModelQuery[T]) -> list[T]:
        with self._blocking_call():
            return self.executor.query_models(name, query)

    def check_alive(self) -> None:
        self.executor.check_alive()

    def stop(self) -> None:
        self.executor.stop()
