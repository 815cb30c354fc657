"""The Ray actor of a simulated twin. It hosts a worker with one or more twins, or the cloud.

One thread runs the participants. Other threads receive advance requests ("orders") and messages,
send messages, and return step reports to the driver.

Calls are batched over BATCH_DELAY seconds. A message counts as delivered once it reaches the
receiver's actor, even if the receiver is training. The receiver gets the message before its next
step, and its event queue restores the order of events.
"""

import os
import queue
import signal
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import ray

from p2pftl.core.params import Vector
from p2pftl.core.utils.progress import Progress, list_progress
from p2pftl.core.utils.resources import tune_own_process
from p2pftl.simulation.checkpoint_store import Checkpoint, CheckpointStore
from p2pftl.simulation.cpu_slots import CpuSlots
from p2pftl.simulation.event_queue import MessageInTransit, StepResult
from p2pftl.simulation.ray.actor_log import SimulationLog, log_events, open_actor_log
from p2pftl.simulation.ray.failures import classify_ray_errors
from p2pftl.simulation.ray.reports import (
    ActorFailure,
    ActorLocation,
    ActorStep,
    MessageId,
    RoutingUpdate,
    StepReports,
    identify_machine,
)
from p2pftl.simulation.worker import (
    AdvanceOrder,
    ModelQuery,
    ParticipantBuilder,
    Worker,
    convert_error,
)
from p2pftl.twin.security.keys import PrivateKeys

BATCH_DELAY = 0.004  # seconds for which reports and messages are batched while a step runs
NO_ACTOR = -1  # actor number of a participant whose process has died
SHORT_TRAINING_TIME = 0.1  # seconds, see `Worker`
MAX_INLINE_BYTES = 100_000  # larger payloads go through Ray's object store


@dataclass(frozen=True)
class _StagedStore(CheckpointStore):
    """A checkpoint store that delays each write until the Ray driver knows of that round.

    Otherwise a restarted twin could resume after a round that is missing from the event log.

    Attributes:
        staged: states that are not on disk yet, by participant
    """

    staged: dict[str, bytes | memoryview] = field(default_factory=dict)

    def save(self, name: str, state: bytes | memoryview) -> None:
        self.staged[name] = state

    def pop_pending_states(self) -> dict[str, bytes | memoryview]:
        """Remove and return the states that are waiting to be written."""
        states = dict(self.staged)
        self.staged.clear()
        return states

    def write_states(self, states: Mapping[str, bytes | memoryview]) -> None:
        """Write states to disk.

        Raises:
            CheckpointError: E509, if a file cannot be written
        """
        for name, state in states.items():
            super().save(name, state)


@dataclass
class _Outbox:
    """An actor's buffered reports, messages and participant states.

    Attributes:
        steps: completed steps, for the next report
        received: messages that have arrived, for the next report
        failed: see `StepReports`
        outgoing: (actor number, message) to send to other actors
        refused: messages from dead senders that were declared lost and must be dropped
        states: states to save once the driver has received `steps`
        reported_states: states to save at the driver's next poll, which confirms the last report
        last_received: `received` of the last report
        since: time of the oldest entry in monotonic seconds, 0 if there is none
    """

    steps: list[ActorStep] = field(default_factory=list)
    received: list[tuple[str, MessageId]] = field(default_factory=list)
    failed: ActorFailure | None = None
    outgoing: list[tuple[int, MessageInTransit]] = field(default_factory=list)
    incoming: list[MessageInTransit] = field(default_factory=list)
    refused: set[MessageId] = field(default_factory=set)
    states: dict[str, bytes | memoryview] = field(default_factory=dict)
    reported_states: dict[str, bytes | memoryview] = field(default_factory=dict)
    last_received: tuple[tuple[str, MessageId], ...] = ()
    since: float = 0.0


