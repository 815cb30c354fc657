"""Executor with simulated processes, which work, send and die at random moments."""

import math
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from p2pftl.core.errors import CheckpointError
from p2pftl.core.params import Vector
from p2pftl.learning.privacy.ledger import LedgerContent
from p2pftl.simulation.checkpoint_store import Checkpoint, CheckpointStore
from p2pftl.simulation.event_queue import MessageInTransit, StepResult
from p2pftl.simulation.interfaces import (
    ExecutorReport,
    MessageDelivered,
    ParticipantAdvanced,
    ParticipantsDied,
)
from p2pftl.simulation.worker import AdvanceOrder, ModelQuery, ParticipantBuilder, Worker
from tests.fault_simulator.violation import InvariantViolation

MessageId = tuple[str, int]

MAX_ACTIONS = 300_000
"""More actions than any drawn scenario needs: a run that reaches them does not end."""


@dataclass(frozen=True)
class StagedStore(CheckpointStore):
    """Holds back the states of a process until it has reported the rounds before them."""

    store: CheckpointStore = field(kw_only=True)
    staged: dict[str, bytes | memoryview] = field(default_factory=dict)

    def save(self, name: str, state: bytes | memoryview) -> None:
        self.staged[name] = state

    def load(self, name: str) -> bytes:
        return self.store.load(name)

    def save_ledger(self, name: str, content: LedgerContent) -> None:
        self.store.save_ledger(name, content)

    def load_ledger(self, name: str) -> LedgerContent:
        return self.store.load_ledger(name)

    def write(self, names: Collection[str]) -> None:
        """Save the states of `names`."""
        for name in self.staged.keys() & names:
            self.store.save(name, self.staged.pop(name))


@dataclass(eq=False)
class Process:
    """A process with some participants, as an actor of the Ray swarm.

    Attributes:
        worker: runs the participants
        store: where it saves their states
        names: names of the participants
        peers: process of each participant, as far as this process knows
        orders: orders that it has not carried out
        steps: results that it has not reported, and where it sent their messages
    """

    worker: Worker
    store: StagedStore
    names: tuple[str, ...]
    peers: Mapping[str, Process] = field(default_factory=dict)
    orders: deque[AdvanceOrder] = field(default_factory=deque)
    steps: list[tuple[StepResult, list[Transfer]]] = field(default_factory=list)


@dataclass(frozen=True, eq=False)
class Transfer:
    """A message between two processes; `target` is None if the sender knows of none."""

    envelope: MessageInTransit
    target: Process | None


