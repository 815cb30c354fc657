"""Interface between the scheduler and the executor that runs the participants."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from p2pftl.core.params import Vector
from p2pftl.simulation.checkpoint_store import Checkpoint, CheckpointStore
from p2pftl.simulation.event_queue import StepResult
from p2pftl.simulation.worker import ModelQuery, ParticipantBuilder


@dataclass(frozen=True)
class ParticipantAdvanced:
    """A report that a participant has completed a simulation step.

    The step's messages have no payload: tensors go from participant to participant.
    """

    step: StepResult


@dataclass(frozen=True)
class MessageDelivered:
    """A report that a message has reached its receiver or was lost.

    Attributes:
        envelope_id: `Envelope.envelope_id`
        lost: whether the process of its sender or receiver died before the delivery
    """

    receiver: str
    envelope_id: tuple[str, int]
    lost: bool = False


@dataclass(frozen=True)
class ParticipantsDied:
    """A report that the process hosting these participants has died or stopped responding."""

    names: tuple[str, ...]
    reason: str


ExecutorReport = ParticipantAdvanced | MessageDelivered | ParticipantsDied


class ModelSource(Protocol):
    """The interface for reading the twins' models."""

    def vector(self, name: str) -> Vector:
        """Return the current parameters of a twin."""
        ...

    def best_vector(self, name: str) -> Vector | None:
        """Return the parameters of a twin's best model on its validation data.

        Returns None if no model has been validated.
        """
        ...

    def query_models[T](self, name: str, query: ModelQuery[T]) -> list[T]:
        """Run `query` on a finished twin's models in its process, and return the results."""
        ...


class TorchProcessRunner(Protocol):
    """A callable that runs a function in a process with PyTorch loaded."""

    def __call__[T](self, function: Callable[[], T], /) -> T: ...


class Executor(ModelSource, Protocol):
    """Interface of an executor, which runs the participants in this process or on Ray.

    The steps of one participant stay in order; everything else may be reordered.
    """

    def run_with_torch[T](self, function: Callable[[], T]) -> T:
        """Call `function` in a process that already needs PyTorch, and return its result.

        Exceptions of `function` are raised here.
        """
        ...

    def start_participants(
        self,
        build_participant: ParticipantBuilder,
        worker_groups: Sequence[Sequence[str]],
        store: CheckpointStore,
        checkpoint: Checkpoint | None = None,
    ) -> list[StepResult]:
        """Create and start all participants, and return the result of each one's first step.

        This may be called more than once.

        Args:
            worker_groups: names of the participants; each group shares a process
            checkpoint: checkpoint to resume from, or None to begin at virtual time 0
        """
        ...

    def save_checkpoint(self, folder: Path) -> dict[str, str]:
        """Save the complete state of every participant. All participants must be idle.

        Returns:
            The name of the file with the state of each participant.

        Raises:
            CheckpointError: E509, if a file cannot be written
        """
        ...

    def advance(self, name: str, until: float) -> None:
        """Let a participant advance up to the virtual time `until`.

        Its step is returned by `wait_for_reports`.
        """
        ...

    def flush(self) -> None:
        """Send the buffered `advance` calls. `wait_for_reports` also does this."""
        ...

    def wait_for_reports(self) -> Sequence[ExecutorReport]:
        """Block until there is at least one step, delivery or crash report, and return them.

        A step is reported before the delivery of its messages.
        """
        ...

    def kill(self, name: str) -> None:
        """Kill a participant's process immediately."""
        ...

    def restart_participant(self, name: str, incarnation: int, at: float) -> StepResult:
        """Restart a participant from its last saved state, and return its first `StepResult`.

        Args:
            incarnation: the participant's new start number, higher than the previous one
            at: virtual time at which it continues

        Raises:
            P2pftlError: the participant cannot be restored
        """
        ...

    def set_total_rounds(self, names: Sequence[str], rounds: int) -> None:
        """Make the given participants stop after `rounds` rounds in total.

        They must be idle, and must have completed fewer rounds than that.
        """
        ...

    def check_alive(self) -> None:
        """Raise E624 if the executor can no longer run any process."""
        ...

    def stop(self) -> None:
        """Stop all worker processes, and remove their temporary files."""
        ...
