"""A twin's role in each round, which is the same under every method, simulated and live.

    role         trains               sends       ends the round with
    -----------  -------------------  ----------  ------------------------------------------------
    CONTRIBUTES  yes                  its model   the merge of its own and the received models
    RESENDS      no, see rule 3       its model   the merge of its own and the received models
    LISTENS      no                   a header    the merge of its own and the received models
    CATCHES_UP   unless `RETURNING`   a header    its peers' model, which discards its own training
    SITS_OUT     unless `ABSENT`      a header    its own model

The header tells the partners not to wait. A twin that gets its role during a round may already have
trained or sent. Unless it sits out, it takes a current model from the cloud instead of the above,
and merges only the neighbours that are cut off from the cloud.

An `Exchange` is called only to send a model and to merge, so it need not know the roles. It starts
anew after a twin has caught up. Only one that `handles_roles`, such as a tree, is always called.

A twin begins each round as a contributor. A `Cause` then moves it down this list, and never up. The
table `ROLES` below has all causes, and only `AbsenceRule` applies them, by these five rules:

1. **A twin that is behind takes the current model before it contributes.** A twin is *behind* if
   the others have merged rounds that its model lacks. Averaging that model would undo their
   training. Among peers, the twin therefore only receives until it has their model. The cloud
   answers its upload, but does not average it. The statistics of `gossip_lda` are never behind.
2. **Nobody waits again for a twin that is known to be absent.** A twin is known to be absent if a
   message to it is reported lost. Peers learn this from their updates. The cloud *calls* a twin
   that it has missed, with an empty message in each round. Over a one-way link there is no such
   report, so silence has to serve instead. So does a silence that outlasts the slowest round,
   such as that of a twin that has finished. Any message from the twin ends its absence.
3. **A slow twin is not absent.** Messages reach it, so it is awaited in every round. If it misses
   the deadline, the change that it made is added to the current model. The cloud does that if it
   can read the upload and has others to average it with. Otherwise the twin takes the current model
   and adds the change itself. It sends the result in the next round without training again, and is
   therefore in time.
4. **A twin keeps its own model while it is absent**, and so for good if it has left.
5. **The cloud can be behind too**, if the twins also gossip in synchronous rounds. It then averages
   the uploads of the median round, and late ones. A twin in a later round gets no model, and goes
   on with its neighbours. Once nobody is missing, it waits for the aggregation of its round if that
   is the next. A twin in an earlier round skips no further than the model that it gets. A robust
   cloud takes the uploads of all rounds that are new to it. Unless the gossip is robust too, it is
   never behind, because the twins' newer models may hold an attacker's.

For example, A, B and C have finished ten rounds when D joins. D uploads a model with one round of
training. The cloud averages only A, B and C, and sends the result to all four.

A twin whose only partner is the cloud waits for it twice, so a short outage uses up few rounds.
Then it trains alone at the usual pace, and tries to upload in every round.

A twin that reaches none of its partners has nobody to wait for, and could race through its rounds.
It is *alone* from the second such round until it merges a model. Meanwhile it trains at half the
usual pace. If it gets ahead all the same, a fixed partner with other neighbours does not skip to
its round, because the whole network would follow and take a model that was trained alone.

With secure aggregation, the current model is the last completed sum. A twin's own training since
then can reach the others only as its share of the next sum.

A robust aggregator decides which of the peers' models is the current one. It needs as many current
neighbours for that as for any other merge, or one attacker could capture a returning twin.

Without a cloud, both sides of a partition go on training, and neither has the one current model.
They are averaged when it heals, except for the twins that must skip rounds at the border.

A twin that is offline, as in an outage in seconds, runs no rounds and so has no role.

A twin that a scenario makes absent by round stays connected. It takes the last mean before its
return, and so contributes again in exactly the scripted round.

A twin that the cloud does not sample *sleeps*: it runs no rounds, and so has no role. The cloud
calls it for the last mean before its turn, and for the last mean of the run. It `LISTENS` then. A
sleeping twin cannot notice a lost call or a failed cloud, so with faults it listens in every round.

`Attendance` holds a twin's knowledge, and `CloudAttendance` the cloud's.
"""

