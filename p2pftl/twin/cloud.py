"""The cloud: an optional server without data that aggregates the twins' models.

The twins continue if it is offline.
"""

from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import replace
from statistics import median_low
from typing import ClassVar

import numpy as np

from p2pftl.core import events
from p2pftl.core.events.learning import PANEL_TEST
from p2pftl.core.params import (
    MEMBER_COUNT,
    ParameterLayout,
    Ranges,
    Vector,
    are_bitwise_equal,
    gather_ranges,
    scatter_ranges,
    weighted_sum,
)
from p2pftl.learning.interfaces import CurrentData, LastRoundAwareTask, Task, TrainingDiverged
from p2pftl.learning.torch_setup import use_threads
from p2pftl.topology.graph import CLOUD, Topology
from p2pftl.twin import io
from p2pftl.twin.absence import (
    NO_REPLY,
    CloudAttendance,
    LateTraining,
    can_be_late,
    can_outrun_cloud,
    has_left,
)
from p2pftl.twin.checkpoint import CloudCheckpoint, CloudState, PeerCheckpoint
from p2pftl.twin.cloud_interfaces import (
    Coordinator,
    CoordinatorMemory,
    CoordinatorReply,
    Upload,
)
from p2pftl.twin.endpoint import Endpoint
from p2pftl.twin.interfaces import Bytes, DeviceStatus
from p2pftl.twin.jobs import drop_non_finite_scores
from p2pftl.twin.lasting_values import find_lasting_ranges, read_values, replace_values
from p2pftl.twin.merging import filter_uploads
from p2pftl.twin.messaging import make_message_number
from p2pftl.twin.outbox import NO_PAYLOAD
from p2pftl.twin.security.keys import ParticipantKeys
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.transport.mailbox import Mailbox, ReceivedUpdate
from p2pftl.twin.transport.messages import MessageHeader