class WorkerActor:
    """Ray actor that runs one worker in its own process.

    Every method may be called at any time. Only one thread uses the worker.

    Args:
        cpu_slots: how many of the run's actors on this machine may compute at once, 0 for all
        gpu: the value for CUDA_VISIBLE_DEVICES, or None to leave it as it is
    """

    def __init__(self, names: Sequence[str], cpu_slots: int = 0, gpu: str | None = None) -> None:
        self._names = names
        if gpu is not None:
            os.environ["CUDA_VISIBLE_DEVICES"] = gpu
        tune_own_process()
        open_actor_log()
        self._log = SimulationLog()
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        context = ray.get_runtime_context()
        # Each run on a cluster has its own cores, and therefore its own slots.
        folder = Path(context.get_temp_dir(), context.get_session_name(), context.get_job_id())
        with suppress(OSError):  # `CpuSlots` then sets no limit
            folder.mkdir(exist_ok=True)
        self._cpu_slots = CpuSlots(folder, cpu_slots)
        self._worker: Worker | None = None
        self._store = _StagedStore(Path())
        self._saving = threading.Lock()
        self._run = 0
        self._number = -1
        self._version = -1
        self._actors: dict[int, Any] = {}
        self._actor_numbers: dict[str, int] = {}
        self._jobs: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._working = 0  # requested steps that have not completed
        self._waiting = 0  # requested steps that have not begun
        self._outbox = _Outbox()
        lock = threading.RLock()
        self._change = threading.Condition(lock)  # wakes the call that reports to the driver
        self._sendable = threading.Condition(lock)  # wakes the thread that sends
        for loop in (self._run_jobs, self._send_outgoing):
            threading.Thread(target=loop, daemon=True).start()

    def __repr__(self) -> str:
        """List the participants, for the dashboard's table of actors."""
        return ", ".join(self._names)

    # ------------------------------------------------------------------ starting

    def get_location(self) -> ActorLocation:
        """Return where this actor runs."""
        context = ray.get_runtime_context()
        address = ray.util.get_node_ip_address()  # type: ignore[no-untyped-call]
        process = psutil.Process()
        return ActorLocation(
            process.pid, process.create_time(), identify_machine(), address, context.get_node_id()
        )

    def list_progress(self) -> list[Progress]:
        """Return the progress of the worker's present activities."""
        return list_progress()

    def import_torch(self) -> None:
        """Start importing PyTorch in the background, before the participants are built."""
        from p2pftl.learning.torch_setup import prepare_torch

        def import_in_cpu_slot() -> None:
            with self._cpu_slots.acquire():
                prepare_torch()

        self._jobs.put(lambda: self._report_failure("torch", import_in_cpu_slot))

    def call_in_worker_thread[T](self, function: Callable[[], T]) -> T | ActorFailure:
        """Call a function that needs PyTorch in the worker thread, and return its result."""
        return self._run_in_worker(lambda: _catch_errors("a call in the worker process", function))

    def start_participants(
        self,
        run: int,
        number: int,
        build_participant: ParticipantBuilder,
        store: CheckpointStore,
        private_keys: Mapping[str, PrivateKeys],
        names: Sequence[str],
        moves: RoutingUpdate,
        checkpoint: Checkpoint | None = None,
    ) -> list[StepResult] | ActorFailure:
        """Start the actor's participants, and return the result of each one's first step.

        Args:
            run: number of the executor's `start` call. State from earlier calls is dropped.
            private_keys: the private keys of these participants only
            checkpoint: checkpoint to resume from, or None to begin at virtual time 0
        """

        def act() -> list[StepResult] | ActorFailure:
            with self._change:
                self._run = run
                self._number = number
                self._outbox = _Outbox()
                self._version = -1
                self._store = staged = _StagedStore(store.folder, store.every, store.privacy_folder)
                worker = Worker(build_participant, staged, SHORT_TRAINING_TIME)
                worker.inherit_from(self._worker)
                self._worker = worker
            worker.add_private_keys(private_keys)
            self.update_routing_table(moves)

            def start() -> list[StepResult]:
                if checkpoint is None:
                    steps = worker.start_participants(names)
                else:
                    steps = worker.load_checkpoint(names, checkpoint.paths)
                staged.write_states(staged.pop_pending_states())
                self._log.start(names, build_participant.simulated_network)
                for step in steps:
                    log_events(step.name, step.events)
                return steps

            return _catch_errors(", ".join(names), start)

        return self._run_in_worker(act)

    def restart_participant(
        self,
        run: int,
        number: int,
        build_participant: ParticipantBuilder,
        store: CheckpointStore,
        private_keys: Mapping[str, PrivateKeys],
        name: str,
        incarnation: int,
        at: float,
    ) -> StepResult | ActorFailure:
        """Restart a participant in this actor, keeping any participants already hosted."""

        def act() -> StepResult | ActorFailure:
            with self._change:
                self._run = run
                self._number = number
                if self._worker is None:
                    self._store = _StagedStore(store.folder, store.every, store.privacy_folder)
                    self._worker = Worker(build_participant, self._store, SHORT_TRAINING_TIME)
                worker = self._worker
            worker.add_private_keys(private_keys)
            self._log.start([name], build_participant.simulated_network, since=at)
            return _catch_errors(name, lambda: worker.restart_participant(name, incarnation, at))

        return self._run_in_worker(act)

    def update_routing_table(self, moves: RoutingUpdate) -> None:
        """Update the routing table that maps participants to actors."""
        with self._change:
            if moves.version > self._version:
                self._version = moves.version
                self._actors.update(moves.actors)
                self._actor_numbers.update(moves.actor_numbers)

    # ------------------------------------------------------------------ orders, messages, news

    def enqueue_step_requests(
        self, orders: Iterable[AdvanceOrder], moves: RoutingUpdate | None = None
    ) -> None:
        """Queue requests to advance participants, which the worker thread runs in order."""
        if moves is not None:
            self.update_routing_table(moves)
        with self._change:
            for name, until in orders:
                self._working += 1
                self._waiting += 1
                self._jobs.put(lambda name=name, until=until: self._advance(name, until))  # type: ignore[misc]

    def advance_and_report(
        self, orders: Iterable[AdvanceOrder], moves: RoutingUpdate | None = None
    ) -> StepReports:
        """Queue requests to advance participants, then wait for a report for the driver."""
        self.enqueue_step_requests(orders, moves)
        self.save_reported_states()
        with self._change:
            self._wait_for_batch(self._change, self._has_news)
            outbox = self._outbox
            news = StepReports(
                self._run, tuple(outbox.steps), tuple(outbox.received), outbox.failed
            )
            outbox.steps = []
            outbox.received = []
            outbox.last_received = news.received
            outbox.reported_states |= outbox.states
            outbox.states = {}
            return news

    def save_reported_states(self) -> None:
        """Write the participant states whose rounds have been reported to the driver."""
        with self._saving:  # the caller may end the process as soon as this returns
            with self._change:
                store = self._store
                states = self._outbox.reported_states
                self._outbox.reported_states = {}
            self._report_failure(", ".join(states), lambda: store.write_states(states))

    def _has_news(self) -> bool:
        """Return whether a step, failure or delivery is ready to report to the driver.

        Received messages are not reported while steps wait to begin: the receivers are in this
        actor, so their own steps would wait behind these.
        """
        outbox = self._outbox
        return bool(outbox.steps or outbox.failed or (outbox.received and not self._waiting))

    def receive_messages(
        self, run: int, envelopes: Sequence[tuple[MessageInTransit, int]], *payloads: Any
    ) -> None:
        """Receive messages from another actor.

        Args:
            run: number of the executor's `start` call that the messages belong to
            envelopes: messages without payload, each with the index of its payload
        """
        with self._change:
            if run != self._run:
                return
            for envelope, index in envelopes:
                if envelope.envelope_id not in self._outbox.refused:
                    self._outbox.incoming.append(replace(envelope, payload=payloads[index]))
                    self._note_received(envelope)
            if self._has_news():
                self._change.notify_all()

    def find_received_messages(self, message_ids: Sequence[MessageId]) -> list[MessageId]:
        """Return which messages from a crashed sender have arrived, and refuse the others."""
        with self._change:
            received = {
                envelope_id
                for _, envelope_id in (*self._outbox.last_received, *self._outbox.received)
            }
            self._outbox.refused.update(set(message_ids) - received)
            return [envelope_id for envelope_id in message_ids if envelope_id in received]

    # The methods below are called while no participant advances. `save_checkpoint`, `vector` and
    # `best_vector` do not wait for the worker thread, which may be busy with local training.

    def save_checkpoint(self, file: Path) -> dict[str, str] | ActorFailure:
        """Write the complete states of all participants in this actor to `file`."""
        worker = self._worker
        assert worker is not None

        def act() -> dict[str, str]:
            with self._change:
                incoming = self._outbox.incoming
                self._outbox.incoming = []
            worker.enqueue_messages(incoming)
            self.save_reported_states()
            return worker.save_checkpoint(file)

        return _catch_errors("a checkpoint", act)

    def set_total_rounds(self, names: Sequence[str], rounds: int) -> ActorFailure | None:
        """Set the total number of rounds for the given participants."""
        worker = self._worker
        assert worker is not None
        return self._run_in_worker(
            lambda: _catch_errors("setting the last round", lambda: worker.end_after(names, rounds))
        )

    def vector(self, name: str) -> Vector | ActorFailure:
        """Return the current parameters of a twin."""
        worker = self._worker
        assert worker is not None
        return _catch_errors(name, lambda: worker.vector(name))

    def best_vector(self, name: str) -> Vector | ActorFailure | None:
        """Return the parameters of a twin's best model, None if it has none."""
        worker = self._worker
        assert worker is not None
        return _catch_errors(name, lambda: worker.best_vector(name))

    def query_models[T](self, name: str, query: ModelQuery[T]) -> list[T] | ActorFailure:
        """Evaluate `query` on the twin's final and best models."""
        worker = self._worker
        assert worker is not None
        return self._run_in_worker(
            lambda: _catch_errors(name, lambda: worker.query_models(name, query))
        )

    # ------------------------------------------------------------------ the worker's thread

    def _run_jobs(self) -> None:
        """Run queued jobs in order, and run pending local training while the queue is empty."""
        while True:
            fitting = self._worker.next_participant_to_finish_training if self._worker else ""
            try:
                self._jobs.get(block=not fitting)()
            except queue.Empty:
                self._report_failure(fitting, partial(self._fit, fitting))

    def _run_in_worker[T](self, act: Callable[[], T]) -> T:
        """Call `act` in the worker's thread, and return its result."""
        result: Future[T] = Future()

        def job() -> None:
            try:
                result.set_result(act())
            except Exception as error:  # the thread would end, and the driver wait for ever
                result.set_exception(error)

        self._jobs.put(job)
        return result.result()

    def _advance(self, name: str, until: float) -> None:
        """Deliver buffered messages, advance one participant, and queue its step report."""
        worker = self._worker
        assert worker is not None
        with self._change:
            self._waiting -= 1
            if self._outbox.received and not self._waiting:
                self._change.notify_all()

        def act() -> StepResult:
            with self._cpu_slots.acquire():
                with self._change:
                    incoming = self._outbox.incoming
                    self._outbox.incoming = []
                worker.enqueue_messages(incoming)
                step = worker.advance(name, until)
                self._log.log_step(step, until)
                if step.done:  # save the final model before reporting that the twin is done
                    with self._change:
                        self._outbox.reported_states |= self._store.pop_pending_states()
                    self.save_reported_states()
                return step

        step = self._report_failure(name, act)
        with self._change:
            self._working -= 1
            self._outbox.states |= self._store.pop_pending_states()
            self._outbox.since = self._outbox.since or time.monotonic()
            if step is not None:
                self._dispatch_step(step)
            if self._outbox.outgoing:
                self._sendable.notify()
            self._change.notify_all()

    def _fit(self, name: str) -> None:
        assert self._worker is not None
        with self._cpu_slots.acquire():
            self._worker.train_locally(name)

    def _report_failure[T](self, subject: str, act: Callable[[], T]) -> T | None:
        """Call a function and return its result. On failure, tell the driver and return None.

        Args:
            act: called without arguments
        """
        result = _catch_errors(subject, act)
        if not isinstance(result, ActorFailure):
            return result
        with self._change:
            self._outbox.failed = result
            self._change.notify_all()
        return None

    def _dispatch_step(self, step: StepResult) -> None:
        """Route a step's messages to their actors, and queue the step for the next report."""
        numbers = tuple(
            self._actor_numbers.get(envelope.receiver, NO_ACTOR) for envelope in step.envelopes
        )
        for number, envelope in zip(numbers, step.envelopes, strict=True):
            if number == self._number:
                self._outbox.incoming.append(envelope)
                self._note_received(envelope)
            elif number != NO_ACTOR:
                self._outbox.outgoing.append((number, envelope))
        headers = tuple(envelope.drop_content() for envelope in step.envelopes)
        self._outbox.steps.append(ActorStep(replace(step, envelopes=headers), numbers))

    def _note_received(self, envelope: MessageInTransit) -> None:
        self._outbox.since = self._outbox.since or time.monotonic()
        self._outbox.received.append((envelope.receiver, envelope.envelope_id))

    # ------------------------------------------------------------------ the thread that sends

    def _send_outgoing(self) -> None:
        """Send messages to other actors, all messages for one actor in one call."""
        while True:
            with self._change:
                self._wait_for_batch(self._sendable, lambda: bool(self._outbox.outgoing))
                outgoing = self._outbox.outgoing
                self._outbox.outgoing = []
                run = self._run
                actors = dict(self._actors)
            self._report_failure("sending messages", lambda: _send_messages(run, actors, outgoing))  # noqa: B023

    def _wait_for_batch(self, condition: threading.Condition, is_ready: Callable[[], bool]) -> None:
        """Wait until a report is ready, then briefly longer so that reports can be batched."""
        while not is_ready():
            condition.wait()
        until = (self._outbox.since or time.monotonic()) + BATCH_DELAY
        while self._working and not self._outbox.failed and (left := until - time.monotonic()) > 0:
            condition.wait(left)
        self._outbox.since = 0.0