import math
from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass, field, replace
from enum import IntEnum, StrEnum, auto
from typing import TYPE_CHECKING

import numpy as np

from p2pftl.core import events
from p2pftl.core.params import ParameterLayout, Ranges, Vector, gather_ranges, scatter_ranges
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.interfaces import DeviceStatus
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import MessageHeader

if TYPE_CHECKING:
    from p2pftl.twin.twin import Twin


class Role(IntEnum):
    """A twin's part in a round. Of two roles that apply, the later one counts."""

    CONTRIBUTES = auto()
    RESENDS = auto()
    LISTENS = auto()
    CATCHES_UP = auto()
    SITS_OUT = auto()

    @property
    def sends_model(self) -> bool:
        """Whether the twin's messages carry its parameters."""
        return self <= Role.RESENDS

    @property
    def merges(self) -> bool:
        """Whether the twin merges the received models with its own."""
        return self <= Role.LISTENS


class Cause(StrEnum):
    """The reason for a twin's role."""

    PRESENT = auto()
    SLOW = auto()
    NO_UPDATE = auto()
    BEHIND = auto()
    DIVERGED = auto()
    RETURNING = auto()
    ABSENT = auto()
    QUARANTINED = auto()


ROLES = {
    Cause.PRESENT: Role.CONTRIBUTES,
    Cause.SLOW: Role.RESENDS,  # its last training missed the deadline, and is in no mean yet
    Cause.NO_UPDATE: Role.LISTENS,  # it is held out or not sampled, or has nothing for a secure sum
    Cause.BEHIND: Role.CATCHES_UP,  # it has missed rounds, which it may learn only after sending
    Cause.DIVERGED: Role.CATCHES_UP,  # its training was discarded, so its model lacks this round
    Cause.RETURNING: Role.CATCHES_UP,  # this is the last mean before its scripted absence ends
    Cause.ABSENT: Role.SITS_OUT,  # the scenario scripts its absence by round
    Cause.QUARANTINED: Role.SITS_OUT,  # its scanner is not trusted
}
SCRIPTED_ABSENCES = (Cause.ABSENT, Cause.RETURNING)

SILENT_DEADLINES = 2
"""Deadlines after which a silent sender is absent. During one, it may be waiting for another."""

LONE_ROUNDS = 2
"""Rounds without a partner after which a twin is alone. One is usual on lossy links."""

LONE_SLOWDOWN = 2
"""Factor by which a twin that is alone prolongs its rounds. Faults slow the others down too."""

ASYNCHRONOUS_TRIES = 2
"""Rounds in which a twin that never waits asks for its peers' models. The first may be too soon."""

NANOSECOND = 1e-9
NO_REPLY = -1