class Cloud:
    """Server that aggregates the twins' uploads and replies to each twin with a model.

    The cloud replies once all awaited twins have uploaded, or `deadline` seconds after the first
    upload. A twin can send an empty upload just to get a reply, as it does before it is sampled.
    `p2pftl.twin.absence` explains which twins are awaited, and which uploads are averaged.

    A reply also states the twins' current round, so that in synchronous mode a twin that was
    offline can rejoin.

    Args:
        task: evaluates the cloud's model on the common test images. None if that model is
            incomplete without a twin's private layers.
        initial: the twins' common initial parameters, for the update filter. May be None.
        memory: the result of `Coordinator.create_memory`

    Attributes:
        state_types: see `Exchange`
    """

    state_types: ClassVar[tuple[type, ...]] = ()

    def __init__(
        self,
        coordinator: Coordinator,
        settings: ProtocolSettings,
        topology: Topology,
        keys: ParticipantKeys,
        layout: ParameterLayout,
        task: Task | None = None,
        initial: Vector | None = None,
        memory: CoordinatorMemory | None = None,
    ) -> None:
        assert settings.cloud is not None
        self.name = CLOUD
        self.coordinator = coordinator
        self.settings = settings
        self.cloud_settings = settings.cloud
        self.keys = keys
        self.endpoint = Endpoint(keys.name, settings, topology)
        self.layout = layout
        self.task = task
        self.initial = initial
        self.mailbox = Mailbox(settings.message_constraints(CLOUD, layout))
        self.uploads: dict[str, ReceivedUpdate] = {}
        # Round of each twin's latest upload. Like the mailbox, this is lost in a crash.
        self.latest_rounds: dict[str, int] = {}
        self.memory: CoordinatorMemory = memory or {}
        # The latest aggregated value of each parameter (NaN if there is none), and the round of the
        # uploads behind it.
        self.model: Vector = np.full(layout.size, np.nan, np.float32)
        self.merged_round = -1
        self.attendance = CloudAttendance()
        # Class statistics are never outdated, and only robust gossip may replace a robust rule.
        self._is_robust = coordinator.robust_rule is not None
        tolerated = settings.aggregator.count_tolerated_attackers(len(settings.everyone) - 1)
        has_last_word = MEMBER_COUNT in layout.names or (self._is_robust and not tolerated)
        self._can_be_behind = can_outrun_cloud(settings) and not has_last_word
        self.lasting_ranges = find_lasting_ranges(settings, layout)
        self.lasting_values: dict[str, Vector] = {}
        self.counted_rounds: dict[str, int] = {}
        self.closes = 0.0
        self._calls: dict[int, str] = {}  # the receiver of each call that awaits its receipt
        self.incarnation = 1
        self.completed = 0
        self.seq = 0
        self._outputs: list[io.Output] = []

    def handle(self, now: float, event: io.Input) -> list[io.Output]:
        """Process one input event, and return the actions for the driver to perform in order."""
        match event:
            case io.Start() if self.incarnation > 1:
                incarnation = self.incarnation
                number = self.completed
                self._outputs.append(
                    events.Revived(t=now, twin=CLOUD, incarnation=incarnation, round=number)
                )
            case io.Received():
                self._receive(now, event)
            case io.Deadline(number) if now >= self.closes:
                self.close_round(now, number)
            case io.Receipt(number, arrives) if number in self._calls:
                self.attendance.record_call(self._calls.pop(number), is_reached=arrives is not None)
                self._close_round_if_complete(now)
            case io.MembersChanged():
                self._close_round_if_complete(now)
        outputs = self._outputs
        self._outputs = []
        return outputs

    def end_after(self, rounds: int) -> None:
        """Set the twins' total number of rounds, so that no finished twin is awaited."""
        self.settings = replace(self.settings, rounds=rounds)
        if self.task is not None and isinstance(self.task, LastRoundAwareTask):
            self.task = self.task.with_last_round(rounds - 1)

    def change_members(self, settings: ProtocolSettings) -> None:
        """Take settings that differ in what they say about the members of a live federation."""
        self.settings = self.endpoint.settings = settings

    def snapshot(self) -> memoryview:
        """Serialise the state that the cloud needs to restart after a crash."""
        return self._build_state().to_bytes()

    def restore(self, saved: bytes, incarnation: int) -> None:
        """Restore the cloud from a snapshot after a crash.

        Raises:
            CheckpointError: E502 if it is damaged, E505 if it has another schema
        """
        self._restore_state(CloudState.from_bytes(saved), incarnation)

    def save_checkpoint(self) -> CloudCheckpoint:
        return CloudCheckpoint(
            state=self._build_state(),
            incarnation=self.incarnation,
            seq=self.seq,
            uploads=self.uploads,
            latest_rounds=self.latest_rounds,
            closes=self.closes,
            mailbox=self.mailbox.save_state(),
            round_proofs=self.endpoint.proofs.leaders,
        )

    def load_checkpoint(self, saved: PeerCheckpoint) -> None:
        assert isinstance(saved, CloudCheckpoint)
        self._restore_state(saved.state, saved.incarnation)
        self.seq = saved.seq
        self.uploads = saved.uploads
        self.latest_rounds = saved.latest_rounds
        self.closes = saved.closes
        self.mailbox.restore_state(saved.mailbox)
        self.endpoint.proofs.leaders = saved.round_proofs

    def _build_state(self) -> CloudState:
        return CloudState(
            self.completed,
            self.mailbox.incarnations,
            self.memory,
            self.model,
            self.merged_round,
            self.attendance,
            self.lasting_values,
            self.counted_rounds,
        )

    def _restore_state(self, state: CloudState, incarnation: int) -> None:
        self.incarnation = incarnation
        self.completed = state.completed
        self.mailbox.incarnations = dict(state.incarnations)
        self.memory = state.memory
        self.model = state.model
        self.merged_round = state.merged_round
        self.attendance = state.attendance
        self.lasting_values = state.lasting_values
        self.counted_rounds = state.counted_rounds

    def _receive(self, t: float, received: io.Received) -> None:
        event, update = self.endpoint.receive(
            self.mailbox, received, t, self.check_message, self.completed
        )
        self._outputs.append(event)
        if update is not None:
            self.receive_upload(t, update)

    def emit(self, output: io.Output) -> None:
        """Queue an event or action for `handle` to return."""
        self._outputs.append(output)

    def receive_upload(self, t: float, update: ReceivedUpdate) -> None:
        """Store a validated upload, and aggregate if all awaited twins have now uploaded."""
        header = update.header
        has_begun = any(self._starts_deadline(other.header) for other in self.uploads.values())
        if (self._starts_deadline(header) and not has_begun) or not self.uploads:
            self.set_deadline(t + self._find_head_start(header) + self._choose_wait(header))
        self.uploads[header.sender] = update
        self.latest_rounds[header.sender] = header.round
        self.attendance.absent.discard(header.sender)
        if header.withheld and self.settings.takes_part(header.sender, header.round):
            self.lasting_values.pop(header.sender, None)  # its scanner is no longer trusted
        self._close_round_if_complete(t)

    def _choose_wait(self, upload: MessageHeader) -> float:
        """Return the seconds for which an upload waits for others.

        A straggler gets its reply sooner. After a whole deadline it would start its next round as
        late as it was in this one, and so never get back into step.
        """
        is_late = self.attendance.get_late_start(upload) is not None
        is_minority = 2 * len(self.attendance.starts) <= len(self.settings.everyone)
        return self.cloud_settings.deadline / (2 if is_late and is_minority else 1)

    def _starts_deadline(self, upload: MessageHeader) -> bool:
        # A twin that is behind or early uploads at any time, which must not hurry the others.
        return self.attendance.is_current(upload) and not self._find_head_start(upload)

    def _find_head_start(self, upload: MessageHeader) -> float:
        """Return the seconds by which an upload is early, because its twin did not train again."""
        usual = self.settings.pace.closing_time(upload.sent_at, all_received=not upload.degree)
        seconds = upload.closes - usual
        return seconds if can_be_late(self.settings, seconds) else 0.0

    def set_deadline(self, closes: float) -> None:
        """Have `close_round` called at the time `closes`, instead of at any earlier deadline."""
        self.closes = closes
        self.emit(io.SetTimer(closes, io.Deadline(self.completed)))

    def _has_current_upload(self) -> bool:
        return any(self.attendance.is_current(update.header) for update in self.uploads.values())

    def _find_missing_twins(self, round: int) -> Iterator[str]:
        """Yield the members that have not uploaded, but have rounds left and run `round`."""
        for name in self.settings.find_awake_twins(round) - self.uploads.keys():
            if self.keys.has_public_keys(name):
                next_upload = self.latest_rounds.get(name, -1) + self.cloud_settings.every
                if self.settings.has_exchange(next_upload):
                    yield name

    @property
    def _latest_round(self) -> int:
        return max(self.latest_rounds.values(), default=0)

    def _close_round_if_complete(self, t: float) -> None:
        missing = self._find_missing_twins(self._latest_round)
        if all(name in self.attendance.absent for name in missing):
            self.close_round(t, self.completed)

    def check_message(self, update: ReceivedUpdate) -> None:
        """Accept any message. Subclasses raise `MessageError` for messages they cannot use."""

    def close_round(self, t: float, round: int) -> None:
        """Aggregate the uploads received so far and reply, unless `round` is already closed."""
        if round != self.completed or not self.uploads:
            return
        uploads = self._select_uploads()
        offered = len(uploads)
        if not self.settings.secure_aggregation:  # a secure sum may still fail
            self.counted_rounds.update({name: self.uploads[name].header.round for name in uploads})
        if self.settings.update_filter:
            uploads = self._filter_uploads(t, uploads)
        if uploads:
            self.merge_uploads(t, uploads, offered - len(uploads))
        else:
            self.send_models(t, {})
            self.finish_round(t)

    def _select_uploads(self) -> dict[str, Upload]:
        """Return the uploads to aggregate: the current ones, and those of merely slow twins."""
        offers = {
            name: update
            for name, update in self.uploads.items()
            if not update.header.withheld and self.settings.takes_part(name, update.header.round)
        }
        # A majority is not late. The others were early, and must not dictate the model.
        majority = self._find_late_majority([update.header for update in offers.values()])
        uploads = {}
        rebased = {}
        for name, update in offers.items():
            # A strategy with several models may have none to offer to a twin that is behind.
            if (
                self.attendance.is_current(update.header)
                or name in majority
                or MEMBER_COUNT in self.layout.names  # class statistics are never outdated
                or np.isnan(self._get_model(name)).all()
            ):
                uploads[name] = _convert_to_upload(update)
            elif upload := self.rebase_upload(update):
                rebased[name] = upload
        if self._can_be_behind:
            names = self._select_by_round(
                {name: one.header for name, one in offers.items()}, uploads.keys()
            )
            uploads = {name: _convert_to_upload(offers[name]) for name in names}
            rebased = {name: one for name, one in rebased.items() if name not in uploads}
        # Alone, a few stragglers would have the weight of the whole federation.
        return uploads | rebased if uploads else {}

    def _select_by_round(self, offers: Mapping[str, MessageHeader], current: Set[str]) -> list[str]:
        """Return the twins that the cloud or gossip has kept current, and that are in step."""
        # A slow twin may count fewer rounds than the model from which it trained.
        rounds = {
            name: max(offer.round, self.merged_round + 1)
            for name, offer in offers.items()
            if name in current or offer.round > self.merged_round
        }
        if len(rounds) < 2:  # a single twin may be ahead only because it has trained alone
            return [*current]
        usual = median_low(rounds.values())
        # A robust rule needs all the honest uploads that it can get to outvote the attackers.
        return [name for name, round in rounds.items() if round == usual or self._is_robust]

    def _find_late_majority(self, offers: Sequence[MessageHeader]) -> set[str]:
        """Return the twins that are slow or have trained beyond the cloud's model, if most are."""
        reached = self.merged_round
        if self._has_current_upload():
            reached += self.cloud_settings.every
        late = {
            offer.sender
            for offer in offers
            if self.attendance.get_late_start(offer) is not None or offer.round > reached
        }
        return late if 2 * len(late) > len(self.settings.everyone) else set()

    def rebase_upload(self, update: ReceivedUpdate) -> Upload | None:
        """Add a slow twin's change to the current model, or return None if it is not known."""
        header = update.header
        upload = _convert_to_upload(update)
        start = self.attendance.get_late_start(header)
        if start is None:
            return None
        if self.initial is not None:
            start = np.where(np.isnan(start), self.initial, start)
        late = LateTraining(upload.ranges, gather_ranges(start, upload.ranges), upload.values)
        values = late.rebase(self._get_model(header.sender), self.layout)
        return replace(upload, values=values) if np.isfinite(values).all() else None

    def merge_uploads(self, t: float, uploads: Mapping[str, Upload], refused: int = 0) -> None:
        """Aggregate the uploads and reply to the twins.

        Args:
            refused: number of further uploads that the update filter has rejected
        """
        round = self.completed
        if self.lasting_ranges:
            mean = self.average_lasting_values(uploads)
            uploads = {
                name: replace_values(upload, self.lasting_ranges, mean, self.layout.size)
                for name, upload in uploads.items()
            }
        coordinator = self.coordinator.discount_attackers(refused)
        try:
            reply = coordinator.aggregate(uploads, self.layout, self.memory)
        except TrainingDiverged as error:
            # A single twin's values can cause this error, so it must not end the run.
            self._outputs.append(
                events.TrainingRejected(t=t, twin=CLOUD, round=round, reason=error.problem)
            )
            reply = CoordinatorReply({}, self.memory)
        if reply.models:
            missing = self.settings.find_awake_twins(self._latest_round) - self.uploads.keys()
            for name in self.attendance.list_slow_twins(missing):
                self.attendance.starts[name] = self._get_model(name)
            self._update_model(reply)
            merged = events.CloudMerged(
                t=t,
                twin=CLOUD,
                round=round,
                twins=tuple(sorted(uploads)),
                samples=sum(upload.samples for upload in uploads.values()),
                groups=reply.groups,
                figures={**(reply.metrics or {}), **self._score_model()},
            )
            self._outputs.append(merged)
        self.memory = reply.memory
        early = self._find_early_uploads(uploads.keys()) if reply.models else {}
        if reply.models:
            declined = (uploads.keys() - reply.models.keys()) | early.keys()
            self.send_models(t, reply.models, declined)
        elif self._can_be_behind or self.settings.unsampled_sleep:
            # Twins that waited in vain would fall behind their neighbours, or stay behind.
            self.send_models(t, {})
        self.finish_round(t)
        self.completed += 1
        for update in early.values():
            self.receive_upload(t, update)

    def _find_early_uploads(self, merged: Set[str]) -> dict[str, ReceivedUpdate]:
        """Return the uploads that wait for the next aggregation, because they belong to its round.

        If they were answered now, their twins would stay ahead of the cloud for good. While a twin
        is missing they do not wait, because the next aggregation may last until its deadline.
        """
        if not self._can_be_behind or any(self._find_missing_twins(self._latest_round)):
            return {}
        next_round = self.merged_round + self.cloud_settings.every
        return {
            name: update
            for name, update in sorted(self.uploads.items())
            if name not in merged and update.header.round == next_round
        }

    def average_lasting_values(self, uploads: Mapping[str, Upload]) -> Vector:
        """Store the uploads' lasting values, and return the mean over all twins that count."""
        stored = self.lasting_values
        for name, upload in uploads.items():
            stored[name] = read_values(upload, self.lasting_ranges, self.layout.size)
        names = sorted(uploads.keys() | self._find_lasting_members())
        values = [stored[name] for name in names if name in stored]  # the others are still 0
        mean = weighted_sum(values, [1 / len(names)] * len(values))
        counted = replace_values(
            Upload(mean, self.lasting_ranges, 1),
            self.layout.ranges([MEMBER_COUNT]),
            np.array([len(names)], np.float32),
            self.layout.size,
        )
        return counted.values

    def _find_lasting_members(self) -> set[str]:
        """Return the twins whose lasting values count even without a new upload."""
        settings = self.settings
        if MEMBER_COUNT in self.layout.names:  # statistics stay true while their twin is absent
            return set(filter(self.keys.has_public_keys, self.lasting_values))
        # The last gradient of a twin that is gone would push the model in every later round.
        assert settings.sampling is not None
        round = self._find_current_round()
        members = filter(self.keys.has_public_keys, settings.sampling.candidates)
        return {
            name for name in members if not has_left(settings, name, round)
        } - self.attendance.absent

    def finish_round(self, t: float) -> None:
        """Forget the answered uploads, and call the missing twins to the next round."""
        number = self._find_current_round() + self.cloud_settings.every
        for name in sorted(self._find_missing_twins(number)):
            header = self._build_header(t, name, "answer", ())
            header = replace(header, round=min(number, self.settings.rounds - 1))
            call = self.endpoint.send(header, NO_PAYLOAD, self.cloud_settings.deadline)
            self._calls[call.number] = name
            self.emit(call)
        self.uploads = {}

    def _filter_uploads(self, t: float, uploads: Mapping[str, Upload]) -> dict[str, Upload]:
        """Return the uploads that pass the update filter, and report each rejected upload."""
        # A strategy with clusters needs the models that disagree with the majority.
        is_strict = self.settings.has_strict_filter and not self.coordinator.forms_clusters
        initial = None if self.coordinator.forms_clusters else self.initial
        refused = filter_uploads(uploads, self.settings, self.layout, initial, is_strict=is_strict)
        for name, reason in sorted(refused.items()):
            number = self.uploads[name].header.round
            self._outputs.append(
                events.UpdateRefused(t=t, twin=CLOUD, sender=name, round=number, reason=reason)
            )
        return {name: upload for name, upload in uploads.items() if name not in refused}

    def _find_current_round(self) -> int:
        """Return the round that the twins have reached. No single twin's claim can raise it."""
        if self.settings.unsampled_sleep:  # most twins are in an old round, and none attacks
            return self._latest_round
        proofs = self.endpoint.proofs
        limit = proofs.highest_confirmed_round
        if len(self.settings.everyone) <= 2:  # there is no witness
            limit = proofs.highest_claimed_round
        return max(median_low(self.latest_rounds.values()), min(self.merged_round, limit))

    def _get_model(self, twin: str) -> Vector:
        """Return the latest model for a twin, [size], with NaN where nothing was aggregated."""
        own = self.coordinator.get_twin_model(twin, self.memory)
        return self.model if own is None else own

    def _update_model(self, reply: CoordinatorReply) -> None:
        """Store the aggregated model, or clear it if the strategy keeps one model per cluster."""
        headers = [self.uploads[name].header for name in reply.models]
        timely = list(filter(self.attendance.is_current, headers))
        if self._can_be_behind:
            timely = [header for header in headers if header.round > self.merged_round]
        self.merged_round = median_low(header.round for header in timely or headers)
        self.attendance.merged_after = make_message_number(self.incarnation, self.seq)
        if len(reply.groups) > 1:
            self.model = np.full(self.layout.size, np.nan, np.float32)
            return
        name = min(reply.models)
        ranges = self.uploads[name].header.ranges
        self.model = scatter_ranges(self.model, ranges, reply.models[name])

    def _score_model(self) -> Mapping[str, float]:
        """Return the test metrics of the cloud's model if an evaluation is due.

        Evaluation happens at the last aggregation before each evaluation of the twins, and at the
        end of the run. The result is empty if the cloud keeps several models. Scores on a panel of
        sites have names such as "panel_test_accuracy".
        """
        is_known = np.isfinite(self.model)
        if self.task is None or not is_known.any():
            return {}
        number = self._latest_round
        is_last = not self.settings.has_exchange(number + self.cloud_settings.every)
        is_last |= self.settings.duration is not None  # any aggregation may be the last one
        rounds_to_evaluation = -(number + 1) % self.settings.evaluate
        if not is_last and rounds_to_evaluation >= self.cloud_settings.every:
            return {}
        model = self.model
        if not is_known.all():
            model = np.where(is_known, model, self.task.initial_parameters())
        may_be_last = is_last or self.settings.can_stop_early
        split = PANEL_TEST if self.settings.panel_sites and not may_be_last else "test"
        with use_threads(self.settings.threads):
            scores = drop_non_finite_scores(self.task.score(model, split, CurrentData(), number))
        prefix = f"{PANEL_TEST}_" if split == PANEL_TEST else ""
        keys = self.settings.metrics.keys
        return {prefix + key: float(scores[key]) for key in keys if scores.get(key) is not None}

    def send_models(
        self, t: float, models: Mapping[str, Vector], declined: Set[str] = frozenset()
    ) -> None:
        """Answer each upload with the twin's entry in `models`, or else with the latest model.

        Args:
            declined: the twins that get no model
        """
        encoder = _AnswerEncoder(self.settings)
        for name in sorted(self.uploads.keys() - declined):
            if name in models:
                ranges = self.uploads[name].header.ranges
                values = models[name]
            else:
                model = self._get_model(name)
                ranges = _find_known_ranges(model)
                values = gather_ranges(model, ranges)
            is_ahead = self._can_be_behind and self.uploads[name].header.round > self.merged_round
            if is_ahead or not ranges:
                self.send_reply(t, name, "answer", (), NO_PAYLOAD)
                continue
            self.send_reply(t, name, "answer", ranges, encoder.encode(values))
            self.attendance.record_answer(name, make_message_number(self.incarnation, self.seq))

    def send_reply(
        self, t: float, receiver: str, kind: str, ranges: Ranges, payload: Bytes
    ) -> None:
        """Send a twin a reply to its pending upload."""
        upload = self.uploads[receiver].header
        header = replace(
            self._build_header(t, receiver, kind, ranges),
            round=upload.round,
            samples=upload.samples,
            reply_to=make_message_number(upload.incarnation, upload.seq),
        )
        if self.keys.has_public_keys(receiver):  # it may have been removed since its upload
            self._outputs.append(self.endpoint.send(header, payload))

    def _build_header(self, t: float, receiver: str, kind: str, ranges: Ranges) -> MessageHeader:
        """Build the header of the cloud's next message, which refers to no upload yet."""
        self.seq += 1
        reached = self._find_current_round()
        # A slow twin follows only a majority, and so does one that may wait for its neighbours.
        if ranges and (receiver in self.attendance.starts or self._can_be_behind):
            reached = median_low(self.latest_rounds.values())
        if self._can_be_behind:  # a twin may skip only the rounds whose training it receives
            reached = min(reached, self.merged_round) if ranges else -1
        return MessageHeader(
            run=self.settings.run,
            kind=kind,
            sender=CLOUD,
            incarnation=self.incarnation,
            receiver=receiver,
            round=0,
            seq=self.seq,
            codec=type(self.settings.codecs[kind]).__name__,
            layout=self.layout.digest,
            ranges=ranges,
            samples=1,
            mass=1.0,
            degree=0,
            closes=0.0,
            last_merged=-1,
            sent_at=float(t),
            reply_to=NO_REPLY,
            device_status=DeviceStatus() if ranges else DeviceStatus(quality=0.0),
            counted_round=self.counted_rounds.get(receiver, -1),
            reached_round=reached,
        )


class _AnswerEncoder:
    """An encoder that reuses its last result, because most twins get the same model."""

    def __init__(self, settings: ProtocolSettings) -> None:
        self._settings = settings
        self._values: Vector | None = None
        self._encoded = NO_PAYLOAD

    def encode(self, values: Vector) -> Bytes:
        """Return the payload for `values`."""
        last = self._values
        if last is None or not (values is last or are_bitwise_equal(values, last)):
            self._values = values
            payload = self._settings.codecs["answer"].encode(values)
            self._encoded = self._settings.protect_payload(payload)
        return self._encoded


def _find_known_ranges(model: Vector) -> Ranges:
    """Return the ranges of the elements that are not NaN."""
    edges = np.flatnonzero(np.diff(~np.isnan(model), prepend=False, append=False)).tolist()
    return tuple(zip(edges[::2], edges[1::2], strict=True))


def _convert_to_upload(update: ReceivedUpdate) -> Upload:
    header = update.header
    return Upload(update.payload.values, header.ranges, header.samples)