@classify_ray_errors()
def _send_messages(
    run: int, actors: Mapping[int, Any], outgoing: Sequence[tuple[int, MessageInTransit]]
) -> None:
    """Send messages to actors, putting each large payload into Ray's object store once."""
    stored: dict[int, ray.ObjectRef[object]] = {}
    for number in sorted({number for number, _ in outgoing}):
        envelopes = [envelope for receiver, envelope in outgoing if receiver == number]
        payloads = {id(envelope.payload): envelope.payload for envelope in envelopes}
        for key, payload in payloads.items():
            if payload is not None and payload.nbytes > MAX_INLINE_BYTES and key not in stored:
                stored[key] = ray.put(payload)
        indices = {key: index for index, key in enumerate(payloads)}
        headers = [
            (replace(envelope, payload=None), indices[id(envelope.payload)])
            for envelope in envelopes
        ]
        actors[number].receive_messages.remote(
            run, headers, *(stored.get(key, payload) for key, payload in payloads.items())
        )


def _catch_errors[T](subject: str, act: Callable[[], T]) -> T | ActorFailure:
    """Return the result of `act`, or an `ActorFailure` with the sanitised error."""
    try:
        return act()
    except (Exception, SystemExit) as error:  # `sys.exit` would end only the worker's thread
        return ActorFailure(convert_error(subject, error))