class AbsenceRule:
    """Give one twin its role in each round, and keep its `Attendance` up to date.

    Attributes:
        reported: the cause in the twin's last `RoleChanged` event
    """

    def __init__(self, twin: Twin) -> None:
        self._twin = twin
        self.attendance = Attendance()
        self.reported = Cause.PRESENT

    @property
    def shares_through_exchange(self) -> bool:
        """Whether the exchange sends this round's messages, and not the twin its mere header."""
        current = self._twin.get_round()
        return current.degree > 0 and (
            current.role.sends_model or self._twin.exchange.handles_roles
        )

    def apply(self, cause: Cause) -> None:
        """Give the twin the role of `cause` for this round, unless it has a later one."""
        current = self._twin.get_round()
        if ROLES[cause] > current.role:
            current.cause = cause

    def report_role(self, t: float) -> None:
        """Emit `RoleChanged` if the role or its cause is new."""
        twin = self._twin
        current = twin.get_round()
        if current.cause != self.reported:
            self.reported = current.cause
            role = current.role.name.lower()
            twin.emit(
                events.RoleChanged(
                    t=t, twin=twin.name, round=current.number, role=role, cause=str(current.cause)
                )
            )

    def skip_unneeded_rounds(self) -> int:
        """Return the twin's next round that the cloud needs. Without a call, it falls asleep."""
        twin = self._twin
        attendance = self.attendance
        is_awake = twin.settings.is_awake(twin.name, twin.completed)
        attendance.is_asleep = not is_awake and attendance.called_round < twin.completed
        return twin.completed if is_awake else max(twin.completed, attendance.called_round)

    def follow_call(self, call: ReceivedUpdate) -> int | None:
        """Record that the cloud awaits an upload. If this wakes the twin, return its next round."""
        twin = self._twin
        settings = twin.settings
        attendance = self.attendance
        current = twin.current_round
        if current and current.is_upload_lost and current.number < call.header.round:
            current.cloud_reply = current.cloud_reply or call  # the cloud has moved on
        round = min(call.header.round, settings.rounds - settings.fine_tune - 1)
        attendance.called_round = round - round % settings.rounds_per_upload
        if not attendance.is_asleep:
            return None
        attendance.is_asleep = False
        return max(twin.completed, attendance.called_round)

    def start_round(self, *, has_update: bool) -> None:
        """Choose the role before training, and record any rounds that the twin has skipped."""
        twin = self._twin
        settings = twin.settings
        current = twin.get_round()
        skipped = current.number - twin.completed
        if skipped or not has_update or not settings.has_exchange(current.number):
            self.attendance.late_training = None
        if settings.is_absent(twin.name, current.number):
            self.apply(Cause.RETURNING if self._prepares_return(current.number) else Cause.ABSENT)
        elif not has_update:
            self.apply(Cause.NO_UPDATE)
        elif late := self.attendance.late_training:
            self.apply(Cause.SLOW)
            current.head_start = late.seconds
        # Other roles are reported after the training, when all causes so far are known.
        if current.cause in SCRIPTED_ABSENCES or self.reported in SCRIPTED_ABSENCES:
            self.report_role(current.started_at)
        self._fall_behind(skipped)

    def finish_training(self, t: float, start: Vector, *, is_overtaken: bool) -> None:
        """Add the last round's late training to the model, or note that this one may be late.

        Args:
            start: the n shared parameters before this round's training, [n]
            is_overtaken: whether a partner has gone on to a later round without the twin
        """
        twin = self._twin
        current = twin.get_round()
        attendance = self.attendance
        seconds = t - current.started_at
        is_slow = current.has_trained and can_be_late(twin.settings, seconds)
        if late := attendance.late_training:
            attendance.late_training = None
            current.has_trained = True
            if twin.settings.aggregator.merges:  # otherwise the model still holds the training
                values = late.rebase(twin.vector, twin.task.layout)
                twin.model.set_vector(scatter_ranges(twin.vector, late.ranges, values))
            twin.emit(events.TrainingCarriedOver(t=t, twin=twin.name, round=current.number))
        elif is_slow and not attendance.was_offline:
            trained = twin.shared_model.vector
            attendance.late_training = LateTraining(
                twin.model.shared_ranges, start, trained, seconds
            )
        is_outdated = is_overtaken and attendance.was_offline
        if is_outdated and twin.settings.aggregator.requires_every_update:
            self._fall_behind(1)  # its peers would merge the outdated update
        if attendance.is_behind and current.has_trained:
            self.apply(Cause.BEHIND)

    def take_device_status(self, t: float, status: DeviceStatus, reason: str) -> None:
        """Take the status for this round's messages, and sit out for any `reason` to distrust."""
        twin = self._twin
        current = twin.get_round()
        current.device_status = status
        if reason:
            self.apply(Cause.QUARANTINED)
            current.device_status = replace(current.device_status, quality=0.0)
            twin.emit(
                events.UpdateWithheld(t=t, twin=twin.name, round=current.number, reason=reason)
            )

    def finish_upload(self, t: float) -> None:
        """If the upload was lost, wait only as long as needed not to get ahead of the others."""
        twin = self._twin
        current = twin.get_round()
        if CLOUD in current.arrival_times or current.cloud_reply:
            return
        if current.expected_senders or not twin.settings.pace.lockstep:
            current.cloud_deadline = -math.inf
            twin.emit(events.CloudMissed(t=t, twin=twin.name, round=current.number))
        elif not self.attendance.awaits_cloud:
            usual_end = current.started_at + twin.settings.cloud_round_time
            current.cloud_deadline = min(current.cloud_deadline, usual_end)

    def forget_late_training(self) -> None:
        """Make sure that the last training is not sent again."""
        self.attendance.late_training = None

    def expect_partners(self, senders: Sequence[str]) -> None:
        """Decide which of the round's senders to wait for, once the twin has all its receipts."""
        current = self._twin.get_round()
        silences = self.attendance.silences
        peers = self._twin.peers
        reachable = sorted({*senders} - peers.unreachable)
        if not current.directed:
            # A partner whose message is in time here closes its round at most one deadline later.
            latest = current.closes + (current.closes - current.sent_at)
            arrivals = current.arrival_times
            reachable = [name for name in senders if arrivals.get(name, math.inf) <= latest]
        patience = self._count_tolerated_silences()
        current.expected_senders = frozenset(
            name for name in reachable if silences.get(name, 0) < patience
        )
        if (senders or peers.is_cut_off) and not current.expected_senders:
            self._go_on_alone()

    def join_late(self, round: int) -> None:
        """Continue in `round`, which the partners have reached or closed without the twin."""
        twin = self._twin
        current = twin.get_round()
        is_outdated = round > current.number or self.attendance.late_training is not None
        # An exchange that handles the roles gives every twin a common result anyway.
        if is_outdated and not twin.exchange.handles_roles:
            self.apply(Cause.BEHIND)
        current.number = round
        current.is_late = True

    def record_cloud_model(self, number: int) -> None:
        """Record that the twin has taken the model in the cloud's message `number`."""
        attendance = self.attendance
        if attendance.cloud_misses:
            self.apply(Cause.BEHIND)
        attendance.cloud_reply = number
        attendance.cloud_misses = 0

    def finish_round(self, received: int, *, is_left_out: bool) -> None:
        """Record whether the twin has the current model; see `Twin.finish_round`."""
        twin = self._twin
        current = twin.get_round()
        attendance = self.attendance
        has_model = received > 0 or current.takes_cloud_model
        attendance.cloud_misses += current.upload_number >= 0 and not current.takes_cloud_model
        if has_model:
            attendance.lone_rounds = 0
        if not is_left_out:
            attendance.late_training = None
        if (current.is_late or is_left_out) and has_model:
            attendance.was_offline = False
        has_asked = current.role is Role.CATCHES_UP
        # A robust merge prefers the models that are as outdated as the twin's own.
        is_renewed = has_model and not twin.settings.aggregator.is_robust
        if has_asked or is_renewed or current.takes_cloud_model:
            attendance.is_outdated = not has_model
        if twin.settings.is_absent(twin.name, current.number) and not has_model:
            self._fall_behind(int(self._has_mean(current.number)))
        elif current.role is Role.SITS_OUT:  # it has gone on training, so one try is enough
            self._fall_behind(int(not attendance.is_behind))
        elif current.is_late and not has_model:
            self._fall_behind(current.number - twin.completed)
        elif has_asked and (has_model or not self._is_passed_over(current.number)):
            is_current = has_model and not current.may_be_outdated
            attendance.tries = 0 if is_current else max(0, attendance.tries - 1)

    def record_downtime(self) -> None:
        """Fall behind after an outage, unless peers can refuse an outdated update by its round."""
        twin = self._twin
        self.attendance.was_offline = True
        self.attendance.is_asleep = False
        self.attendance.late_training = None
        if twin.settings.aggregator.requires_every_update or not twin.settings.pace.lockstep:
            self._fall_behind(ASYNCHRONOUS_TRIES)

    def _count_tolerated_silences(self) -> float:
        """Return after how many deadlines without a message a reachable sender is absent."""
        settings = self._twin.settings
        if self._twin.get_round().directed:
            return SILENT_DEADLINES
        if not (settings.peer_round_time and settings.pace.catch_up):
            return math.inf
        busy = settings.peer_round_time + (settings.cloud.wait if settings.cloud else 0.0)
        return SILENT_DEADLINES + busy / settings.pace.closing_time(0.0, all_received=False)

    def _go_on_alone(self) -> None:
        """Count a round without a partner, and prolong it if the twin is alone."""
        twin = self._twin
        settings = twin.settings
        current = twin.get_round()
        # A cloud sets the pace by itself, and a live node pauses the twin.
        if settings.cloud or not (settings.pace.lockstep and settings.peer_round_time):
            return
        # Nobody takes a lone twin's model for a secure sum, and its silence would abort the sum.
        if settings.secure_aggregation:
            return
        self.attendance.lone_rounds += 1
        if self.attendance.is_alone:
            usual_end = current.started_at + LONE_SLOWDOWN * settings.peer_round_time
            current.lone_until = min(current.closes, usual_end)

    def _fall_behind(self, rounds: int) -> None:
        """Record missed rounds. The current model comes one hop nearer with each try."""
        twin = self._twin
        if self._takes_peer_models:
            limit = len(twin.settings.everyone) - 1
            if not twin.settings.pace.lockstep:
                limit = max(limit, ASYNCHRONOUS_TRIES)
            self.attendance.tries = min(self.attendance.tries + rounds, limit)

    @property
    def _takes_peer_models(self) -> bool:
        """Whether the twin catches up with its peers. The cloud knows by itself who is behind."""
        settings = self._twin.settings
        if settings.partners.chooses_none:
            return False
        if settings.exchange:
            return bool(self._twin.model.shared_ranges)
        return settings.pace.catch_up or not settings.pace.lockstep

    def _prepares_return(self, round: int) -> bool:
        """Return whether `round` has the last mean before the twin's scripted absence ends."""
        settings = self._twin.settings
        for later in range(round + 1, settings.rounds):
            if not settings.is_absent(self._twin.name, later):
                return bool(settings.cloud) or self._takes_peer_models
            if self._has_mean(later):
                return False
        return False

    def _has_mean(self, round: int) -> bool:
        """Return whether the scenario lets any twin contribute to a common model in `round`."""
        settings = self._twin.settings
        if settings.cloud and (round + 1) % settings.cloud.every and not self._takes_peer_models:
            return False
        return settings.has_exchange(round) and any(
            settings.takes_part(name, round) for name in settings.everyone
        )

    def _is_passed_over(self, round: int) -> bool:
        """Return whether the twin has neighbours, but none was drawn to send to it in `round`."""
        twin = self._twin
        if twin.settings.partners.is_fixed or not twin.settings.pace.lockstep:
            return False
        _, senders, _ = twin.peers.find_partners(round)
        return not senders and bool(twin.topology.in_neighbours(twin.name, round))


