"""Drive a twin or the cloud in virtual time, with simulated links, outages and training times."""

import math
from collections import deque
from dataclasses import dataclass, replace
from functools import cached_property

from p2pftl.core import events
from p2pftl.learning.privacy.ledger import LEDGER_TYPES, LedgerContent, SimulatedLedger
from p2pftl.simulation.event_queue import (
    EventQueue,
    EventQueueState,
    MessageInTransit,
    QueueEventKind,
    StepResult,
)
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.topology.uplink import QUEUE_TYPES, SendQueue
from p2pftl.twin import io
from p2pftl.twin.checkpoint import CHECKPOINT_TYPES, PeerCheckpoint
from p2pftl.twin.cloud import Cloud
from p2pftl.twin.jobs import ScoringJob, TrainingOutcome
from p2pftl.twin.sealing import Sealer
from p2pftl.twin.transport.messages import CHOICE, ROUND_KINDS, MessageHeader, PlainMessage
from p2pftl.twin.transport.wire_format import Message
from p2pftl.twin.twin import Twin

MIN_TRAINING_TIME = 1e-6


@dataclass(frozen=True)
class ParticipantCheckpoint:
    """A peer's complete state, including its ledger and its pending timers and messages."""

    peer: PeerCheckpoint
    event_queue: EventQueueState
    ledger: LedgerContent
    send_queue: SendQueue
    cached_images: int = 0