class SimulatedProcesses:
    """Runs participants as the Ray swarm does, in one thread and in a random order.

    A process reports a step some time after it was done. Its messages may reach their receivers
    before that. If it dies, its unreported steps are lost, although their messages may have
    arrived.

    Args:
        generator: draws the order of everything and the deaths
        deaths: largest number of processes that die unscripted
        unrevivable: participants whose saved state cannot be read

    Attributes:
        transfers: messages that have not reached their receiver's process
    """

    def __init__(
        self,
        generator: np.random.Generator,
        deaths: int = 0,
        unrevivable: Collection[str] = (),
    ) -> None:
        self.generator = generator
        self.deaths = deaths
        self.unrevivable = unrevivable
        self.transfers: list[Transfer] = []
        self._homes: dict[str, Process] = {}  # replaced, never changed: processes keep old ones
        self._heirs: dict[str, Process] = {}
        self._reached: dict[str, float] = {}  # virtual time of each participant's last event
        self._undelivered: dict[MessageId, Transfer] = {}  # reported as sent, not as delivered
        self._delivered_early: set[MessageId] = set()
        self._reports: list[ExecutorReport] = []
        self._actions = 0

    def run_with_torch[T](self, function: Callable[[], T]) -> T:
        return function()

    def start_participants(
        self,
        build_participant: ParticipantBuilder,
        worker_groups: Sequence[Sequence[str]],
        store: CheckpointStore,
        checkpoint: Checkpoint | None = None,
    ) -> list[StepResult]:
        self._worker_arguments = (build_participant, store)
        steps = []
        for names in worker_groups:
            process = self._create_process(names)
            if checkpoint is None:
                steps += process.worker.start_participants(names)
            else:
                steps += process.worker.load_checkpoint(names, checkpoint.paths)
            process.store.write(names)
            self._homes = self._homes | dict.fromkeys(names, process)
        return steps

    def save_checkpoint(self, folder: Path) -> dict[str, str]:
        files: dict[str, str] = {}
        for number, process in enumerate(dict.fromkeys(self._homes.values())):
            files |= process.worker.save_checkpoint(folder / f"{number}.state")
        return files

    def advance(self, name: str, until: float) -> None:
        process = self._homes[name]
        process.orders.append((name, until))
        process.peers = self._homes

    def flush(self) -> None:
        pass

    def wait_for_reports(self) -> Sequence[ExecutorReport]:
        while not self._reports:
            self._actions += 1
            if self._actions > MAX_ACTIONS:
                raise InvariantViolation("the run does not end")
            actions = self._list_actions()
            if not actions:
                raise InvariantViolation("the scheduler waits for a report that never comes")
            actions[int(self.generator.integers(len(actions)))]()
            if self.deaths and self.generator.random() < 0.02:
                self._end_random_process()
        reports, self._reports = self._reports, []
        return reports

    def kill(self, name: str) -> None:
        self._remove(self._homes[name])

    def restart_participant(self, name: str, incarnation: int, at: float) -> StepResult:
        if name in self.unrevivable:
            raise CheckpointError("E501", f"no saved state of {name}")
        process = self._heirs.pop(name)
        step = process.worker.restart_participant(name, incarnation, at)
        self._homes = self._homes | {name: process}
        self._reached.pop(name, None)  # what it did and did not report is undone
        return step

    def set_total_rounds(self, names: Sequence[str], rounds: int) -> None:
        for name in names:
            self._homes[name].worker.end_after([name], rounds)

    def vector(self, name: str) -> Vector:
        return self._homes[name].worker.vector(name)

    def best_vector(self, name: str) -> Vector | None:
        return self._homes[name].worker.best_vector(name)

    def query_models[T](self, name: str, query: ModelQuery[T]) -> list[T]:
        return self._homes[name].worker.query_models(name, query)

    def check_alive(self) -> None:
        """Do nothing, because only the participants can fail here."""

    def stop(self) -> None:
        pass

    def list_envelopes(self) -> list[MessageInTransit]:
        """Return the messages between processes, and those in the event queues of participants."""
        return [transfer.envelope for transfer in self.transfers] + [
            entry.content
            for name, process in self._homes.items()
            for entry in process.worker.members[name].event_queue.entries
            if isinstance(entry.content, MessageInTransit)
        ]

    # ------------------------------------------------------------------ what a process does

    def _create_process(self, names: Sequence[str]) -> Process:
        build_participant, store = self._worker_arguments
        staged = StagedStore(store.folder, store.every, store=store)
        short_training_time = float(self.generator.choice([0.0, math.inf]))
        return Process(Worker(build_participant, staged, short_training_time), staged, tuple(names))

    def _list_actions(self) -> list[Callable[[], None]]:
        actions: list[Callable[[], None]] = []
        for process in dict.fromkeys(self._homes.values()):
            if process.orders:
                actions.append(lambda process=process: self._carry_out(process))  # type: ignore[misc]
            elif process.worker.next_participant_to_finish_training:
                actions.append(lambda process=process: _fit_early(process))  # type: ignore[misc]
            if process.steps:
                actions.append(lambda process=process: self._report(process))  # type: ignore[misc]
        if self.transfers:
            actions += [self._deliver] * min(4, len(self.transfers))
        return actions

    def _carry_out(self, process: Process) -> None:
        name, until = process.orders.popleft()
        step = process.worker.advance(name, until)
        if step.done:  # its model must not be older than the report
            process.store.write([name])
        self._reached[name] = max([self._reached.get(name, 0.0), *(one.t for one in step.events)])
        sent = [
            Transfer(envelope, process.peers.get(envelope.receiver)) for envelope in step.envelopes
        ]
        process.steps.append((step, sent))
        self.transfers += sent

    def _report(self, process: Process) -> None:
        """Report all steps of a process, then the messages of these steps that have arrived."""
        steps, process.steps = process.steps, []
        process.store.write(process.names)
        for step, sent in steps:
            bare = tuple(replace(envelope, head=b"", payload=None) for envelope in step.envelopes)
            self._reports.append(ParticipantAdvanced(replace(step, envelopes=bare)))
            for transfer in sent:
                envelope = transfer.envelope
                if envelope.envelope_id in self._delivered_early:
                    self._delivered_early.remove(envelope.envelope_id)
                    self._report_delivery(envelope)
                elif self._is_lost(transfer):
                    self._report_delivery(envelope, lost=True)
                else:
                    self._undelivered[envelope.envelope_id] = transfer

    def _is_lost(self, transfer: Transfer) -> bool:
        home = self._homes.get(transfer.envelope.receiver)
        return home is None or home is not transfer.target

    def _report_delivery(self, envelope: MessageInTransit, *, lost: bool = False) -> None:
        self._reports.append(MessageDelivered(envelope.receiver, envelope.envelope_id, lost))

    def _deliver(self) -> None:
        transfer = self.transfers.pop(int(self.generator.integers(len(self.transfers))))
        envelope = transfer.envelope
        if transfer.target is None or self._is_lost(transfer):
            return  # which is reported with the step or with the death
        if envelope.arrival_times[0] < self._reached.get(envelope.receiver, 0.0):
            raise InvariantViolation(
                f"a message of {envelope.sender} arrives at {envelope.receiver} at"
                f" {envelope.arrival_times[0]:.6g} s, but it is at"
                f" {self._reached[envelope.receiver]:.6g} s already"
            )
        transfer.target.worker.enqueue_message(envelope)
        if self._undelivered.pop(envelope.envelope_id, None):
            self._report_delivery(envelope)
        else:
            self._delivered_early.add(envelope.envelope_id)

    # ------------------------------------------------------------------ deaths

    def _end_random_process(self) -> None:
        processes = list(dict.fromkeys(self._homes.values()))
        if processes:
            self.deaths -= 1
            process = processes[int(self.generator.integers(len(processes)))]
            names = tuple(name for name in process.names if self._homes.get(name) is process)
            self._remove(process)
            self._reports.append(ParticipantsDied(names, "its process is gone"))

    def _remove(self, process: Process) -> None:
        """Forget a process; messages to it are lost, and those from it that have not arrived."""
        names = [name for name, home in self._homes.items() if home is process]
        heir = self._create_process(names)
        self._heirs |= dict.fromkeys(names, heir)
        self._homes = {name: home for name, home in self._homes.items() if home is not process}
        for transfer in list(self._undelivered.values()):
            if transfer.target is process or transfer.envelope.sender in names:
                del self._undelivered[transfer.envelope.envelope_id]
                self._report_delivery(transfer.envelope, lost=True)
        self.transfers = [one for one in self.transfers if one.envelope.sender not in names]
        self._delivered_early = {one for one in self._delivered_early if one[0] not in names}


def _fit_early(process: Process) -> None:
    """Compute started training while the process has nothing else to do."""
    process.worker.train_locally(process.worker.next_participant_to_finish_training)