@dataclass
class RoundState:
    """State of a twin's current round. Times are seconds on its own clock.

    Attributes:
        degree: number of peers that the twin sends to
        model_before: ranges and values of the twin's `ModelDelta` before training. They are kept
            only in a run with a `duration`.
        sent_at: end of the local training, when the messages to the partners are sent
        sent: whether the round's updates and upload have their receipts; see `Twin.phase`
        expected_senders: peers whose messages the twin waits for
        arrival_times: when this twin's message reached each receiver, according to the receipts
        closes: deadline for messages of peers
        lone_until: the earliest end of the round for a twin that is alone, otherwise -inf
        cloud_deadline: deadline for the cloud's reply, or -inf if no reply is expected
        upload_number: message number of the upload, see `make_message_number`
        cloud_reply: the cloud's reply, None until it has arrived
        device_status: status of the device that this round's messages carry
        cause: the reason for the twin's `role`. Only `AbsenceRule` changes it.
        is_late: whether the partners moved on without this twin, in any role. It then uses their
            updates although they did not use its own.
        may_be_outdated: whether push-sum has caught up from a round that its senders had closed.
            They may be much further on, and would merge the twin's next update all the same.
        has_trained: whether local training has taken a step
        head_start: the seconds that the twin saves by sending its late training again. Its partners
            are still training meanwhile, so it waits longer for them.
    """

    number: int
    degree: int
    directed: bool
    model_before: tuple[Ranges, Vector] | None = None
    started_at: float = 0.0
    sent_at: float = 0.0
    sent: bool = False
    expected_senders: frozenset[str] = frozenset()
    arrival_times: dict[str, float] = field(default_factory=dict)
    closes: float = 0.0
    lone_until: float = -math.inf
    cloud_deadline: float = -math.inf
    upload_number: int = -1
    cloud_reply: ReceivedUpdate | None = None
    bytes_sent: int = 0
    training_samples: int = 0
    device_status: DeviceStatus = field(default_factory=DeviceStatus)
    cause: Cause = Cause.PRESENT
    is_late: bool = False
    may_be_outdated: bool = False
    has_trained: bool = False
    head_start: float = 0.0

    @property
    def role(self) -> Role:
        """The twin's part in this round."""
        return ROLES[self.cause]

    @property
    def takes_cloud_model(self) -> bool:
        """Whether the cloud has sent a model that the twin may adopt."""
        reply = self.cloud_reply
        if reply is None or reply.header.withheld or self.role is Role.SITS_OUT:
            return False
        # Since its upload, the twin may have joined its partners in a later round than the cloud's.
        return self.number <= max(reply.header.round, reply.header.reached_round)

    @property
    def is_upload_lost(self) -> bool:
        """Whether the twin's upload to the cloud was reported lost."""
        return self.sent and self.upload_number >= 0 and CLOUD not in self.arrival_times


