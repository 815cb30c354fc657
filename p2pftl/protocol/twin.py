"""The digital twin of one scanner, as a pure state machine with an event queue.

One round: start -> train -> send to partners (in some rounds also to the cloud) -> wait as the pace
requires -> merge -> next round.

`post(message)` queues a message, `advance(until)` processes the queue up to a virtual time and
returns a StepResult. This module has no I/O, no clock and no Ray: `p2pftl.world` simulates links
and outages, `p2pftl.simulation` carries the messages.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import numpy.typing as npt

from p2pftl import codes, events
from p2pftl.errors import CheckpointError
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    Task,
    TrainingDiverged,
)
from p2pftl.params import Ranges, Vector, gather_ranges, scatter_ranges
from p2pftl.protocol.checkpoint import (
    EMPTY_VECTOR,
    BestModel,
    ModelDelta,
    TwinState,
    identify_initial_model,
)
from p2pftl.protocol.endpoint import Endpoint
from p2pftl.protocol.event_queue import Envelope, EventQueue, QueueEventKind, StepResult
from p2pftl.protocol.filtering import filter_anomalous_updates
from p2pftl.protocol.interfaces import SharedModel, WeightedUpdate
from p2pftl.protocol.merging import (
    align_aggregator_state,
    align_update,
    build_exchanged_event,
    build_merged_event,
    compute_trial_cost,
    find_merge_round,
    next_round,
    score_twin_model,
    start_merge_trial,
)
from p2pftl.protocol.message_checks import find_round_limit
from p2pftl.protocol.messaging import (
    RoundState,
    StartedTraining,
    check_in_time,
    choose_cloud_model,
    collect_teachers,
    draft_message_header,
    find_missed_round,
    find_round_partners,
    find_settled_peers,
    is_ready_to_merge,
    number_message,
    weight_updates,
)
from p2pftl.protocol.privacy_budget import PrivacyBudget
from p2pftl.protocol.public_copies import PublicCopies
from p2pftl.protocol.security.keys import ParticipantKeys
from p2pftl.protocol.security.update_filter import discount_refused
from p2pftl.protocol.settings import ProtocolSettings
from p2pftl.protocol.transport.mailbox import Mailbox, ReceivedUpdate
from p2pftl.protocol.transport.messages import MessageHeader
from p2pftl.protocol.transport.value_checks import clip_variances
from p2pftl.strategies.gates import MergeTrial, filter_updates
from p2pftl.world.topology import CLOUD
from p2pftl.world.world import World

if TYPE_CHECKING:
    from p2pftl.protocol.device_link import DeviceLink


LOST_IN_CRASH = (
    "seq",
    "chosen_cloud_model",
    "last_merged",
    "current_round",
    "recent_teachers",
    "pending_validation_time",
    "retired",
)
"""Attributes that a checkpoint contains, but not the state from which a twin is revived."""

NO_PAYLOAD: npt.NDArray[np.uint8] = np.empty(0, np.uint8)


class Twin:
    """Trains a model on the data of one scanner and exchanges it with other twins.

    Args:
        device_link: the scanner and its studies, None for a fixed data set without a device
        speed: compute speed relative to a nominal scanner
        description: fields of the event TwinReady that describe the data and the scanner
        privacy: trains by DP-SGD and counts its steps, None for training without noise
    """

    def __init__(
        self,
        name: str,
        task: Task,
        settings: ProtocolSettings,
        world: World,
        keys: ParticipantKeys,
        *,
        device_link: DeviceLink | None = None,
        speed: float = 1.0,
        description: Mapping[str, Any] | None = None,
        privacy: PrivacyBudget | None = None,
    ) -> None:
        self.name, self.task, self.device_link = name, task, device_link
        self.settings, self.world, self.keys, self.speed = settings, world, keys, speed
        self.description, self.event_queue = dict(description or {}), EventQueue()
        self.model = ModelDelta(task.initial_parameters())
        self.best_model: BestModel | None = None
        self.privacy = privacy
        self.shared_model = SharedModel(EMPTY_VECTOR)
        self.last_sent: Vector | None = None
        self.copies = PublicCopies()  # lost with the process; neighbours notice
        self.shared_ranges: Ranges = ()
        # The next two are lost with the process, as the mailbox is.
        # Updates that the next local training distils from:
        self.recent_teachers: list[WeightedUpdate] = []
        # Virtual seconds that the gate's trials took, added to the next local training:
        self.pending_validation_time = 0.0
        self.memory: OptimizerState | None = None
        self.incarnation, self.completed, self.seq, self.chosen_cloud_model = 1, 0, 0, -1
        self.last_merged: dict[str, int] = {}
        self.current_round: RoundState | None = None
        self.started_training: StartedTraining | None = None  # not computed yet
        self.computed_training: StartedTraining | None = (
            None  # computed, but not ended in virtual time
        )
        self.training_result: LocalTrainingResult | TrainingDiverged | None = None
        self.retired = False
        self.mailbox = Mailbox(settings.message_expectation(name, task.layout))
        self.endpoint = Endpoint(keys, settings, world)
        self.min_training_time = self._estimate_training_time(
            task.workload(0, self._current_data()).samples
        )
        self._events: list[events.Event] = []
        self._envelopes: list[Envelope] = []

    # ------------------------------------------------------------------ for the executor

    @property
    def vector(self) -> Vector:
        """All current parameters, read-only."""
        return self.model.vector

    @property
    def best_vector(self) -> Vector | None:
        """All parameters of the model that was the best on the twin's validation studies.

        None if no model was scored on them.
        """
        best = self.best_model
        if best is None:
            return None
        return ModelDelta(self.model.initial, best.ranges, best.values).vector

    def begin(self, at: float = 0.0) -> StepResult:
        """Announce the twin and start its first round at virtual time `at`.

        A restored twin continues after its last completed round.
        """
        if self.incarnation > 1:
            self._events.append(
                events.Revived(
                    t=at, twin=self.name, incarnation=self.incarnation, round=self.completed
                )
            )
        else:
            self._events.append(
                events.TwinReady(t=at, twin=self.name, incarnation=1, **self.description)
            )
        self.event_queue.push(at, QueueEventKind.ROUND_START)
        return self._build_step_result(round_done=True)

    def post(self, envelope: Envelope) -> None:
        """Queue a message at each of its arrival times."""
        self.event_queue.push_envelope(envelope)

    def advance(self, until: float) -> StepResult:
        """Process events before virtual time `until`.

        Stop earlier at the end of a round or at the start of local training.
        """
        completed = self.completed
        while self.event_queue.next_time() < until and self.completed == completed:
            t, kind, content = self.event_queue.pop()
            if kind is QueueEventKind.MESSAGE:
                self._receive(t, content)
            elif self.retired:
                continue
            elif (up_again := self.world.next_up_time(self.name, t)) is not None:
                self._postpone(t, up_again, kind, content)
            elif kind is QueueEventKind.TRAINED:
                self._send_round(t)
            elif kind is QueueEventKind.ROUND_START:
                self._start_round(t)
                if self.started_training:
                    break
            elif self.current_round is not None and self.current_round.number == content:
                self._merge_if_ready(t)
        return self._build_step_result(round_done=self.completed > completed)

    def train_locally(self) -> None:
        """Compute the local training that has started, if there is one.

        The executor may call this early, to train several twins in parallel. Otherwise the twin
        calls it itself when the training ends in virtual time. Meanwhile another thread may read
        the twin's model or save its checkpoint.
        """
        started = self.started_training
        if started is None:
            return
        self.computed_training = started  # first, so that a checkpoint always finds one of the two
        self.started_training = None
        teachers = collect_teachers(started.teachers, started.shared_ranges, self.vector)
        options = {"teachers": teachers} if teachers else {}
        try:
            if self.privacy:
                self.training_result = self.privacy.train_locally(
                    self.vector, started.round, started.data, self.memory
                )
                return
            self.training_result = self.task.train_locally(
                self.vector, started.round, started.data, self.memory, **options
            )
        except TrainingDiverged as error:
            self.training_result = error

    def end_after(self, rounds: int) -> None:
        """Change the number of rounds; the twin must have completed fewer."""
        self.settings = replace(self.settings, rounds=rounds)
        if hasattr(self.task, "last_round"):  # some tasks do more in it
            self.task = replace(cast(Any, self.task), last_round=rounds - 1)

    def snapshot(self) -> memoryview:
        """Return the saved state: parameters, optimiser state, round and knowledge about peers."""
        return self._build_state().to_bytes()

    def _build_state(self) -> TwinState:
        model, shared = self.model, self.shared_model
        return TwinState(
            incarnation=self.incarnation,
            completed=self.completed,
            initial_model_id=self._initial_model_id,
            size=len(model.initial),
            ranges=model.ranges,
            values=model.values,
            shared_ranges=self.shared_ranges,
            age=shared.age,
            mass=shared.mass,
            aggregator_state=shared.state,
            memory=self.memory,
            last_sent=self.last_sent,
            incarnations=self.mailbox.incarnations,
            device_link=self.device_link.save_state() if self.device_link else None,
            best_model=self.best_model,
            private_steps=self.privacy.steps if self.privacy else 0,
        )

    def restore(self, saved: bytes | memoryview, incarnation: int) -> None:
        """Continue from a saved state.

        Args:
            saved: what `snapshot` returned
            incarnation: number of this start of the twin, 1 for the first

        Raises:
            CheckpointError: E502 if the state is damaged or of another model, E505 if it has
                another schema
        """
        self._restore_state(TwinState.from_bytes(saved), incarnation)

    def save_checkpoint(self) -> dict[str, Any]:
        """Return the complete state, for `load_checkpoint`.

        Local training that has started is computed again: its result is a function of this state.
        """
        shared, started = self.shared_model, self.started_training or self.computed_training
        own = gather_ranges(self.vector, self.shared_ranges)
        derived = np.array_equal(shared.vector.view(np.uint32), own.view(np.uint32))
        return {
            "state": self._build_state(),
            "shared_model": replace(shared, vector=EMPTY_VECTOR) if derived else shared,
            "started_training": started and replace(started, data=CurrentData()),
            "mailbox": self.mailbox.save_state(),
            "round_proofs": self.endpoint.signer.proofs.save_state(),
            "event_queue": self.event_queue.save_state(),
            "copies": vars(self.copies),
            **{name: getattr(self, name) for name in LOST_IN_CRASH},
        }

    def load_checkpoint(self, saved: Mapping[str, Any]) -> StepResult:
        """Continue exactly where `save_checkpoint` was called.

        Raises:
            CheckpointError: E502 if the state belongs to another initial model or device
        """
        state, shared = saved["state"], saved["shared_model"]
        self._restore_state(state, state.incarnation)
        if shared.vector.size or not self.shared_model.vector.size:
            self.shared_model = shared
        else:
            self.shared_model = replace(shared, vector=self.shared_model.vector)
        for name in LOST_IN_CRASH:
            setattr(self, name, saved[name])
        self.copies = PublicCopies.from_state(saved["copies"])
        self.mailbox.restore_state(saved["mailbox"])
        self.endpoint.signer.proofs.restore_state(saved["round_proofs"])
        self.event_queue.restore_state(saved["event_queue"])
        started = saved["started_training"]
        self.started_training = started and replace(started, data=self._current_data())
        return self._build_step_result(round_done=False)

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
        self.memory = state.memory
        self.last_sent = state.last_sent
        self.model = ModelDelta(self.model.initial, state.ranges, state.values)
        self.best_model = state.best_model
        self.shared_ranges = state.shared_ranges
        self.shared_model = SharedModel(
            gather_ranges(self.vector, self.shared_ranges),
            state.age,
            state.mass,
            state.aggregator_state,
        )
        self.mailbox.incarnations.update(state.incarnations)
        if self.device_link and state.device_link:
            self.device_link.restore_state(state.device_link)

    # ------------------------------------------------------------------ a round

    def _start_round(self, t: float) -> None:
        limit = self._find_round_limit(self.completed, in_step=self._is_in_step())
        number = next_round(self.mailbox.waiting, self.completed, self.settings, limit)
        if number >= self.settings.rounds:
            self._retire(t)
            return
        self._events += self._advance_device(t, number)
        data = self._current_data()
        work = self.task.workload(number, data)
        training = StartedTraining(number, data, tuple(self.recent_teachers), self.shared_ranges)
        self.recent_teachers = []
        teachers = len({update.sender for update in training.teachers})
        slowdown = self.world.slowdown(self.name, t)
        training_time = self._estimate_training_time(work.samples) * (
            self.settings.relative_training_cost(teachers) * slowdown
        )
        until = (
            t + max(self.min_training_time, training_time) + self.pending_validation_time * slowdown
        )
        self.pending_validation_time = 0.0
        if not data.adapt:
            self._change_shared_ranges(self.task.layout.ranges(work.shared))
        self.current_round = RoundState(
            number,
            0,
            False,
            training_samples=work.available_samples,
            receives_only=work.receive_only,
        )
        self.shared_model = replace(self.shared_model, samples=work.available_samples)
        self.event_queue.push(until, QueueEventKind.TRAINED)
        if work.available_samples == 0:
            return
        self._add_event(events.TrainingStarted(t=t, twin=self.name, round=number, until=until))
        self.started_training = training

    def _send_round(self, t: float) -> None:
        current = self._get_current_round()
        self._apply_training(t)
        self._update_device_status(t)
        receivers, senders, current.directed = find_round_partners(
            self.world.topology, self.settings, self.name, current.number
        )
        current.degree = len(receivers)
        current.closes = self.settings.pace.closing_time(t, all_received=not (receivers or senders))
        current.arrival_times = self._send_to_partners(t, receivers) if receivers else {}
        # A partner whose message is in time here closes its round at most one deadline later.
        latest = current.closes + (current.closes - t)
        current.expected_senders = frozenset(
            sender
            for sender in senders
            if current.directed or current.arrival_times.get(sender, math.inf) <= latest
        )
        if (
            self.settings.cloud
            and (current.number + 1) % self.settings.cloud.every == 0
            and self.settings.has_exchange(current.number)
            and not current.withheld
        ):
            self._upload_to_cloud(t)
        current.sent = True
        for deadline in (current.closes, current.cloud_deadline):
            if deadline > t:
                self.event_queue.push(deadline, QueueEventKind.DEADLINE, current.number)
        self._merge_if_ready(t)

    def _apply_training(self, t: float) -> None:
        self.train_locally()
        number = self._get_current_round().number
        result, self.training_result, self.computed_training = self.training_result, None, None
        self._events += self.privacy.charge(t, number) if self.privacy else []
        if isinstance(result, TrainingDiverged):
            self._add_event(
                events.TrainingRejected(t=t, twin=self.name, round=number, reason=result.problem)
            )
            return
        if result is None:  # no training samples, or no privacy left
            return
        self.model = self.model.replace_vector(result.vector, self.task.layout)
        self.memory = result.optimizer_state
        self.shared_model = replace(
            self.shared_model,
            vector=gather_ranges(result.vector, self.shared_ranges),
            age=self.shared_model.age + result.steps,
        )
        self._add_event(
            events.TrainingFinished(
                t=t,
                twin=self.name,
                round=number,
                loss=result.loss,
                samples=result.samples,
                steps=result.steps,
                trained=result.trained_fraction,
            )
        )

    def _update_device_status(self, t: float) -> None:
        """Read the device status for this round's messages; withhold the update if needed."""
        current = self._get_current_round()
        if self.device_link is None:
            return
        self._events += self._advance_device(t, current.number)
        current.device_status = self.device_link.device_status
        reason = self.device_link.withholding_reason
        if reason:
            current.withheld = True
            current.device_status = replace(current.device_status, quality=0.0)
            self._add_event(
                events.UpdateWithheld(t=t, twin=self.name, round=current.number, reason=reason)
            )

    def _send_to_partners(self, t: float, receivers: tuple[str, ...]) -> dict[str, float]:
        """Send the shared model to `receivers`, or an empty message if the update is withheld.

        Returns:
            Arrival time by receiver, without the messages that are lost.
        """
        if self._get_current_round().sends_nothing:
            return self._send_to_each(
                self._build_header("update", t, NO_PAYLOAD, 0.0, 0.0), NO_PAYLOAD, receivers
            )
        if self._uses_copies():
            return self._send_changes(t, receivers)
        shared, _ = self.settings.aggregator.share(self.shared_model, len(receivers), 0)
        payload = self.settings.codec.encode(shared.vector, self.last_sent)
        header = self._build_header("update", t, payload, shared.age, shared.mass)
        arrival_times = self._send_to_each(header, payload, receivers)
        if self.last_sent is not None and arrival_times:
            decoded = self.settings.codec.decode(payload.data, len(self.last_sent))
            self.last_sent = decoded.fill_gaps_from(self.last_sent)
        _, self.shared_model = self.settings.aggregator.share(
            self.shared_model, len(receivers), len(receivers) - len(arrival_times)
        )
        return arrival_times

    def _send_changes(self, t: float, receivers: tuple[str, ...]) -> dict[str, float]:
        """Send each receiver what changed most since this twin's last message reached it."""
        arrival_times: dict[str, float] = {}
        shared, initial = self.shared_model, gather_ranges(self.model.initial, self.shared_ranges)
        for payload, names in self.copies.encode(
            self.settings.codec, shared.vector, receivers, initial
        ):
            header = self._build_header("update", t, payload, shared.age, shared.mass)
            arrival_times |= self._send_to_each(header, payload, names)
        return arrival_times

    def _send_to_each(
        self, header: MessageHeader, payload: npt.NDArray[np.uint8], receivers: tuple[str, ...]
    ) -> dict[str, float]:
        arrival_times: dict[str, float] = {}
        for receiver in receivers:
            addressed = replace(
                header,
                receiver=receiver,
                last_merged=self.last_merged.get(receiver, -1),
                seq=self._next_message_number(),
            )
            arrival = self._send_message(addressed, payload)
            if arrival is not None:
                arrival_times[receiver] = arrival
        return arrival_times

    def _upload_to_cloud(self, t: float) -> None:
        current, cloud = self._get_current_round(), self.settings.cloud
        assert cloud is not None
        payload = (
            NO_PAYLOAD
            if current.receives_only
            else self.settings.codecs["upload"].encode(self.shared_model.vector)
        )
        header = replace(
            self._build_header("upload", t, payload, self.shared_model.age, 1.0),
            receiver=CLOUD,
            seq=self._next_message_number(),
            model=self.chosen_cloud_model,
        )
        current.upload_number = number_message(self.incarnation, header.seq)
        arrival = self._send_message(header, payload, patience=cloud.wait)
        # Without partners only the wait keeps a twin from getting ahead of the others.
        alone = self.settings.pace.lockstep and not current.expected_senders
        if arrival is not None or alone:
            current.cloud_deadline = t + cloud.wait
        else:
            self._add_event(events.CloudMissed(t=t, twin=self.name, round=current.number))

    def _receive(self, t: float, envelope: Envelope) -> None:
        event, update = self.endpoint.receive(
            self.mailbox, envelope, t, self._check_update, self.completed
        )
        self._add_event(event)
        if update is not None:
            self._use_update(t, update)

    def _check_update(self, update: ReceivedUpdate) -> None:
        check_in_time(
            update, self.current_round, self.settings, self.completed, retired=self.retired
        )

    def _use_update(self, t: float, update: ReceivedUpdate) -> None:
        if update.header.kind == "answer":
            self._get_current_round().cloud_answers[update.header.model] = update
        else:
            self.mailbox.store(
                update,
                keep_older=self.settings.aggregator.requires_every_update
                or self.settings.pace.lockstep,
            )
        self._merge_if_ready(t, message_arrived=True)

    def _merge_if_ready(self, t: float, *, message_arrived: bool = False) -> None:
        """Merge once all messages of the peers and of the cloud are here or overdue.

        Args:
            t: virtual time, s
            message_arrived: a message arrived at `t`. If `t` is a deadline, more messages may
                arrive in the same instant, so the deadline has not passed yet.
        """
        current = self.current_round
        if current is None or not current.sent:
            return
        passed = math.nextafter(t, -math.inf) if message_arrived else t
        gossip_done = passed >= current.closes or current.expected_senders <= find_settled_peers(
            self.mailbox.waiting, current.number
        )
        cloud_done = passed >= current.cloud_deadline or current.has_all_answers
        if gossip_done and cloud_done:
            self._merge(t)

    def _take_updates(self) -> list[ReceivedUpdate]:
        """Take the updates to merge now; a twin that missed its round joins a later one."""
        current = self._get_current_round()
        if self.settings.pace.catch_up and not self.settings.aggregator.requires_every_update:
            limit = self._find_round_limit(current.number, in_step=False)
            missed = find_missed_round(self.mailbox.waiting, current, limit)
            if missed is not None:
                current.number, current.late = missed, True
        return self.mailbox.take(lambda update: is_ready_to_merge(update, current, self.settings))

    def _merge(self, t: float) -> None:
        current, updates = self._get_current_round(), self._take_updates()
        weighted, unused = weight_updates(updates, current, self.settings, t, self._align_update)
        offered = {update.sender for update in weighted}
        if self.settings.update_filter and weighted:
            weighted = self._filter_anomalous_updates(t, weighted, updates)
        filtered = len(offered - {update.sender for update in weighted})
        aggregator = discount_refused(self.settings.aggregator, filtered)
        trial = self._start_merge_trial() if weighted or current.cloud_answers else None
        accepted = filter_updates(trial, aggregator, self.shared_model, weighted)
        refused = offered - {update.sender for update in accepted}
        weights: dict[str, float] = {}
        if accepted:
            self.shared_model, weights = aggregator.merge(self.shared_model, accepted)
            self.recent_teachers = accepted if self.settings.knowledge else []
        self.last_merged.update(dict.fromkeys([*weights, *refused], current.number))
        self.chosen_cloud_model = choose_cloud_model(
            current.cloud_answers, self._compute_loss, self.chosen_cloud_model
        )
        answer = current.cloud_answers.get(self.chosen_cloud_model)
        current.number = find_merge_round(current.number, answer, self.settings)
        if (
            answer
            and trial
            and not trial.try_update(CLOUD, answer.header.round, self._align_update(answer))
        ):
            answer = None
        if answer:
            self.shared_model = replace(self.shared_model, vector=self._align_update(answer))
            weights = {CLOUD: 1.0}
        elif not current.cloud_answers and current.cloud_deadline > -math.inf:
            self._add_event(events.CloudMissed(t=t, twin=self.name, round=current.number))
        if trial:
            cost = compute_trial_cost(
                trial, self._current_data(), self.description.get("validation", 0)
            )
            self.pending_validation_time = cost * self.settings.seconds_per_sample / self.speed
            self._add_event(
                build_exchanged_event(
                    t, self.name, current.number, trial, weights, self.shared_model.vector
                )
            )
        merged = clip_variances(self.shared_model.vector, self.task.layout, self.shared_ranges)
        self.shared_model = replace(self.shared_model, vector=merged)
        self.model = self.model.replace_ranges(self.shared_ranges, merged)
        self._add_event(
            build_merged_event(t, self.name, current, weights, answer, accepted, unused | refused)
        )
        self._finish_round(t, len(weighted))

    def _filter_anomalous_updates(
        self, t: float, updates: list[WeightedUpdate], messages: list[ReceivedUpdate]
    ) -> list[WeightedUpdate]:
        """Return the plausible updates, and add an event for each other one."""
        reasons = filter_anomalous_updates(
            updates,
            messages,
            self.settings,
            self.task.layout,
            self.shared_ranges,
            self.shared_model.vector,
            gather_ranges(self.model.initial, self.shared_ranges),
        )
        for update, reason in zip(updates, reasons, strict=True):
            if reason:
                self._add_event(
                    events.UpdateRefused(
                        t=t, twin=self.name, sender=update.sender, round=update.round, reason=reason
                    )
                )
        return [update for update, reason in zip(updates, reasons, strict=True) if not reason]

    def _start_merge_trial(self) -> MergeTrial | None:
        gate = self.settings.gate
        if gate is None:
            return None
        return start_merge_trial(
            gate,
            self.settings.metrics[gate.metric],
            self.task,
            self.vector,
            self.shared_ranges,
            self.shared_model.vector,
            self._current_data(),
            self._get_current_round().number,
        )

    def _finish_round(self, t: float, received: int) -> None:
        current = self._get_current_round()
        done = current.number + 1
        if done >= self.settings.rounds or done % self.settings.evaluate == 0:
            self._score_model(t, current.number)
        self._add_event(
            events.RoundDone(
                t=t,
                twin=self.name,
                round=current.number,
                bytes_sent=current.bytes_sent,
                heard=received,
            )
        )
        self.completed = done
        self.current_round = None
        self.event_queue.push(t, QueueEventKind.ROUND_START)

    def _score_model(self, t: float, round: int) -> None:
        link = self.device_link
        test = link.current_test() if link else CurrentData()
        for event in score_twin_model(
            self.name, t, round, self.task, self.vector, self._current_data(), self.settings, test
        ):
            if isinstance(event, events.Scored) and event.split == "validation":
                self._update_best_model(event)
                if link:
                    link.record_scores(event.metrics, t)
            self._add_event(event)

    def _update_best_model(self, event: events.Scored) -> None:
        metric, best = self.settings.metrics.leading, self.best_model
        value: Any = event.metrics.get(metric.key)
        if self.settings.keep_best and metric.is_better(value, best.value if best else None):
            model = self.model
            self.best_model = BestModel(event.round, float(value), model.ranges, model.values)

    # ------------------------------------------------------------------ merging, in detail

    def _compute_loss(self, answer: ReceivedUpdate) -> float:
        if self.privacy:  # any cloud may offer several models, and would learn from the choice
            return 0.0
        vector = scatter_ranges(self.vector, self.shared_ranges, self._align_update(answer))
        number = self._get_current_round().number
        loss = self.task.score(vector, "train", self._current_data(), number)["loss"]
        # None or NaN if the model's answers overflow: it is then chosen last
        return math.inf if loss is None or math.isnan(loss) else float(loss)

    def _uses_copies(self) -> bool:
        """Whether both ends of an edge keep copies of what they told each other."""
        settings, current = self.settings, self._get_current_round()
        return settings.codec.partial and settings.pace.lockstep and not current.directed

    def _align_update(self, update: ReceivedUpdate) -> Vector:
        sender, own = update.header.sender, self.shared_model.vector
        if (
            update.header.kind == "update"
            and update.header.ranges == self.shared_ranges
            and self._uses_copies()
        ):
            return self.copies.merge(
                self.settings.codec,
                sender,
                update.payload,
                own,
                gather_ranges(self.model.initial, self.shared_ranges),
                in_step=update.header.last_merged == self.last_merged.get(sender, -1),
            )
        return align_update(update, self.shared_ranges, self.shared_model.vector, self.vector)

    def _change_shared_ranges(self, ranges: Ranges) -> None:
        """Share the elements `ranges` of the model from now on.

        For elements that are shared for the first time, peers know the initial values: these count
        as last sent.
        """
        if ranges == self.shared_ranges:
            return
        self.shared_model = replace(
            self.shared_model,
            vector=gather_ranges(self.vector, ranges),
            state=align_aggregator_state(
                self.settings.aggregator,
                self.shared_model.state,
                self.shared_ranges,
                ranges,
                self.vector,
            ),
        )
        if self.settings.codec.partial:
            before = self.shared_ranges
            for name in self.copies.realign(
                lambda copy: gather_ranges(scatter_ranges(self.model.initial, before, copy), ranges)
            ):
                self.last_merged.pop(name, None)
            known = (
                self.model.initial
                if self.last_sent is None
                else scatter_ranges(self.model.initial, self.shared_ranges, self.last_sent)
            )
            self.last_sent = gather_ranges(known, ranges)
        self.shared_ranges = ranges

    # ------------------------------------------------------------------ helpers

    def _send_message(
        self,
        header: MessageHeader,
        payload: npt.NDArray[np.uint8],
        patience: float = math.inf,
        forged: MessageHeader | None = None,
    ) -> float | None:
        """Send one message; return its arrival time, None if it is lost."""
        event, envelope = self.endpoint.send(header, payload, patience, forged)
        if self.current_round:  # secure aggregation goes on after the last round
            self.current_round.bytes_sent += event.bytes
        self._add_event(event)
        if envelope is not None:
            self._envelopes.append(envelope)
        return event.arrives

    def _build_header(
        self, kind: str, t: float, payload: npt.NDArray[np.uint8], age: float, mass: float
    ) -> MessageHeader:
        draft = draft_message_header(
            kind,
            t,
            self._get_current_round(),
            self.settings,
            self.task.layout.digest,
            self.shared_ranges,
            payload,
            age,
            mass,
        )
        return replace(draft, sender=self.name, incarnation=self.incarnation)

    def _find_round_limit(self, number: int, *, in_step: bool) -> int:
        proofs, twins = self.endpoint.signer.proofs, len(self.settings.everyone)
        limit = find_round_limit(proofs, twins, number, in_step=in_step)
        return min(limit, self.settings.rounds - 1)  # so that no number of attackers ends its run

    def _is_in_step(self) -> bool:
        """Whether the last round merged all partners, except those that claim a later round."""
        last, waiting = self.completed - 1, self.mailbox.waiting
        ahead = {update.header.sender for update in waiting if update.header.round > last + 1}
        if not ahead or last < 0:
            return True
        _, senders, _ = find_round_partners(self.world.topology, self.settings, self.name, last)
        return all(self.last_merged.get(name) == last for name in set(senders) - ahead)

    def _postpone(self, t: float, up_again: float, kind: QueueEventKind, content: Any) -> None:
        if math.isinf(up_again):
            self._retire(t)
        else:
            self.event_queue.push(up_again, kind, content)

    def _retire(self, t: float) -> None:
        self.retired = True
        self.current_round = self.started_training = self.computed_training = (
            self.training_result
        ) = None
        self._add_event(
            events.TwinDone(
                t=t,
                twin=self.name,
                rounds=self.completed,
                model=hashlib.sha256(self.vector.tobytes()).hexdigest()[:16],
            )
        )

    def _build_step_result(self, *, round_done: bool) -> StepResult:
        in_last_merge = (
            self.current_round is not None
            and self.current_round.sent
            and self.current_round.number + 1 >= self.settings.rounds
        )
        sends_no_more = self.retired or in_last_merge
        upcoming = self.event_queue.next_time()
        earliest_send = reaction_time = math.inf
        if not sends_no_more:
            training_end = self.event_queue.next_time_of(QueueEventKind.TRAINED)
            earliest_send = min(training_end, upcoming + self.min_training_time)
            # A received message can end a round early only in lockstep or with a cloud.
            if self.settings.pace.lockstep or self.settings.cloud is not None:
                reaction_time = self.min_training_time
        step = StepResult(
            name=self.name,
            events=tuple(self._events),
            envelopes=tuple(self._envelopes),
            next_event_at=upcoming,
            earliest_send=earliest_send,
            reaction_time=reaction_time,
            round_done=round_done,
            done=self.retired,
        )
        self._events, self._envelopes = [], []
        return step

    def _get_current_round(self) -> RoundState:
        assert self.current_round is not None
        return self.current_round

    @cached_property
    def _initial_model_id(self) -> str:
        return identify_initial_model(self.model.initial, self.task.layout)

    def _next_message_number(self) -> int:
        self.seq += 1
        return self.seq

    def _current_data(self) -> CurrentData:
        return self.device_link.current_data() if self.device_link else CurrentData()

    def _advance_device(self, t: float, number: int) -> list[events.Event]:
        return self.device_link.advance(t, number) if self.device_link else []

    def _estimate_training_time(self, samples: int) -> float:
        return max(samples * self.settings.seconds_per_sample / self.speed, 1e-6)

    def _add_event(self, event: events.Event) -> None:
        self._events.append(event)
