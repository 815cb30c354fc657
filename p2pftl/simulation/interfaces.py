"""Interface between the scheduler and the executor that runs the participants."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, TypeVar

from p2pftl.core.params import Vector
from p2pftl.simulation.checkpoint_store import Checkpoint, CheckpointStore
from p2pftl.simulation.event_queue import StepResult
from p2pftl.simulation.worker import ModelQuery, ParticipantBuilder

T = TypeVar("T")


@dataclass(frozen=True)
class ParticipantAdvanced:
    """A participant has completed a step.

    The step's messages have no payload: tensors go from participant to participant.
    """

    step: StepResult


@dataclass(frozen=True)
class MessageDelivered:
    """A message has reached its receiver, or was lost.

    Attributes:
        envelope_id: `Envelope.envelope_id`
        lost: whether the process of its sender or receiver died before the delivery
    """

    receiver: str
    envelope_id: tuple[str, int]
    lost: bool = False


@dataclass(frozen=True)
class ParticipantsDied:
    """The process of these participants has ended or no longer answers."""

    names: tuple[str, ...]
    reason: str


ExecutorReport = ParticipantAdvanced | MessageDelivered | ParticipantsDied


class ModelSource(Protocol):
    """Access to the models of twins."""

    def vector(self, name: str) -> Vector:
        """Return the current parameters of a twin."""
        ...

    def best_vector(self, name: str) -> Vector | None:
        """Return the parameters of the model that was the best on a twin's validation studies.

        None if no model was scored on them.
        """
        ...

    def query_models(self, name: str, query: ModelQuery[T]) -> list[T]:
        """Call `query` in the process of a twin that is done, and return its results."""
        ...


class RunWithTorch(Protocol):
    """Calls a function in a process that has torch, and returns its result."""

    def __call__(self, function: Callable[[], T], /) -> T: ...


class Executor(ModelSource, Protocol):
    """Interface of an executor, which runs the participants in this process or on Ray.

    The steps of one participant stay in order; everything else may be reordered.
    """

    def run_with_torch(self, function: Callable[[], T]) -> T:
        """Call `function` in a process that imports torch anyway, and return its result.

        Exceptions of `function` are raised here.
        """
        ...

    def start(
        self,
        build_participant: ParticipantBuilder,
        worker_groups: Sequence[Sequence[str]],
        store: CheckpointStore,
        checkpoint: Checkpoint | None = None,
    ) -> list[StepResult]:
        """Build all participants, and return their first steps. May be called again.

        Args:
            worker_groups: names of the participants; each group shares a process
            checkpoint: continue from there; None: begin at virtual time 0
        """
        ...

    def save_checkpoint(self, folder: Path) -> dict[str, str]:
        """Save the complete states of all participants; only while none of them advances.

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
        """Send the calls of `advance` that were collected; `wait_for_reports` does so too."""
        ...

    def wait_for_reports(self) -> Sequence[ExecutorReport]:
        """Wait for reports, and return at least one.

        A step is reported before the delivery of its messages.
        """
        ...

    def kill(self, name: str) -> None:
        """End the process of a participant at once."""
        ...

    def revive(self, name: str, incarnation: int, at: float) -> StepResult:
        """Restore a participant from its last saved state, and return its first step.

        Args:
            incarnation: its new incarnation, higher than the last
            at: virtual time at which it continues

        Raises:
            P2pftlError: the participant cannot be restored
        """
        ...

    def end_after(self, names: Sequence[str], rounds: int) -> None:
        """Change the number of rounds of twins that have completed fewer and do not advance now."""
        ...

    def stop(self) -> None:
        """End all processes, and remove all files outside the run folder."""
        ...