def has_left(settings: ProtocolSettings, twin: str, round: int) -> bool:
    """Return whether a twin's scripted absence has begun by `round`, and never ends."""
    absences = settings.absent_rounds.get(twin, ())
    return any(start <= round and stop == math.inf for start, stop in absences)


def can_outrun_cloud(settings: ProtocolSettings) -> bool:
    """Return whether gossip can take the twins to a later round than the cloud's model has."""
    return settings.pace.catch_up and not settings.partners.chooses_none


def can_be_late(settings: ProtocolSettings, seconds: float) -> bool:
    """Return whether a twin that trains for `seconds` can miss the deadline in every round."""
    if not settings.pace.lockstep or settings.aggregator.requires_every_update:
        return False
    # A difference of two times has rounding errors, and may be meant to equal the deadline.
    seconds -= NANOSECOND
    if settings.cloud and settings.partners.chooses_none:
        return seconds > settings.cloud.deadline
    return seconds > settings.pace.closing_time(0.0, all_received=False)


@dataclass(frozen=True)
class LateTraining:
    """A local training that took longer than the deadline.

    Attributes:
        start: the n parameters in `ranges` before the training, [n]
        trained: the same parameters after it, [n]
        seconds: the duration of the training, if known
    """

    ranges: Ranges
    start: Vector
    trained: Vector
    seconds: float = 0.0

    def rebase(self, model: Vector, layout: ParameterLayout) -> Vector:
        """Add the training's change to a newer model [size], and return the n parameters.

        Running statistics and sums keep their values, because they are measured and not learnt.
        """
        sizes = [stop - start for start, stop in layout.spans]
        is_measured = np.repeat([kind in ("statistic", "sum") for kind in layout.kinds], sizes)
        progress = gather_ranges(model, self.ranges) - self.start
        progress[gather_ranges(is_measured, self.ranges)] = 0
        return self.trained + progress