class SimulatedParticipant:
    """A twin or the cloud, driven by an event queue in virtual time.

    Delivery receipts are immediate and always accurate.

    Args:
        speed: compute speed relative to a nominal scanner

    Attributes:
        twin: the peer if it is a twin, None for the cloud
        ledger: the twin's privacy ledger, or an empty ledger for the cloud
    """

    def __init__(
        self, peer: io.Peer, simulated_network: SimulatedNetwork, speed: float = 1.0
    ) -> None:
        self.peer = peer
        self.simulated_network = simulated_network
        self.speed = speed
        self.twin = twin = peer if isinstance(peer, Twin) else None
        ledger = twin.ledger if twin else SimulatedLedger()
        assert isinstance(ledger, SimulatedLedger)
        self.ledger = ledger
        self.event_queue = EventQueue()
        self.send_queue = SendQueue.create(simulated_network.find_uplink(peer.name))
        duration = peer.settings.duration if isinstance(peer, Twin | Cloud) else None
        self._is_sealed = isinstance(peer, Twin | Cloud) and peer.settings.seals_messages
        self._ends_at = duration or math.inf
        samples = 0.0
        if twin and not twin.settings.sampling:  # an unsampled twin takes no time
            work = twin.task.workload(0, twin.get_data())
            samples = work.backbone.count_training_work(work.samples)
        self._first_training_time = max(self._compute_time(samples), MIN_TRAINING_TIME)
        self._cached_images = 0  # whose features the twin has computed
        self._computed: io.TrainingEnded | None = None  # not yet ended in virtual time
        self._events: list[events.Event] = []
        self._envelopes: list[MessageInTransit] = []

    @property
    def training_ends_at(self) -> float | None:
        """The virtual end time of the pending local training, None if there is none to run."""
        if self.twin is None or self.twin.work.started is None or self._computed:
            return None
        return self.event_queue.next_time_of(QueueEventKind.TRAINED)

    @property
    def state_types(self) -> tuple[type, ...]:
        """The dataclass types needed to deserialise this participant's checkpoint."""
        twin = self.twin
        parts = (*twin.exchange.state_types, *twin.attack_hooks.state_types) if twin else ()
        if isinstance(self.peer, Cloud):
            parts = self.peer.state_types
        own = ParticipantCheckpoint, EventQueueState, MessageInTransit, *LEDGER_TYPES
        return *own, *QUEUE_TYPES, *CHECKPOINT_TYPES, *parts

    def start_peer(self, at: float = 0.0) -> StepResult:
        """Start the peer at virtual time `at`, or at the end of the run if that is earlier."""
        if self.twin and self.twin.completed:  # the features on disk outlast a crash
            work = self.twin.task.workload(self.twin.completed - 1, self.twin.get_data())
            self._cached_images = work.backbone.images
        self._feed(min(at, self._ends_at), io.Start())
        if self.twin and self._ends_at < math.inf:
            self.event_queue.push(self._ends_at, QueueEventKind.TIME_UP)
        return self._build_step_result(round_done=True)

    def enqueue_message(self, envelope: MessageInTransit) -> None:
        """Queue a message at each of its arrival times."""
        self.event_queue.push_message(envelope)

    def advance(self, until: float) -> StepResult:
        """Process events before virtual time `until`.

        Stop earlier at the end of a round or at the start of local training.
        """
        completed = self.peer.completed
        while self.event_queue.next_time() < until and self.peer.completed == completed:
            t, kind, content = self.event_queue.pop()
            if t > self._ends_at:
                continue
            if kind is QueueEventKind.TIME_UP:
                self._feed(t, io.TimeUp())
            elif isinstance(content, MessageInTransit):
                self._feed(t, self._open_envelope(content))
            elif self.twin and self.twin.retired:
                continue
            elif (
                up_again := self.simulated_network.next_recovery_time(self.peer.name, t)
            ) == math.inf:
                self._feed(t, io.Stop())  # the outage is permanent
            elif up_again is not None:
                self._feed(t, io.WentOffline())
                self.event_queue.push(up_again, kind, content)  # postpone until the outage ends
            elif kind is QueueEventKind.TRAINED:
                ended = self.compute_training()
                self._computed = None
                self._feed(t, ended)
            elif kind is QueueEventKind.DEADLINE:
                assert content is not None
                self._feed(t, io.Deadline(content))
            else:
                self._feed(t, io.RoundDue())
                if self.twin and self.twin.work.started:
                    break
        return self._build_step_result(round_done=self.peer.completed > completed)

    def compute_training(self) -> io.TrainingEnded:
        """Run the pending local training, unless a worker has handed in its outcome."""
        assert self.twin is not None
        if self._computed is None:
            job = self.twin.work.describe_training()
            self._computed = io.TrainingEnded(job.run() if job else None)
        return self._computed

    def hand_in_training(self, outcome: TrainingOutcome) -> None:
        """Keep the outcome of the pending local training until it ends in virtual time."""
        self._computed = io.TrainingEnded(outcome)

    def save_checkpoint(self) -> ParticipantCheckpoint:
        """Return the participant's complete state, for `load_checkpoint`."""
        return ParticipantCheckpoint(
            self.peer.save_checkpoint(),
            self.event_queue.save_state(),
            self.ledger.content,
            self.send_queue,
            self._cached_images,
        )

    def load_checkpoint(self, saved: ParticipantCheckpoint) -> StepResult:
        """Restore the participant from a checkpoint, and return its status for the scheduler.

        Raises:
            CheckpointError: E502 if the state belongs to another model or device
        """
        self.ledger.content = saved.ledger
        self.send_queue = saved.send_queue
        self._cached_images = saved.cached_images
        self.peer.load_checkpoint(saved.peer)
        self.event_queue.restore_state(saved.event_queue)
        return self._build_step_result(round_done=False)

    def _feed(self, t: float, first: io.Input) -> None:
        """Pass an input to the peer's state machine, and carry out the actions it requests."""
        inputs = deque([first])
        while inputs:
            for output in self.peer.handle(t, inputs.popleft()):
                match output:
                    case io.Send():
                        inputs.append(self._transmit(output))
                    case io.SetTimer():
                        self._set_timer(output)
                    case io.StartTraining():
                        self._start_training(t, output)
                    case ScoringJob():
                        inputs.append(scored := io.ScoringEnded(output, output.run()))
                        self._events += scored.events
                    case _:
                        self._events.append(output)

    def _set_timer(self, timer: io.SetTimer) -> None:
        match timer.event:
            case io.RoundDue():
                self.event_queue.push(timer.at, QueueEventKind.ROUND_START)
            case io.Deadline(number):
                self.event_queue.push(timer.at, QueueEventKind.DEADLINE, number)
            case io.TrainingEnded():
                self._computed = timer.event
                self.event_queue.push(timer.at, QueueEventKind.TRAINED)

    def _start_training(self, t: float, work: io.StartTraining) -> None:
        name = self.peer.name
        slowdown = self.simulated_network.get_compute_slowdown(name, t)
        slowdown *= self.simulated_network.get_round_slowdown(name, work.round)
        samples = work.backbone.count_training_work(work.samples)
        nominal = max(self._compute_time(samples), MIN_TRAINING_TIME)
        training = max(self._min_training_time, nominal * (work.relative_cost * slowdown))
        until = t + training
        if work.has_samples:
            extraction = work.backbone.count_extraction_work(self._cached_images)
            until += self._compute_time(extraction) * slowdown
            self._cached_images = max(self._cached_images, work.backbone.images)
        if self.twin and not self.twin.settings.pace.lockstep:
            # Sending blocks, as on a socket. Otherwise the queue could grow in every round.
            until = max(until, self.send_queue.drained_at)
        self.event_queue.push(until, QueueEventKind.TRAINED)
        if work.has_samples:
            started = events.TrainingStarted(t=t, twin=name, round=work.round, until=until)
            self._events.append(started)

    @property
    def _min_training_time(self) -> float:
        """The least time from the start of the twin's next round to its messages."""
        may_skip_training = self.twin and self.twin.absence.attendance.late_training
        return MIN_TRAINING_TIME if may_skip_training else self._first_training_time

    def _compute_time(self, samples: float) -> float:
        return samples * self.twin.settings.seconds_per_sample / self.speed if self.twin else 0.0

    def _transmit(self, send: io.Send) -> io.Receipt:
        """Send a message over its simulated link.

        The random draws depend only on sender, receiver, round and incarnation. So another
        neighbour, or a cloud, does not change the draws of other transmissions.
        """
        name = self.peer.name
        header = send.header
        size = send.message.size
        # Exchange-specific kinds can be sent several times per round, and need independent draws.
        draw = header.incarnation if header.kind in ROUND_KINDS else send.number
        transit = self.simulated_network.simulate_transmission(
            name,
            header.receiver,
            header.sent_at,
            size,
            header.round,
            draw,
            send.patience,
            self.send_queue,
        )
        sent = events.MessageSent(
            t=header.sent_at, twin=name, to=header.receiver, round=header.round, bytes=size,
            arrives=transit.arrives, lost=transit.lost, copies=transit.copies,
            is_choice=header.kind == CHOICE,
        )  # fmt: skip
        self._events.append(sent)
        if transit.arrives is not None:
            times = tuple(t for t in (transit.arrives, transit.duplicate_arrives) if t is not None)
            self._envelopes.append(self._fill_envelope(send, times))
        return io.Receipt(send.number, transit.arrives)

    @cached_property
    def sealer(self) -> Sealer:
        """Seals and opens the peer's messages, in a run that needs it."""
        peer = self.peer
        assert isinstance(peer, Twin | Cloud)
        return Sealer(peer.keys, peer.settings, peer.mailbox.expectation)

    def _fill_envelope(self, send: io.Send, arrival_times: tuple[float, ...]) -> MessageInTransit:
        plain = send.message
        envelope = MessageInTransit(
            self.peer.name, send.header.receiver, arrival_times, send.number, plain.header,
            plain.payload, b"", send.header.sent_at, plain.size, plain.witnesses,
        )  # fmt: skip
        if not self._is_sealed:
            return envelope
        sealed = self.sealer.seal(plain, envelope.receiver)
        # A run that is resumed on a cluster has proofs from before it sealed its messages.
        unsigned = tuple(one for one in plain.witnesses if not one.signature)
        return replace(envelope, **vars(sealed), witnesses=unsigned)

    def _open_envelope(self, envelope: MessageInTransit) -> io.Received:
        head = envelope.head
        assert envelope.payload is not None
        if isinstance(head, MessageHeader):
            plain = PlainMessage(head, envelope.payload, envelope.size, envelope.witnesses)
            return io.Received(envelope.sender, plain, envelope.sent_at)
        sealed = Message(head, envelope.payload, envelope.signature)
        opened = self.sealer.open(sealed, envelope.sender)
        if isinstance(opened, PlainMessage):
            opened = replace(opened, witnesses=opened.witnesses + envelope.witnesses)
        return io.Received(envelope.sender, opened, envelope.sent_at)

    def _build_step_result(self, *, round_done: bool) -> StepResult:
        upcoming = self.event_queue.next_time()
        earliest_send, reaction_time = self._bound_next_send(upcoming)
        step = StepResult(
            name=self.peer.name,
            events=tuple(self._events),
            envelopes=tuple(self._envelopes),
            next_event_at=upcoming,
            earliest_send=earliest_send,
            reaction_time=reaction_time,
            round_done=round_done,
            done=self.twin is not None and self.twin.retired,
        )
        self._events = []
        self._envelopes = []
        return step

    def _bound_next_send(self, upcoming: float) -> tuple[float, float]:
        """Return the participant's earliest next send time, and its shortest reply delay."""
        twin = self.twin
        if twin is None or twin.exchange.replies_at_once or twin.peers.replies_at_once:
            return upcoming, 0.0
        if twin.has_sent_last_update:
            return math.inf, math.inf
        training_end = self.event_queue.next_time_of(QueueEventKind.TRAINED)
        earliest = min(training_end, upcoming + self._min_training_time)
        # A received message can bring the next send forward only in lockstep or with a cloud.
        reacts = twin.settings.pace.lockstep or twin.settings.cloud is not None
        return earliest, self._min_training_time if reacts else math.inf
