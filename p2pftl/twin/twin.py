"""The digital twin of one scanner, as a state machine without I/O; see `p2pftl.twin.io`.

If the twin could block, its life would be this loop:

    for each round:
        data = the scanner's current studies                    _start_round
        model = task.train_locally(model, data)                 the host runs a `TrainingJob`
        if the scanner is quarantined: withhold the update      _send_round
        exchange.share(model, this round's partners)            _send_round
        if the cloud is due: upload the model                   _finish_sharing
        wait for the partners and the cloud, or a deadline      _merge_if_ready
        model = exchange.aggregate(the received updates)        e.g. gossip.py
        report the round                                        finish_round
        score the model                                         the host runs a `ScoringJob`

A round goes through the phases of `RoundPhase` in their order, and skips those in which there is
nothing to wait for. One input leaves `Twin.phase` as it is, or causes one of these transitions:

    IDLE      RoundDue                            ->  TRAINING, RETIRED
    TRAINING  TrainingEnded                       ->  SENDING, WAITING, MERGING, IDLE
    SENDING   Receipt                             ->  WAITING, MERGING, IDLE
    WAITING   Received, Deadline, MembersChanged  ->  MERGING, IDLE
    MERGING   Received, Deadline, MembersChanged  ->  IDLE

`Stop` or `TimeUp` leads from every phase to RETIRED, which is final. `p2pftl.twin.absence`
lists the roles in which a twin leaves out some of these steps.

`Twin` holds the order of the steps. Each of its parts owns some of the state, which
other code changes only through the part's methods:

    model       `TwinModel`        the parameters
    work        `LocalWork`        the jobs of training and scoring, and their results
    peers       `Peers`            whose models the twin takes, and at which weights
    outbox      `Outbox`           headers, message numbers and receipts
    inbox       `Inbox`            received messages, and whom to wait for
    absence     `AbsenceRule`      the twin's role in each round
    algorithms  `AlgorithmRunner`  the state of algorithms such as SCAFFOLD
"""

import hashlib
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from enum import IntEnum, auto
from typing import Any

from p2pftl.core import codes, events
from p2pftl.core.errors import CheckpointError
from p2pftl.core.params import Vector, are_bitwise_equal, gather_ranges
from p2pftl.learning.interfaces import CurrentData, LastRoundAwareTask, Task
from p2pftl.learning.privacy.ledger import ReleaseLedger, SimulatedLedger
from p2pftl.topology.graph import CLOUD, Topology
from p2pftl.twin import io
from p2pftl.twin.absence import AbsenceRule, Role, RoundState
from p2pftl.twin.algorithm_runner import AlgorithmRunner
from p2pftl.twin.asked_peers import AskedPeers
from p2pftl.twin.checkpoint import (
    EMPTY_VECTOR,
    ModelDelta,
    PeerCheckpoint,
    TwinCheckpoint,
    TwinState,
)
from p2pftl.twin.endpoint import Endpoint
from p2pftl.twin.inbox import Inbox
from p2pftl.twin.interfaces import Bytes, SharedModel
from p2pftl.twin.local_work import LocalWork
from p2pftl.twin.messaging import find_closing_deadline
from p2pftl.twin.model_merge import take_current_model
from p2pftl.twin.outbox import NO_PAYLOAD, Outbox
from p2pftl.twin.peers import Peers
from p2pftl.twin.privacy_budget import PrivacyBudget
from p2pftl.twin.security.keys import ParticipantKeys
from p2pftl.twin.selection import Selection
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.transport.mailbox import Mailbox, ReceivedUpdate
from p2pftl.twin.transport.messages import MessageHeader
from p2pftl.twin.twin_model import TwinModel
from p2pftl.twin.twin_parts import AttackHooks, Exchange, ScannerLink


class RoundPhase(IntEnum):
    """The phases of a twin's round.

    Attributes:
        IDLE: waiting for the next round to start
        TRAINING: waiting for local training to finish
        SENDING: waiting for the receipts of the updates to partners, then of the upload to the
            cloud
        WAITING: waiting for the partners' updates and the cloud's reply, until their deadlines
        MERGING: running a protocol with its own messages, such as a tree, or scoring peers' models
        RETIRED: finished with all rounds, although the exchange may still reply to peers
    """

    IDLE = auto()
    TRAINING = auto()
    SENDING = auto()
    WAITING = auto()
    MERGING = auto()
    RETIRED = auto()