@dataclass
class Attendance:
    """A twin's knowledge of its own absences and of its peers'.

    Attributes:
        tries: the number of rounds for which the twin still asks its peers for the current model.
            It is limited because all of them may be behind as well.
        is_outdated: whether the twin has asked in vain, and has got no current model since. Unlike
            `is_behind`, this outlasts its tries.
        was_offline: whether the twin has been offline since it last skipped to its peers' round
        silences: the number of deadlines that each sender has missed since its last message
        lone_rounds: the number of rounds without a partner to wait for, since the twin's last merge
        cloud_reply: the message number of the last model that the twin took from the cloud
        cloud_misses: how often the twin has uploaded in vain since then
        late_training: the twin's last training, for as long as it may have to be sent again
        called_round: the first round for which the cloud has last called the twin. The call can
            overtake the reply after which the twin would sleep.
        is_asleep: whether the twin waits for a call to start its next round
        first_unsent_round: the round after the last one for which the twin has sent a message
    """

    tries: int = 0
    is_outdated: bool = False
    was_offline: bool = False
    silences: dict[str, int] = field(default_factory=dict)
    lone_rounds: int = 0
    cloud_reply: int = NO_REPLY
    cloud_misses: int = 0
    late_training: LateTraining | None = None
    called_round: int = -1
    is_asleep: bool = False
    first_unsent_round: int = 0

    @property
    def is_behind(self) -> bool:
        """Whether the twin must take its peers' model before it contributes."""
        return self.tries > 0

    @property
    def is_alone(self) -> bool:
        """Whether the twin has been cut off from all its partners, and has merged nothing since."""
        return self.lone_rounds >= LONE_ROUNDS

    @property
    def current_cloud_reply(self) -> int:
        """`cloud_reply` if the twin is in touch with the cloud, otherwise `NO_REPLY`."""
        return NO_REPLY if self.cloud_misses else self.cloud_reply

    @property
    def awaits_cloud(self) -> bool:
        """Whether the twin waits for the cloud to return if its upload is lost."""
        return self.cloud_misses < SILENT_DEADLINES

    def record_silence(self, senders: Iterable[str]) -> None:
        """Record that a deadline has passed without a message from each sender."""
        for name in sorted(senders):
            self.silences[name] = self.silences.get(name, 0) + 1

    def record_message(self, sender: str) -> None:
        """Record a sign of life, even one that is too late to be merged."""
        self.silences.pop(sender, None)

    def awaits(self, sender: str) -> bool:
        """Return whether to wait for a sender of which only silence proves the absence."""
        return self.silences.get(sender, 0) < SILENT_DEADLINES


