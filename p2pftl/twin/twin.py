"""The digital twin of one scanner, as a state machine without I/O; see `p2pftl.twin.io`.

If the twin could block, its life would be this loop:

    for each round:
        data = the scanner's current studies                    _start_round
        model = task.train_locally(model, data)                 train
        if the scanner is quarantined: withhold the update      _update_device_status
        exchange.share(model, this round's partners)            _send_round
        if the cloud is due: upload the model                   _finish_sharing
        wait for the partners and the cloud, or a deadline      _merge_if_ready
        model = exchange.aggregate(the received updates)        e.g. gossip.py
        score the model and report the round                    finish_round

A round goes through the phases of `RoundPhase` in their order, and skips those in which there is
nothing to wait for. One input leaves `Twin.phase` as it is, or causes one of these transitions:

    IDLE      RoundDue                            ->  TRAINING, RETIRED
    TRAINING  TrainingEnded                       ->  SENDING, WAITING, MERGING, IDLE
    SENDING   Receipt                             ->  WAITING, MERGING, IDLE
    WAITING   Received, Deadline, MembersChanged  ->  MERGING, IDLE
    MERGING   Received, Deadline, MembersChanged  ->  IDLE

`Stop` or `TimeUp` leads from every phase to RETIRED, which is final. `p2pftl.twin.absence`
lists the roles in which a twin leaves out some of these steps.
"""

import hashlib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from enum import IntEnum, auto
from functools import cached_property
from typing import Any

import numpy as np

from p2pftl.core import codes, events
from p2pftl.core.errors import CheckpointError, MessageError
from p2pftl.core.metrics import count_scored_images
from p2pftl.core.params import Ranges, Vector, gather_ranges
from p2pftl.learning.interfaces import (
    CurrentData,
    LastRoundAwareTask,
    LocalTrainingResult,
    OptimizerState,
    PostprocessingTask,
    Task,
    TrainingDiverged,
)
from p2pftl.learning.privacy.ledger import ReleaseLedger, SimulatedLedger
from p2pftl.learning.torch_setup import use_threads
from p2pftl.topology.graph import CLOUD, Topology
from p2pftl.twin import io
from p2pftl.twin.absence import AbsenceRule, Attendance, Cause, Role, RoundState
from p2pftl.twin.algorithm_runner import AlgorithmRunner
from p2pftl.twin.checkpoint import (
    EMPTY_VECTOR,
    BestModel,
    ModelDelta,
    PeerCheckpoint,
    TwinCheckpoint,
    TwinState,
    identify_initial_model,
)
from p2pftl.twin.endpoint import Endpoint
from p2pftl.twin.interfaces import Bytes, SharedModel, WeightedUpdate
from p2pftl.twin.merging import align_aggregator_state, scale_training, score_twin_model
from p2pftl.twin.message_checks import find_round_limit
from p2pftl.twin.messaging import (
    StartedTraining,
    check_arrived_in_time,
    collect_teachers,
    drop_leads_of_lone_twins,
    find_closing_deadline,
    find_missed_round,
    find_next_round,
    find_peers_not_to_wait_for,
    find_peers_past_round,
    find_round_partners,
    is_ready_to_merge,
    make_message_number,
    make_round_header_template,
)
from p2pftl.twin.model_merge import take_current_model
from p2pftl.twin.privacy_budget import PrivacyBudget
from p2pftl.twin.security.keys import ParticipantKeys
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.training_check import check_training
from p2pftl.twin.transport.mailbox import Mailbox, ReceivedUpdate
from p2pftl.twin.transport.messages import ROUND_KINDS, MessageHeader
from p2pftl.twin.transport.value_checks import clip_variances
from p2pftl.twin.twin_parts import AttackHooks, Exchange, ScannerLink

NO_PAYLOAD: Bytes = np.empty(0, np.uint8)