class Twin:
    """Train a model on the data of one scanner and exchange it with other twins.

    Args:
        exchange: factory for the twin's exchange protocol, such as plain gossip
        attack_hooks: factory for an attacker's hooks, or None for an honest twin
        device_link: the scanner and its studies, None for a fixed data set without a device
        description: fields of the event TwinReady that describe the data and the scanner
        privacy: trains by DP-SGD and counts its steps, None for training without noise
        ledger: records the twin's releases. None creates an in-memory ledger.
        speed: compute speed relative to a nominal scanner
    """

    def __init__(
        self,
        name: str,
        task: Task,
        settings: ProtocolSettings,
        topology: Topology,
        keys: ParticipantKeys,
        *,
        exchange: Callable[[Twin], Exchange[Any]],
        attack_hooks: Callable[[Twin], AttackHooks] | None = None,
        device_link: ScannerLink[Any] | None = None,
        description: Mapping[str, Any] | None = None,
        privacy: PrivacyBudget | None = None,
        ledger: ReleaseLedger | None = None,
        speed: float = 1.0,
    ) -> None:
        self.name = name
        self.task = task
        self.device_link = device_link
        self.privacy = privacy
        self.settings = settings
        self.topology = topology
        self.keys = keys
        self.ledger = ledger or SimulatedLedger()
        self.description = dict(description or {})
        self.incarnation = 1
        self.completed = 0
        self.current_round: RoundState | None = None
        self.retired = False
        self._outputs: list[io.Output] = []
        message_layout = settings.get_message_layout(task.layout)
        self.model = TwinModel(task.initial_parameters(), task.layout, message_layout)
        self.work = LocalWork(self)
        self.algorithms = AlgorithmRunner(self)
        self.absence = AbsenceRule(self)
        self.mailbox = Mailbox(settings.message_constraints(name, task.layout))
        self.endpoint = Endpoint(keys.name, settings, topology)
        is_selective = isinstance(settings.partners, Selection)
        self.peers = AskedPeers(self, speed) if is_selective else Peers(self)
        self.inbox = Inbox(self)
        self.outbox = Outbox(self)
        self._build_exchange = exchange
        self.exchange = exchange(self)
        self.attack_hooks = attack_hooks(self) if attack_hooks else AttackHooks()

    # ------------------------------------------------------------------ for the driver

    @property
    def phase(self) -> RoundPhase:
        """The current phase of the twin's round."""
        if self.retired:
            return RoundPhase.RETIRED
        if self.current_round is None:
            return RoundPhase.IDLE
        if not self.current_round.sent:
            return RoundPhase.SENDING if self.outbox.unconfirmed else RoundPhase.TRAINING
        is_merging = self.exchange.is_aggregating or self.peers.is_scoring
        return RoundPhase.MERGING if is_merging else RoundPhase.WAITING

    @property
    def has_sent_last_update(self) -> bool:
        """Whether the twin has sent its final round's updates. It may still reply to peers."""
        if (phase := self.phase) is RoundPhase.RETIRED:
            return True
        if self.exchange.needs_another_round:
            return False
        return phase >= RoundPhase.WAITING and self.get_round().number + 1 >= self.settings.rounds

    def handle(self, now: float, event: io.Input) -> list[io.Output]:
        """Process one input event, and return the actions for the driver to perform in order."""
        match event:
            case io.Received():
                self._receive(now, event)
            case io.Receipt():
                self._confirm(now, event)
            case io.ScoringEnded():
                self.work.finish_scoring(event)
            case _ if self.retired:
                pass
            case io.Start():
                self._start(now)
            case io.RoundDue():
                self._start_round(now)
            case io.TrainingEnded():
                self._send_round(now, event)
            case io.Deadline(number) if self.current_round and self.current_round.number == number:
                self._merge_if_ready(now)
            case io.MembersChanged() if self.current_round:
                self.inbox.forget_former_members()
                self._merge_if_ready(now)
            case io.WentOffline():
                self.absence.record_downtime()
            case io.TimeUp() | io.Stop():
                self._retire(now, event)
        while self.outbox.own_receipts:
            self._confirm(now, self.outbox.own_receipts.pop(0))
        outputs = self._outputs
        self._outputs = []
        return outputs

    def end_after(self, rounds: int) -> None:
        """Set the total number of rounds, which must be at least the number already completed."""
        self.settings = replace(self.settings, rounds=rounds)
        if isinstance(self.task, LastRoundAwareTask):
            self.task = self.task.with_last_round(rounds - 1)

    def change_members(self, settings: ProtocolSettings) -> None:
        """Take settings that differ in what they say about the members of a live federation."""
        self.settings = self.endpoint.settings = settings

    def change_data(self, link: ScannerLink[Any], description: Mapping[str, Any]) -> None:
        """Take the studies of a real scanner, as they are now."""
        self.device_link = link
        self.description = dict(description)
        self.model.forget_best()  # it was scored on a different validation set

    # ------------------------------------------------------------------ a round

    def _start(self, t: float) -> None:
        self.exchange.start()
        if self.incarnation > 1:
            self.absence.record_downtime()
            number = self.completed
            self.emit(
                events.Revived(t=t, twin=self.name, incarnation=self.incarnation, round=number)
            )
        else:
            self.emit(events.TwinReady(t=t, twin=self.name, incarnation=1, **self.description))
        self.emit(io.SetTimer(t, io.RoundDue()))

    def _start_round(self, t: float) -> None:
        """Start the next round and request local training, or retire if no round is left."""
        self.completed = self.absence.skip_unneeded_rounds()
        if self.absence.attendance.is_asleep:
            return
        self.attack_hooks.start_round(t)
        number = self.inbox.choose_next_round(t)
        if number >= self.settings.rounds and not self.exchange.needs_another_round:
            self._retire(t)
            return
        self._outputs += self.device_link.advance(t) if self.device_link else []
        work = self.work.prepare_training(number)
        delta = self.model.delta
        self.current_round = RoundState(
            number,
            degree=0,
            directed=False,
            model_before=(delta.ranges, delta.values) if self.settings.duration else None,
            started_at=t,
            training_samples=self.shared_model.samples,
        )
        self.absence.start_round(has_update=not work.receive_only)
        self.work.request_training(work)
        self.peers.start_round(t)
        self.attack_hooks.start_training(self.shared_model.vector)

    def _send_round(self, t: float, ended: io.TrainingEnded) -> None:
        """Apply the result of local training, and send the model to this round's partners."""
        if (later := self.attack_hooks.get_delayed_send_time(t)) is not None:
            self.emit(io.SetTimer(later, ended))
            return
        settings = self.settings
        current = self.get_round()
        start = self.shared_model.vector
        self.work.finish_training(t, ended.outcome)
        is_overtaken = self.inbox.choose_next_round(t) > current.number
        self.absence.finish_training(t, start, is_overtaken=is_overtaken)
        if self.device_link:
            self._outputs += self.device_link.advance(t)
            self.absence.take_device_status(
                t, self.device_link.device_status, self.device_link.withholding_reason
            )
        self.peers.finish_training(t)
        self.outbox.excuse_skipped_rounds(t)
        receivers, senders, current.directed = self.peers.find_partners(current.number)
        current.degree = len(receivers)
        current.sent_at = t
        current.closes = settings.pace.closing_time(t, all_received=not (receivers or senders))
        current.closes += current.head_start
        if senders and settings.is_closing_round(current.number):
            current.closes = find_closing_deadline((), current, settings)
        if self.absence.shares_through_exchange:
            vector = self.attack_hooks.forge_outgoing_model(self.shared_model.vector)
            self.exchange.share(t, receivers, vector)
        elif receivers:
            self.send_update(t, receivers, NO_PAYLOAD, 0.0)
        if not self.outbox.unconfirmed:  # no partners, or an exchange with messages of its own only
            self._finish_sharing(t)

    def _confirm(self, t: float, receipt: io.Receipt) -> None:
        """Process a delivery receipt, and continue once all of the round's receipts are in."""
        receiver = self.outbox.unconfirmed.pop(receipt.number, None)
        if receipt.number in self.outbox.excuses:
            self.outbox.excuses.remove(receipt.number)
        elif receiver is None:
            if not self.peers.confirm(t, receipt):
                self.exchange.confirm(receipt)
        elif not self.retired:
            if receipt.delivered_at is not None:
                self.get_round().arrival_times[receiver] = receipt.delivered_at
            if receiver == CLOUD:
                self.absence.finish_upload(t)
                self._start_waiting(t)
            elif not self.outbox.unconfirmed:
                self._finish_sharing(t)

    def _finish_sharing(self, t: float) -> None:
        """After sending the model, decide which peers to await, and upload to the cloud if due."""
        current = self.get_round()
        cloud = self.settings.cloud
        receivers, senders, _ = self.peers.find_partners(current.number)
        if self.absence.shares_through_exchange:
            self.exchange.finish_sharing(receivers)
        self.absence.expect_partners(senders)
        is_due = cloud is not None and (current.number + 1) % cloud.every == 0
        if cloud and is_due and self.settings.has_exchange(current.number):
            self.outbox.upload(t, cloud.wait)
        else:
            self._start_waiting(t)

    def _start_waiting(self, t: float) -> None:
        current = self.get_round()
        current.sent = True
        self.absence.report_role(t)
        for deadline in (current.closes, current.cloud_deadline, current.lone_until):
            if deadline > t:
                self.emit(io.SetTimer(deadline, io.Deadline(current.number)))
        self._merge_if_ready(t)

    def _receive(self, t: float, received: io.Received) -> None:
        event, update = self.endpoint.receive(
            self.mailbox, received, t, self.inbox.check, self.completed
        )
        self.emit(event)
        if update is None or self.peers.receive(t, update) or self.exchange.receive(t, update):
            return
        if update.header.is_call:
            if (number := self.absence.follow_call(update)) is not None:
                self.completed = number
                self.emit(io.SetTimer(t, io.RoundDue()))
        elif update.header.kind == "answer":
            self.get_round().cloud_reply = update
        else:
            self.inbox.store_update(t, update)
        self._merge_if_ready(t, message_arrived=True)

    def _merge_if_ready(self, t: float, *, message_arrived: bool = False) -> None:
        """Merge once every expected message from peers and the cloud has arrived or timed out.

        Args:
            message_arrived: a message arrived at `t`. If `t` is a deadline, more messages may
                arrive in the same instant, so the deadline has not passed yet.
        """
        phase = self.phase
        if phase is RoundPhase.MERGING and not message_arrived:
            self.exchange.wake(t)
            self.peers.wake(t)
        passed = math.nextafter(t, -math.inf) if message_arrived else t
        if phase is not RoundPhase.WAITING or not self.inbox.stop_waiting(passed):
            return
        self.attack_hooks.start_merge()
        self.inbox.join_missed_round()
        current = self.get_round()
        reply = current.cloud_reply
        if (reply is None or reply.header.is_call) and current.cloud_deadline > -math.inf:
            self.emit(events.CloudMissed(t=t, twin=self.name, round=current.number))
        # The exchange merges, unless the twin's role or the cloud decides its next model.
        if self.exchange.handles_roles or (current.role.merges and not current.takes_cloud_model):
            self.exchange.aggregate(t)
        else:
            take_current_model(self, t)
            if current.role is Role.CATCHES_UP:  # the exchange's state is outdated like the model
                self.exchange = self._build_exchange(self)
                self.exchange.start()

    def _retire(self, t: float, early: io.TimeUp | io.Stop | None = None) -> None:
        """End the run for this twin. If it ends `early`, its last complete round is the final."""
        settings = self.settings
        last = max(0, self.completed - 1)
        if isinstance(early, io.TimeUp):
            self.emit(events.DurationReached(t=t, twin=self.name, rounds=self.completed))
            # A model that is trained but not yet merged is biased towards the twin's own data.
            if self.current_round and (before := self.current_round.model_before):
                self.model.set_vector(ModelDelta(self.model.delta.initial, *before).vector)
            self.end_after(last + 1)
            self.current_round = RoundState(last, degree=0, directed=False)
            self.exchange.conclude(t)
            if self.completed:
                self.work.postprocess(t, last)
            self.work.request_scoring(t, last)
        elif early and 0 < self.completed < settings.rounds:
            # With a panel, this may be the twin's only chance of a test.
            is_tested = not settings.panel_sites and settings.is_in_panel(self.name, last)
            if not is_tested:
                self.work.request_scoring(t, last, ("test",))
        self.retired = True
        self.current_round = None
        self.work.cancel_training()
        digest = hashlib.sha256(self.vector.tobytes()).hexdigest()[:16]
        self.emit(events.TwinDone(t=t, twin=self.name, rounds=self.completed, model=digest))

    # ------------------------------------------------------------------ for an exchange

    @property
    def vector(self) -> Vector:
        """All current parameters, read-only."""
        return self.model.delta.vector

    @property
    def shared_model(self) -> SharedModel:
        """The parameters that the twin shares, and the aggregator's values for them."""
        return self.model.shared

    def set_shared_model(self, merged: SharedModel) -> None:
        """Replace the model's shared parameters by the result of a merge."""
        self.model.set_shared(merged)

    def emit(self, output: io.Output) -> None:
        """Queue an event or action for `handle` to return."""
        self._outputs.append(output)

    def get_round(self) -> RoundState:
        """Return the state of the current round. A round must be in progress."""
        assert self.current_round is not None
        return self.current_round

    def get_data(self) -> CurrentData:
        """Return the twin's current data, including any poisoning by an attack."""
        data = self.device_link.current_data() if self.device_link else CurrentData()
        return self.attack_hooks.select_data(data)

    def send_message(self, t: float, receiver: str, kind: str, payload: Bytes) -> int:
        """Send a protocol-specific message, which is allowed even when no round is in progress.

        Returns:
            The number that its receipt will have.
        """
        # Never a later round: the signature would prove that this twin has reached it.
        number = self.current_round.number if self.current_round else max(0, self.completed - 1)
        header = self.outbox.build_header(kind, t, RoundState(number, 0, False, closes=t))
        return self.outbox.send(receiver, header, self.settings.protect_payload(payload))

    def send_update(
        self,
        t: float,
        receivers: tuple[str, ...],
        payload: Bytes,
        mass: float,
        relayed: Mapping[str, float] | None = None,
    ) -> MessageHeader:
        """Send this round's message to `receivers`, and return their common header.

        Args:
            relayed: the weight in `payload` of each sender's last merged update, if it holds any
        """
        return self.outbox.send_update(t, receivers, payload, mass, relayed)

    def take_updates(self) -> list[ReceivedUpdate]:
        """Take the updates of the partners that contribute to this round, sorted by sender."""
        number = self.get_round().number
        uses_all = self.settings.aggregator.requires_every_update
        return [
            update
            for update in self.inbox.take_messages()
            if not update.header.withheld
            and (uses_all or self.settings.pace.discount(number - update.header.round))
        ]

    def finish_round(self, t: float, received: int, *, is_left_out: bool = False) -> None:
        """Finish the round, evaluate the model if due, and schedule the next round.

        Args:
            received: the number of peers whose models were merged
            is_left_out: whether the twin has taken a mean that lacks its own training
        """
        current = self.get_round()
        self.absence.report_role(t)
        self.algorithms.finish_merge(received)
        self.absence.finish_round(received, is_left_out=is_left_out)
        self.work.postprocess(t, current.number)
        self.work.request_scoring(t, current.number)
        done = current.number + 1
        self.emit(
            events.RoundDone(
                t=t,
                twin=self.name,
                round=current.number,
                bytes_sent=current.bytes_sent,
                heard=received,
                is_outdated=self.absence.attendance.is_outdated,
            )
        )
        pause = self.settings.round_seconds if done < self.settings.rounds else 0.0
        due = current.started_at + pause
        if current.is_late or current.number > self.completed:
            # Return to the common schedule, or the twin could miss its peers in every round.
            due = min(done * pause, t + pause)
        self.completed = done
        self.current_round = None
        self.emit(io.SetTimer(max(t, due), io.RoundDue()))

    # ------------------------------------------------------------------ saved state

    def snapshot(self) -> memoryview:
        """Serialise the state that the twin needs to restart after a crash."""
        return self._build_state().to_bytes()

    def restore(self, saved: bytes | memoryview, incarnation: int) -> None:
        """Restore the twin from a snapshot after a crash.

        Args:
            saved: the output of `snapshot`
            incarnation: how many times the twin has started, including this start

        Raises:
            CheckpointError: E502 if the state is damaged or of another model, E505 if it has
                another schema
        """
        self._restore_state(TwinState.from_bytes(saved), incarnation)

    def save_checkpoint(self) -> TwinCheckpoint:
        """Return the complete state, for `load_checkpoint`.

        Local training that has started is computed again: its result is a function of this state.
        """
        shared = self.shared_model
        started = self.work.started
        own = gather_ranges(self.vector, self.model.shared_ranges)
        is_derived = are_bitwise_equal(shared.vector, own)
        return TwinCheckpoint(
            state=self._build_state(),
            shared_model=replace(shared, vector=EMPTY_VECTOR) if is_derived else shared,
            started_training=started and replace(started, data=CurrentData()),
            current_round=self.current_round,
            recent_teachers=self.work.teachers,
            reported_cause=self.absence.reported,
            retired=self.retired,
            seq=self.outbox.seq,
            last_merged=self.outbox.last_merged,
            mailbox=self.mailbox.save_state(),
            round_proofs=self.endpoint.proofs.leaders,
            exchange=self.exchange.save_state(),
            attack_hooks=self.attack_hooks.save_state(),
            peers=self.peers.save_state(is_lasting=False),
        )

    def load_checkpoint(self, saved: PeerCheckpoint) -> None:
        """Continue exactly where `save_checkpoint` was called.

        Raises:
            CheckpointError: E502 if the state belongs to another initial model or device
        """
        assert isinstance(saved, TwinCheckpoint)
        self._restore_state(saved.state, saved.state.incarnation, saved.shared_model)
        self.current_round = saved.current_round
        self.absence.reported = saved.reported_cause
        self.retired = saved.retired
        self.outbox.seq = saved.seq
        self.outbox.last_merged = saved.last_merged
        self.exchange.load_state(saved.exchange)
        self.peers.load_state(saved.peers)
        self.attack_hooks.load_state(saved.attack_hooks)
        self.mailbox.restore_state(saved.mailbox)
        self.endpoint.proofs.leaders = saved.round_proofs
        started = saved.started_training
        self.work.started = started and replace(started, data=self.get_data())
        self.work.teachers = saved.recent_teachers

    def _build_state(self) -> TwinState:
        model = self.model
        return TwinState(
            incarnation=self.incarnation,
            completed=self.completed,
            initial_model_id=model.initial_id,
            size=len(model.delta.initial),
            ranges=model.delta.ranges,
            values=model.delta.values,
            shared_ranges=model.shared_ranges,
            mass=model.shared.mass,
            aggregator_state=model.shared.state,
            memory=self.work.optimizer_state,
            incarnations=self.mailbox.incarnations,
            device_link=self.device_link.save_state() if self.device_link else None,
            best_model=model.best,
            private_steps=self.privacy.steps if self.privacy else 0,
            algorithm_state=self.algorithms.state,
            attendance=self.absence.attendance,
            peers=self.peers.save_state(is_lasting=True),
        )

    def _restore_state(
        self, state: TwinState, incarnation: int, shared: SharedModel | None = None
    ) -> None:
        if state.initial_model_id != self.model.initial_id:
            raise CheckpointError(
                codes.DAMAGED_STATE,
                f"the saved state of {self.name} belongs to another initial model",
                fix="run the scenario again",
            )
        if self.privacy:
            self.privacy.restore(state.private_steps, incarnation - state.incarnation)
        self.incarnation = incarnation
        self.completed = state.completed
        self.model.restore(state, shared)
        self.work.optimizer_state = state.memory
        self.algorithms.state = state.algorithm_state
        self.absence.attendance = state.attendance
        self.peers.load_state(state.peers)
        self.mailbox.incarnations.update(state.incarnations)
        if self.device_link and state.device_link:
            self.device_link.restore_state(state.device_link)