@dataclass
class CloudAttendance:
    """The cloud's knowledge of which twins are absent, slow or behind.

    Attributes:
        merged_after: the number of the cloud's last message before its latest aggregation
        absent: the twins that the cloud's last call did not reach
        answered: the message number of the last model that was sent to each twin
        starts: the model from which each twin that missed a deadline is training, [size]
    """

    merged_after: int = NO_REPLY - 1
    absent: set[str] = field(default_factory=set)
    answered: dict[str, int] = field(default_factory=dict)
    starts: dict[str, Vector] = field(default_factory=dict)

    def is_current(self, upload: MessageHeader) -> bool:
        """Return whether an upload was trained from the cloud's latest model."""
        return upload.reply_to > self.merged_after

    def get_late_start(self, upload: MessageHeader) -> Vector | None:
        """Return the model from which a merely slow twin trained, or None for any other twin."""
        is_known = upload.reply_to == self.answered.get(upload.sender, NO_REPLY)
        return self.starts.get(upload.sender) if is_known else None

    def list_slow_twins(self, missing: Set[str]) -> list[str]:
        """Return those of the missing twins that are reachable and were sent the latest model."""
        reachable = sorted(missing - self.absent)
        return [name for name in reachable if self.answered.get(name, NO_REPLY) > self.merged_after]

    def record_answer(self, twin: str, number: int) -> None:
        """Record that the message `number` carries the latest model to a twin."""
        self.answered[twin] = number
        self.starts.pop(twin, None)

    def record_call(self, twin: str, *, is_reached: bool) -> None:
        """Record whether a call reaches a twin, however long it queues behind the replies."""
        if is_reached:
            self.absent.discard(twin)
        else:
            self.absent.add(twin)
            self.starts.pop(twin, None)
