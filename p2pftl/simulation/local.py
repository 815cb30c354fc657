"""Run all participants in this process, without Ray: for tests, debugging and notebooks."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import ClassVar

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.simulation.checkpoint_store import Checkpoint, CheckpointStore
from p2pftl.simulation.event_queue import MessageInTransit, StepResult
from p2pftl.simulation.interfaces import ExecutorReport, MessageDelivered, ParticipantAdvanced
from p2pftl.simulation.worker import ModelQuery, ParticipantBuilder, Worker


class LocalExecutor:
    """Single-process executor that runs one participant at a time.

    Args:
        shuffle: random generator that reorders steps and deliveries, as a busy cluster would. The
            run's result must not depend on it. None keeps the order of the calls.

    Attributes:
        can_die_alone: see `Worker`. The participants share the process of the run.
    """

    can_die_alone: ClassVar[bool] = False

    def __init__(self, *, shuffle: np.random.Generator | None = None) -> None:
        self.shuffle = shuffle
        self.worker: Worker
        self._orders: list[tuple[str, float]] = []
        self._in_flight: list[MessageInTransit] = []
        self._lost: list[MessageDelivered] = []

    def run_with_torch[T](self, function: Callable[[], T]) -> T:
        return function()

    def start_participants(
        self,
        build_participant: ParticipantBuilder,
        worker_groups: Sequence[Sequence[str]],
        store: CheckpointStore,
        checkpoint: Checkpoint | None = None,
    ) -> list[StepResult]:
        worker = Worker(build_participant, store, can_die_alone=self.can_die_alone)
        worker.inherit_from(getattr(self, "worker", None))
        self.worker = worker
        self._orders = []
        self._in_flight = []
        self._lost = []
        names = [name for group in worker_groups for name in group]
        if checkpoint is not None:
            return self.worker.load_checkpoint(names, checkpoint.paths)
        return self.worker.start_participants(names)

    def save_checkpoint(self, folder: Path) -> dict[str, str]:
        return self.worker.save_checkpoint(folder / "worker-1.state")

    def advance(self, name: str, until: float) -> None:
        self._orders.append((name, until))

    def flush(self) -> None:
        pass

    def wait_for_reports(self) -> Sequence[ExecutorReport]:
        if self._lost:
            reports = self._lost
            self._lost = []
            return reports
        # When shuffling, choose at random between delivering a message and running a step.
        if (
            self.shuffle is not None
            and self._in_flight
            and (not self._orders or self.shuffle.random() < 0.5)
        ):
            return [self._deliver(int(self.shuffle.integers(len(self._in_flight))))]
        index = 0 if self.shuffle is None else int(self.shuffle.integers(len(self._orders)))
        name, until = self._orders.pop(index)
        step = self.worker.advance(name, until)
        self._in_flight.extend(step.envelopes)
        headers = tuple(envelope.drop_content() for envelope in step.envelopes)
        report = ParticipantAdvanced(replace(step, envelopes=headers))
        if self.shuffle is not None:
            return [report]
        return [report, *(self._deliver(0) for _ in step.envelopes)]

    def _deliver(self, index: int) -> MessageDelivered:
        envelope = self._in_flight.pop(index)
        alive = envelope.receiver in self.worker.members
        if alive:
            self.worker.enqueue_message(envelope)
        return MessageDelivered(envelope.receiver, envelope.envelope_id, lost=not alive)

    def kill(self, name: str) -> None:
        """Remove a participant and all messages in flight from or to it, as if a process died."""
        del self.worker.members[name]
        self._orders = [order for order in self._orders if order[0] != name]
        in_flight = self._in_flight
        self._in_flight = []
        for envelope in in_flight:
            if name in (envelope.sender, envelope.receiver):
                self._lost.append(
                    MessageDelivered(envelope.receiver, envelope.envelope_id, lost=True)
                )
            else:
                self._in_flight.append(envelope)

    def restart_participant(self, name: str, incarnation: int, at: float) -> StepResult:
        return self.worker.restart_participant(name, incarnation, at)

    def set_total_rounds(self, names: Sequence[str], rounds: int) -> None:
        self.worker.end_after(names, rounds)

    def vector(self, name: str) -> Vector:
        """Return the current parameters of a twin."""
        return self.worker.vector(name)

    def best_vector(self, name: str) -> Vector | None:
        return self.worker.best_vector(name)

    def query_models[T](self, name: str, query: ModelQuery[T]) -> list[T]:
        return self.worker.query_models(name, query)

    def check_alive(self) -> None:
        """Do nothing, because the local executor needs no other process."""

    def stop(self) -> None:
        """Do nothing, because the local executor starts no processes."""