class RoundPhase(IntEnum):
    """The phases of a twin's round.

    Attributes:
        IDLE: waiting for the next round to start
        TRAINING: waiting for local training to finish
        SENDING: waiting for the receipts of the updates to partners, then of the upload to the
            cloud
        WAITING: waiting for the partners' updates and the cloud's reply, until their deadlines
        MERGING: running an aggregation protocol with its own messages, such as a spanning tree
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
    ) -> None:
        self.name = name
        self.task = task
        self.device_link = device_link
        self.privacy = privacy
        self.settings = settings
        self.topology = topology
        self.keys = keys
        self.ledger = ledger or SimulatedLedger()
        self.model = ModelDelta(task.initial_parameters())
        self.best_model: BestModel | None = None
        self.shared_model = SharedModel(EMPTY_VECTOR)
        self.shared_ranges: Ranges = ()
        self.recent_teachers: list[WeightedUpdate] = []  # the next training distils from them
        self.optimizer_state: OptimizerState | None = None
        self.algorithms = AlgorithmRunner(self)
        self.incarnation = 1
        self.completed = 0
        self.seq = 0
        self.last_merged: dict[str, int] = {}
        self.attendance = Attendance()
        self.current_round: RoundState | None = None
        self.started_training: StartedTraining | None = None
        self.retired = False
        self.message_layout = settings.get_message_layout(task.layout)
        self.mailbox = Mailbox(settings.message_constraints(name, task.layout))
        self.endpoint = Endpoint(keys.name, settings, topology)
        self.description = dict(description or {})
        self._build_exchange = exchange
        self.exchange = exchange(self)
        self.absence = AbsenceRule(self, handles_roles=self.exchange.handles_roles)
        self.attack_hooks = attack_hooks(self) if attack_hooks else AttackHooks()
        self._outputs: list[io.Output] = []
        # Receiver of each update or upload that awaits its receipt, by message number.
        self._unconfirmed: dict[int, str] = {}
        self._excuses: set[int] = set()  # numbers of the headers for skipped rounds, likewise
        # Receipts that the twin creates itself, for messages never passed to the driver.
        self._own_receipts: list[io.Receipt] = []

    # ------------------------------------------------------------------ for the driver

    @property
    def phase(self) -> RoundPhase:
        """The current phase of the twin's round."""
        if self.retired:
            return RoundPhase.RETIRED
        if self.current_round is None:
            return RoundPhase.IDLE
        if not self.current_round.sent:
            return RoundPhase.SENDING if self._unconfirmed else RoundPhase.TRAINING
        return RoundPhase.MERGING if self.exchange.is_aggregating else RoundPhase.WAITING

    @property
    def has_sent_last_update(self) -> bool:
        """Whether the twin has sent its final round's updates. It may still reply to peers."""
        if (phase := self.phase) is RoundPhase.RETIRED:
            return True
        if self.exchange.needs_another_round:
            return False
        return phase >= RoundPhase.WAITING and self.get_round().number + 1 >= self.settings.rounds

    @property
    def vector(self) -> Vector:
        """All current parameters, read-only."""
        return self.model.vector

    @property
    def message_ranges(self) -> Ranges:
        """The shared ranges, counted from the start of `message_layout`."""
        offset = self.task.layout.size - self.message_layout.size
        return tuple((start - offset, stop - offset) for start, stop in self.shared_ranges)

    @property
    def scored_model(self) -> ModelDelta:
        """The model that is scored and saved, which includes any personal weights."""
        return self.algorithms.apply_personal_weights(self.model)

    @property
    def best_vector(self) -> Vector | None:
        """The parameters of the model that scored best on the twin's validation data.

        None if no best model has been recorded.
        """
        best = self.best_model
        if best is None:
            return None
        return ModelDelta(self.model.initial, best.ranges, best.values).vector

    def handle(self, now: float, event: io.Input) -> list[io.Output]:
        """Process one input event, and return the actions for the driver to perform in order."""
        match event:
            case io.Received():
                self._receive(now, event)
            case io.Receipt():
                self._confirm(now, event)
            case _ if self.phase is RoundPhase.RETIRED:
                pass
            case io.Start():
                self.exchange.start()
                self._announce(now)
            case io.RoundDue():
                self._start_round(now)
            case io.TrainingEnded():
                self._send_round(now, event)
            case io.Deadline(number) if self.current_round and self.current_round.number == number:
                self._merge_if_ready(now)
            case io.MembersChanged() if current := self.current_round:
                current.expected_senders = frozenset(
                    filter(self.keys.has_public_keys, current.expected_senders)
                )
                if not self.keys.has_public_keys(CLOUD):
                    current.cloud_deadline = -math.inf
                self._merge_if_ready(now)
            case io.WentOffline():
                self.absence.record_downtime()
            case io.TimeUp():
                self._end_in_mid_run(now)
            case io.Stop():
                self._leave(now)
        while self._own_receipts:
            self._confirm(now, self._own_receipts.pop(0))
        outputs = self._outputs
        self._outputs = []
        return outputs

    def train(self) -> io.TrainingOutcome:
        """Run the local training that `StartTraining` requested.

        Meanwhile another thread may call `handle`, read the model or save a checkpoint.
        """
        started = self.started_training
        if started is None:
            return None
        teachers = collect_teachers(started.teachers, started.shared_ranges, self.vector)
        options = {"teachers": teachers} if teachers else {}
        trainer = self.privacy or self.task

        def train_on(data: CurrentData) -> LocalTrainingResult | None:
            state = self.optimizer_state
            with use_threads(self.settings.threads):
                return trainer.train_locally(self.vector, started.round, data, state, **options)

        try:
            before = self.vector
            result = self.algorithms.run_training(train_on, started.round, started.data)
            if result is None or self.name not in self.settings.checked_twins:
                return result
            leading = self.settings.metrics.leading
            with use_threads(self.settings.threads):
                return check_training(
                    self.task, before, result, started.round, started.data, leading
                )
        except TrainingDiverged as error:
            return error

    def end_after(self, rounds: int) -> None:
        """Set the total number of rounds, which must be at least the number already completed."""
        self.settings = replace(self.settings, rounds=rounds)
        if isinstance(self.task, LastRoundAwareTask):
            self.task = self.task.with_last_round(rounds - 1)

    # ------------------------------------------------------------------ a round

    def _announce(self, t: float) -> None:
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
        if self.absence.sleep_unless_needed():
            return
        self.attack_hooks.start_round(t)
        number = self._choose_next_round(t)
        if number >= self.settings.rounds and not self.exchange.needs_another_round:
            self._retire(t)
            return
        self._advance_device(t)
        data = self.get_data()
        work = self.task.workload(number, data)
        takes_part = self.settings.takes_part(self.name, number)
        if not takes_part:
            work = replace(work, samples=0, available_samples=0, receive_only=True)
        training = StartedTraining(number, data, tuple(self.recent_teachers), self.shared_ranges)
        self.recent_teachers = []
        self.change_shared_ranges(self.task.layout.ranges(work.shared))
        samples = self.algorithms.choose_merge_weight(work.available_samples)
        self.current_round = RoundState(
            number,
            degree=0,
            directed=False,
            model_before=(self.model.ranges, self.model.values) if self.settings.duration else None,
            started_at=t,
            training_samples=samples,
        )
        self.absence.start_round(has_update=not work.receive_only)
        if self.current_round.role is Role.RESENDS:
            work = replace(work, samples=0, available_samples=0)
        has_samples = work.available_samples > 0
        self.started_training = training if has_samples else None
        teachers = len({update.sender for update in training.teachers})
        cost = self.settings.relative_training_cost(teachers)
        distilled = work.distilled_samples if teachers and has_samples else 0
        self.emit(
            io.StartTraining(number, has_samples, work.samples + distilled, cost, work.backbone)
        )
        self.shared_model = replace(self.shared_model, samples=samples)
        self.attack_hooks.start_training(self.shared_model.vector)

    def _send_round(self, t: float, ended: io.TrainingEnded) -> None:
        """Apply the result of local training, and send the model to this round's partners."""
        if (later := self.attack_hooks.get_delayed_send_time(t)) is not None:
            self.emit(io.SetTimer(later, ended))
            return
        current = self.get_round()
        start = self.shared_model.vector
        self._apply_training(t, ended.outcome)
        is_overtaken = self._choose_next_round(t) > current.number
        self.absence.finish_training(t, start, is_overtaken=is_overtaken)
        self._update_device_status(t)
        self._excuse_skipped_rounds(t)
        receivers, senders, current.directed = self.find_partners(current.number)
        current.degree = len(receivers)
        current.sent_at = t
        current.closes = self.settings.pace.closing_time(t, all_received=not (receivers or senders))
        current.closes += current.head_start
        if senders and self.settings.is_closing_round(current.number):
            current.closes = find_closing_deadline((), current, self.settings)
        if self._shares_through_exchange():
            vector = self.attack_hooks.forge_outgoing_model(self.shared_model.vector)
            self.exchange.share(t, receivers, vector)
        elif receivers:
            self.send_update(t, receivers, NO_PAYLOAD, 0.0)
        if not self._unconfirmed:  # no partners, or an exchange with messages of its own only
            self._finish_sharing(t)

    def _shares_through_exchange(self) -> bool:
        current = self.get_round()
        return current.degree > 0 and (current.role.sends_model or self.exchange.handles_roles)

    def _confirm(self, t: float, receipt: io.Receipt) -> None:
        """Process a delivery receipt, and continue once all of the round's receipts are in."""
        receiver = self._unconfirmed.pop(receipt.number, None)
        if receipt.number in self._excuses:
            self._excuses.remove(receipt.number)
        elif receiver is None:
            self.exchange.confirm(receipt)
        elif self.phase is not RoundPhase.RETIRED:
            if receipt.delivered_at is not None:
                self.get_round().arrival_times[receiver] = receipt.delivered_at
            if receiver == CLOUD:
                self._finish_upload(t)
            elif not self._unconfirmed:
                self._finish_sharing(t)

    def _finish_sharing(self, t: float) -> None:
        """After sending the model, decide which peers to await, and upload to the cloud if due."""
        current = self.get_round()
        cloud = self.settings.cloud
        receivers, senders, _ = self.find_partners(current.number)
        if self._shares_through_exchange():
            self.exchange.finish_sharing(receivers)
        self.absence.expect_partners(senders)
        is_due = cloud is not None and (current.number + 1) % cloud.every == 0
        if cloud and is_due and self.settings.has_exchange(current.number):
            self._upload_to_cloud(t, cloud.wait)
        else:
            self._start_waiting(t)

    def _upload_to_cloud(self, t: float, wait: float) -> None:
        current = self.get_round()
        payload = NO_PAYLOAD
        if self.exchange.prepare_upload() and current.role.sends_model:
            vector = self.attack_hooks.forge_outgoing_model(self.shared_model.vector)
            payload = self.settings.protect_payload(self.settings.codecs["upload"].encode(vector))
        header = self.build_header("upload", t, 1.0)
        closes = max(header.closes, header.sent_at)  # the partners' receipts may have come after it
        header = replace(
            header, receiver=CLOUD, closes=closes, reply_to=self.attendance.cloud_reply
        )
        current.upload_number = self._send(header, payload, patience=wait)
        self._unconfirmed[current.upload_number] = CLOUD
        # Set the deadline now, because the reply may arrive before the receipt.
        current.cloud_deadline = t + current.head_start + wait

    def _finish_upload(self, t: float) -> None:
        current = self.get_round()
        if not (CLOUD in current.arrival_times or current.cloud_reply):
            self._shorten_cloud_wait(t)
        self._start_waiting(t)

    def _shorten_cloud_wait(self, t: float) -> None:
        """After a lost upload, wait only as long as needed not to get ahead of the other twins."""
        current = self.get_round()
        if current.expected_senders or not self.settings.pace.lockstep:
            current.cloud_deadline = -math.inf
            self.emit(events.CloudMissed(t=t, twin=self.name, round=current.number))
        elif not self.attendance.awaits_cloud:
            usual_end = current.started_at + self.settings.cloud_round_time
            current.cloud_deadline = min(current.cloud_deadline, usual_end)

    def _start_waiting(self, t: float) -> None:
        current = self.get_round()
        current.sent = True
        self.absence.report_role(t)
        for deadline in (current.closes, current.cloud_deadline, current.lone_until):
            if deadline > t:
                self.emit(io.SetTimer(deadline, io.Deadline(current.number)))
        self._merge_if_ready(t)

    def _apply_training(self, t: float, result: io.TrainingOutcome) -> None:
        number = self.get_round().number
        self.started_training = None
        self._outputs += self.privacy.charge_last_training(t, number) if self.privacy else []
        if isinstance(result, TrainingDiverged):
            self.emit(
                events.TrainingRejected(t=t, twin=self.name, round=number, reason=result.problem)
            )
            self.absence.apply(Cause.DIVERGED)
            return
        if result is None:  # no training samples, or no privacy left
            return
        factor = self._adopt_trained_vector(result.vector)
        self.optimizer_state = result.optimizer_state
        self.get_round().has_trained = result.steps > 0
        self.algorithms.adopt_training_state(result, t)
        self.emit(
            events.TrainingFinished(
                t=t,
                twin=self.name,
                round=number,
                loss=result.loss,
                samples=result.samples,
                steps=result.steps,
                trained=result.trained_fraction,
                metrics=result.metrics,
                factor=factor,
            )
        )
        if (is_harmful := result.is_harmful) is not None:
            self.emit(
                events.TrainingChecked(t=t, twin=self.name, round=number, is_harmful=is_harmful)
            )

    def _adopt_trained_vector(self, vector: Vector) -> float:
        """Apply the change that training has made, and return the factor by which it counts."""
        before = self.shared_model
        self.set_vector(vector)
        factor = self.settings.aggregator.get_training_factor(
            replace(before, mass=self._find_usual_mass())
        )
        if factor == 1 or not self.settings.has_exchange(self.get_round().number):
            return 1.0
        after = self.shared_model.vector
        scaled = scale_training(before.vector, after, factor, self.task.layout, self.shared_ranges)
        self.set_shared_model(replace(before, vector=scaled))
        return float(factor)

    def _find_usual_mass(self) -> float:
        """Return the twin's push-sum mass without faults if that is known, else its actual mass.

        Mass drains to an absent twin. Making up for that would raise the others' learning rate.
        """
        settings = self.settings
        is_known = settings.pace.lockstep and settings.partners.chooses_all
        if is_known and settings.aggregator.requires_every_update:
            return self.topology.predict_mass(self.name, self.get_round().number)
        return self.shared_model.mass

    def _update_device_status(self, t: float) -> None:
        """Read the device status for this round's messages; withhold the update if needed."""
        current = self.get_round()
        if self.device_link is None:
            return
        self._advance_device(t)
        current.device_status = self.device_link.device_status
        reason = self.device_link.withholding_reason
        if reason:
            self.absence.apply(Cause.QUARANTINED)
            current.device_status = replace(current.device_status, quality=0.0)
            self.emit(
                events.UpdateWithheld(t=t, twin=self.name, round=current.number, reason=reason)
            )

    def _receive(self, t: float, received: io.Received) -> None:
        event, update = self.endpoint.receive(
            self.mailbox, received, t, self._check_update, self.completed
        )
        self.emit(event)
        if update is None or self.exchange.receive(t, update):
            return
        if update.header.is_call:
            self._follow_call(t, update)
        elif update.header.kind == "answer":
            self.get_round().cloud_reply = update
        else:
            settings = self.settings
            keep_older = settings.aggregator.requires_every_update or settings.pace.lockstep
            keep_older |= settings.is_closing_round(update.header.round)
            # Otherwise only a sender's newest update matters, and older ones need not be kept.
            self.mailbox.store_update(update, keep_older=keep_older)
            self._move_closing_deadline(t)
        self._merge_if_ready(t, message_arrived=True)

    def _move_closing_deadline(self, t: float) -> None:
        """In a closing round, keep waiting for as long as a slower partner makes progress."""
        current = self.current_round
        if current and current.sent and self.settings.is_closing_round(current.number):
            closes = max(t, find_closing_deadline(self.mailbox.waiting, current, self.settings))
            if closes != current.closes:
                current.closes = closes
                self.emit(io.SetTimer(closes, io.Deadline(current.number)))

    def _check_update(self, update: ReceivedUpdate) -> None:
        if self.settings.partners.chooses_none and not self.settings.cloud:
            # Otherwise the exchange could reply to a request, although the site agreed to no
            # sharing.
            raise MessageError(
                codes.FORBIDDEN_MESSAGE_KIND,
                "a message arrived, but twins do not exchange messages in this run",
            )
        self.attendance.record_message(update.header.sender)
        self.exchange.check(update)
        if update.header.kind in ROUND_KINDS:
            check_arrived_in_time(
                update, self.current_round, self.settings, self.completed, retired=self.retired
            )

    def _merge_if_ready(self, t: float, *, message_arrived: bool = False) -> None:
        """Merge once every expected message from peers and the cloud has arrived or timed out.

        Args:
            message_arrived: a message arrived at `t`. If `t` is a deadline, more messages may
                arrive in the same instant, so the deadline has not passed yet.
        """
        phase = self.phase
        if phase is RoundPhase.MERGING and not message_arrived:
            self.exchange.wake(t)
        if phase is not RoundPhase.WAITING:
            return
        current = self.get_round()
        passed = math.nextafter(t, -math.inf) if message_arrived else t
        heard = find_peers_not_to_wait_for(self.mailbox.waiting, current.number)
        gossip_done = passed >= current.closes or current.expected_senders <= heard
        cloud_done = passed >= current.cloud_deadline or current.cloud_reply is not None
        if gossip_done and cloud_done and passed >= current.lone_until:
            self.attendance.record_silence(current.expected_senders - heard)
            self.attack_hooks.start_merge()
            self._merge(t)

    def _merge(self, t: float) -> None:
        """Let the exchange merge, unless the twin's role or the cloud decides its next model."""
        current = self.get_round()
        self._join_missed_round()
        reply = current.cloud_reply
        if (reply is None or reply.header.is_call) and current.cloud_deadline > -math.inf:
            self.emit(events.CloudMissed(t=t, twin=self.name, round=current.number))
        if self.exchange.handles_roles or (current.role.merges and not current.takes_cloud_model):
            self.exchange.aggregate(t)
        else:
            take_current_model(self, t)
            if current.role is Role.CATCHES_UP:  # the exchange's state is outdated like the model
                self.exchange = self._build_exchange(self)
                self.exchange.start()

    def _join_missed_round(self) -> None:
        """Skip to the partners' round if their updates show that they have moved on."""
        current = self.get_round()
        if self.settings.pace.catch_up:
            limit = self.find_round_limit(current.number, in_step=False)
            is_slow = self.attendance.late_training is not None
            waiting = self._list_updates_to_follow(current.number)
            missed = find_missed_round(waiting, current, limit, is_slow=is_slow)
            if missed is not None:
                self.absence.join_late(missed)

    def _excuse_skipped_rounds(self, t: float) -> None:
        """Send a header for each round that the twin has skipped, to those who may wait for it.

        Otherwise they would wait until their deadline, and then skip a round in turn. The headers
        leave after training, because a simulation relies on no message being sent earlier.
        """
        start = self.attendance.first_unsent_round
        stop = self.get_round().number
        self.attendance.first_unsent_round = stop + 1
        if self.exchange.handles_roles or not self.settings.pace.lockstep:
            return
        closes = self.settings.pace.closing_time(t, all_received=False)
        # Partners that are further back than one round per twin must skip anyway.
        for number in range(max(start, stop - len(self.settings.everyone)), stop):
            receivers, _, directed = self.find_partners(number)
            skipped = RoundState(
                number, len(receivers), directed, closes=closes, cause=Cause.BEHIND
            )
            header = self._build_header("update", t, skipped, 0.0)
            header = replace(header, reply_to=self.attendance.current_cloud_reply)
            finished = find_peers_past_round(self.mailbox.waiting, number, t)
            for receiver in sorted({*receivers} - finished):
                self._excuses.add(self.send_to(receiver, header, NO_PAYLOAD))

    def _finish_model(self, t: float, round: int) -> None:
        """Let the task post-process the merged model, if the task supports that."""
        # Skipped under DP-SGD, whose noise does not cover values computed from the images here.
        if self.privacy or not isinstance(self.task, PostprocessingTask):
            return
        task = self.task
        is_last = self.settings.ends_cycle(round)
        vector, problem = task.finish_round(self.vector, round, self.get_data(), is_last=is_last)
        self.set_vector(vector)
        if problem:
            self.emit(events.MergeRejected(t=t, twin=self.name, round=round, reason=problem))

    def _score_model(self, t: float, round: int, splits: tuple[str, ...]) -> None:
        vector = self.scored_model.vector
        for event in score_twin_model(
            self.name, t, round, self.task, vector, self.get_data(), self.settings, splits
        ):
            if isinstance(event, events.Scored) and event.split == "validation":
                images = count_scored_images(event.metrics, self.description.get("validation", 0))
                self._update_best_model(event, images)
            self.emit(event)

    def _update_best_model(self, event: events.Scored, images: int) -> None:
        metric = self.settings.metrics.leading
        model = self.scored_model
        value: Any = event.metrics.get(metric.key)
        peak = self.best_model.peak if self.best_model else None
        if self.settings.keep_best and metric.replaces_best(value, peak, images):
            peak = float(value) if metric.is_better(value, peak) else peak
            self.best_model = BestModel(event.round, float(value), model.ranges, model.values, peak)

    def _choose_next_round(self, t: float) -> int:
        """Return the round to start. In lockstep, a twin that was left behind joins its peers."""
        settings = self.settings
        if not (settings.pace.lockstep and settings.skips_rounds):
            return self.completed
        limit = self.find_round_limit(self.completed, in_step=self._is_in_step())
        waiting = self._list_updates_to_follow(self.completed)
        is_fixed = self._has_fixed_partners
        return find_next_round(waiting, self.completed, limit, t, has_fixed_partners=is_fixed)

    @property
    def _has_fixed_partners(self) -> bool:
        return self.topology.static and self.settings.partners.is_fixed

    def _list_updates_to_follow(self, number: int) -> Sequence[ReceivedUpdate]:
        """Return the waiting updates that may make the twin skip from round `number`."""
        # Changing partners cannot tell that a twin is ahead, and would wait for it in every round.
        if not self._has_fixed_partners:
            return self.mailbox.waiting
        senders = self.topology.in_neighbours(self.name)
        return drop_leads_of_lone_twins(self.mailbox.waiting, senders, number)

    def _is_in_step(self) -> bool:
        """Return whether the last merge included every partner, except any that are ahead."""
        last = self.completed - 1
        waiting = self.mailbox.waiting
        ahead = {update.header.sender for update in waiting if update.header.round > last + 1}
        if not ahead or last < 0:
            return True
        _, senders, _ = self.find_partners(last)
        return all(self.last_merged.get(name) == last for name in set(senders) - ahead)

    def _end_in_mid_run(self, t: float) -> None:
        """Make the last complete round the final one, and retire."""
        self.emit(events.DurationReached(t=t, twin=self.name, rounds=self.completed))
        # A model that is trained but not yet merged is biased towards the twin's own data.
        if self.current_round and self.current_round.model_before:
            self.set_vector(ModelDelta(self.model.initial, *self.current_round.model_before).vector)
        last = max(0, self.completed - 1)
        self.end_after(last + 1)
        self.current_round = RoundState(last, degree=0, directed=False)
        self.exchange.conclude(t)
        if self.completed:
            self._finish_model(t, last)
        self._score_model(t, last, self.settings.list_scored_splits(self.name, last))
        self._retire(t)

    def _leave(self, t: float) -> None:
        """Retire before the end. With a panel, this may be the twin's only chance of a test."""
        is_untested = 0 < self.completed < self.settings.rounds
        is_in_panel = is_untested and self.settings.is_in_panel(self.name, self.completed - 1)
        if is_untested and (self.settings.panel_sites or not is_in_panel):
            self._score_model(t, self.completed - 1, ("test",))
        self._retire(t)

    def _retire(self, t: float) -> None:
        self.retired = True
        self.current_round = self.started_training = None
        self.emit(
            events.TwinDone(
                t=t,
                twin=self.name,
                rounds=self.completed,
                model=hashlib.sha256(self.vector.tobytes()).hexdigest()[:16],
            )
        )

    def _advance_device(self, t: float) -> None:
        self._outputs += self.device_link.advance(t) if self.device_link else []

    def _get_header_ranges(self) -> Ranges:
        """Return the ranges for a header, which must name some even if no parameter is shared."""
        return self.message_ranges or ((0, self.message_layout.size),)

    def _build_header(self, kind: str, t: float, about: RoundState, mass: float) -> MessageHeader:
        layout = self.message_layout.digest
        draft = make_round_header_template(
            kind, t, about, self.settings, layout, self._get_header_ranges(), mass
        )
        return replace(draft, sender=self.name, incarnation=self.incarnation)

    def _send(self, header: MessageHeader, payload: Bytes, patience: float = math.inf) -> int:
        """Send a message with the next sequence number, and return its unique message number."""
        self.seq += 1
        header = replace(header, seq=self.seq)
        number = make_message_number(self.incarnation, self.seq)
        carried = self.attack_hooks.edit_header(header)
        if not self.keys.has_public_keys(header.receiver):  # not a current member: report a loss
            self._own_receipts.append(io.Receipt(number, None))
        elif carried is None:  # report a delivery, so that a silent attacker stays in step
            self._own_receipts.append(io.Receipt(number, header.sent_at))
        else:
            send = self.endpoint.send(header, payload, patience, carried)
            if self.current_round:  # an exchange may reply after the last round
                self.current_round.bytes_sent += send.message.size
            self.emit(send)
        return number

    def _follow_call(self, t: float, call: ReceivedUpdate) -> None:
        """Wake up, or stop waiting for the reply to a lost upload, as the cloud has moved on."""
        if self.absence.record_call(call.header.round):
            self.emit(io.SetTimer(t, io.RoundDue()))
        current = self.current_round
        if current and current.is_upload_lost and current.number < call.header.round:
            current.cloud_reply = current.cloud_reply or call

    # ------------------------------------------------------------------ for its parts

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

    def find_partners(self, round: int) -> tuple[tuple[str, ...], tuple[str, ...], bool]:
        """Return a round's receivers, its expected senders, and whether edges are directed.

        A twin that is not a current member is never expected to send. As a receiver it is treated
        as offline. See `find_round_partners`.
        """
        receivers, senders, directed = find_round_partners(
            self.topology, self.settings, self.name, round
        )
        return receivers, tuple(filter(self.keys.has_public_keys, senders)), directed

    def find_round_limit(self, number: int, *, in_step: bool) -> int:
        """Return the latest round to which the twin may safely skip from round `number`."""
        proofs = self.endpoint.proofs
        twins = len(self.settings.everyone)
        limit = find_round_limit(proofs, twins, number, in_step=in_step)
        if self.exchange.needs_another_round:
            return limit
        return min(limit, self.settings.rounds - 1)  # attackers must not be able to end the run

    def set_shared_model(self, merged: SharedModel) -> None:
        """Replace the model's shared parameters by the result of a merge."""
        vector = clip_variances(merged.vector, self.task.layout, self.shared_ranges)
        self.shared_model = replace(merged, vector=vector)
        self.model = self.model.replace_ranges(self.shared_ranges, vector)

    def set_vector(self, vector: Vector) -> None:
        """Replace all model parameters, both shared and private."""
        self.model = self.model.replace_vector(vector, self.task.layout)
        shared = gather_ranges(vector, self.shared_ranges)
        self.shared_model = replace(self.shared_model, vector=shared)

    def change_shared_ranges(self, ranges: Ranges) -> None:
        """Change which parameter ranges are shared, and realign the state that depends on them."""
        if ranges == self.shared_ranges:
            return
        self.shared_model = replace(
            self.shared_model,
            vector=gather_ranges(self.vector, ranges),
            state=align_aggregator_state(
                self.shared_model.state,
                self.shared_ranges,
                ranges,
                self.vector,
            ),
        )
        self.shared_ranges = ranges

    def build_header(self, kind: str, t: float, mass: float) -> MessageHeader:
        """Build a message header for this round, leaving receiver and sequence number unset."""
        return self._build_header(kind, t, self.get_round(), mass)

    def send_to(self, receiver: str, header: MessageHeader, payload: Bytes) -> int:
        """Send a message to a twin, and return the number that its receipt will have."""
        last_merged = self.last_merged.get(receiver, -1)
        return self._send(replace(header, receiver=receiver, last_merged=last_merged), payload)

    def send_message(self, t: float, receiver: str, kind: str, payload: Bytes) -> int:
        """Send a protocol-specific message, which is allowed even when no round is in progress.

        Returns:
            The number that its receipt will have.
        """
        # Never a later round: the signature would prove that this twin has reached it.
        number = self.current_round.number if self.current_round else max(0, self.completed - 1)
        about = RoundState(number, 0, False, closes=t)
        header = self._build_header(kind, t, about, 1.0)
        return self.send_to(receiver, header, self.settings.protect_payload(payload))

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
        payload = self.settings.protect_payload(payload)
        header = self.build_header("update", t, mass)
        header = replace(header, reply_to=self.attendance.current_cloud_reply)
        if self.attendance.is_alone:
            header = replace(header, degree=0)
        for receiver in receivers:
            if relayed:
                self.emit(
                    events.UpdatesRelayed(
                        t=t, twin=self.name, to=receiver, round=header.round, weights=relayed
                    )
                )
            self._unconfirmed[self.send_to(receiver, header, payload)] = receiver
        return header

    def take_updates(self) -> list[ReceivedUpdate]:
        """Take the updates of the partners that contribute to this round, sorted by sender."""
        number = self.get_round().number
        uses_all = self.settings.aggregator.requires_every_update
        return [
            update
            for update in self.take_messages()
            if not update.header.withheld
            and (uses_all or self.settings.pace.discount(number - update.header.round))
        ]

    def take_messages(self) -> list[ReceivedUpdate]:
        """Take all updates that are due, including outdated ones and those with only a header."""
        current = self.get_round()
        return self.mailbox.pop_updates(
            lambda update: is_ready_to_merge(update, current, self.settings)
        )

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
        self._finish_model(t, current.number)
        done = current.number + 1
        if splits := self.settings.list_scored_splits(self.name, current.number):
            self._score_model(t, current.number, splits)
        self.emit(
            events.RoundDone(
                t=t,
                twin=self.name,
                round=current.number,
                bytes_sent=current.bytes_sent,
                heard=received,
                is_outdated=self.attendance.is_outdated,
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
        started = self.started_training
        own = gather_ranges(self.vector, self.shared_ranges)
        # Omit the shared vector if the model has the same values. Compare bits, because as floats
        # 0.0 equals -0.0 and NaN differs from itself.
        derived = np.array_equal(shared.vector.view(np.uint32), own.view(np.uint32))
        return TwinCheckpoint(
            state=self._build_state(),
            shared_model=replace(shared, vector=EMPTY_VECTOR) if derived else shared,
            started_training=started and replace(started, data=CurrentData()),
            current_round=self.current_round,
            recent_teachers=self.recent_teachers,
            reported_cause=self.absence.reported,
            retired=self.retired,
            seq=self.seq,
            last_merged=self.last_merged,
            mailbox=self.mailbox.save_state(),
            round_proofs=self.endpoint.proofs.leaders,
            exchange=self.exchange.save_state(),
            attack_hooks=self.attack_hooks.save_state(),
        )

    def load_checkpoint(self, saved: PeerCheckpoint) -> None:
        """Continue exactly where `save_checkpoint` was called.

        Raises:
            CheckpointError: E502 if the state belongs to another initial model or device
        """
        assert isinstance(saved, TwinCheckpoint)
        state = saved.state
        shared = saved.shared_model
        self._restore_state(state, state.incarnation)
        if shared.vector.size or not self.shared_model.vector.size:
            self.shared_model = shared
        else:
            self.shared_model = replace(shared, vector=self.shared_model.vector)
        self.current_round = saved.current_round
        self.recent_teachers = saved.recent_teachers
        self.absence.reported = saved.reported_cause
        self.retired = saved.retired
        self.seq = saved.seq
        self.last_merged = saved.last_merged
        self.exchange.load_state(saved.exchange)
        self.attack_hooks.load_state(saved.attack_hooks)
        self.mailbox.restore_state(saved.mailbox)
        self.endpoint.proofs.leaders = saved.round_proofs
        started = saved.started_training
        self.started_training = started and replace(started, data=self.get_data())

    def _build_state(self) -> TwinState:
        model = self.model
        shared = self.shared_model
        return TwinState(
            incarnation=self.incarnation,
            completed=self.completed,
            initial_model_id=self._initial_model_id,
            size=len(model.initial),
            ranges=model.ranges,
            values=model.values,
            shared_ranges=self.shared_ranges,
            mass=shared.mass,
            aggregator_state=shared.state,
            memory=self.optimizer_state,
            incarnations=self.mailbox.incarnations,
            device_link=self.device_link.save_state() if self.device_link else None,
            best_model=self.best_model,
            private_steps=self.privacy.steps if self.privacy else 0,
            algorithm_state=self.algorithms.state,
            attendance=self.attendance,
        )

    def _restore_state(self, state: TwinState, incarnation: int) -> None:
        if state.initial_model_id != self._initial_model_id:
            raise CheckpointError(
                codes.DAMAGED_STATE,
                f"the saved state of {self.name} belongs to another initial model",
                fix="run the scenario again",
            )
        if self.privacy:
            self.privacy.restore(state.private_steps, incarnation - state.incarnation)
        self.incarnation = incarnation
        self.completed = state.completed
        self.optimizer_state = state.memory
        self.algorithms.state = state.algorithm_state
        self.model = ModelDelta(self.model.initial, state.ranges, state.values)
        self.best_model = state.best_model
        self.attendance = state.attendance
        self.shared_ranges = state.shared_ranges
        self.shared_model = SharedModel(
            gather_ranges(self.vector, self.shared_ranges),
            mass=state.mass,
            state=state.aggregator_state,
        )
        self.mailbox.incarnations.update(state.incarnations)
        if self.device_link and state.device_link:
            self.device_link.restore_state(state.device_link)

    @cached_property
    def _initial_model_id(self) -> str:
        return identify_initial_model(self.model.initial, self.task.layout)
