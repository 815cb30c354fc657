"""Secure aggregation through the cloud, which learns only the mean model.

Pairwise masks cancel only if all contributors use the same list of members, the *roster*. The cloud
therefore collects offers first, and then asks for the masked models:

    upload  ->  I have a model                  without values
    roster  <-  these twins are in the sum      repeated to members that have not replied
    masked  ->  my masked model
    answer  <-  the reply with the new model    or `aborted`

For example, A, B and C offer a model and receive the roster (A, B, C). If C then stays silent until
the deadline, the masks that A and B share with C do not cancel. The cloud aborts the sum, and the
twins keep their local models. No mask is ever revealed to rescue a sum.

The cloud cannot store single twins' lasting values (see `p2pftl.twin.lasting_values`). A twin
therefore masks their change since its last completed sum, and the cloud adds up the changes. Every
message from the cloud names that sum, so a lost message or an aborted sum leaves no error.

See `masking.py` for the arithmetic and the reference, and docs/concepts/secure-sum.md for the
guarantees.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from p2pftl.core import codes, events
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Ranges, Vector, count_elements, gather_ranges
from p2pftl.topology.graph import CLOUD
from p2pftl.twin import io
from p2pftl.twin.absence import Cause
from p2pftl.twin.checkpoint import CloudCheckpoint, PeerCheckpoint
from p2pftl.twin.cloud import Cloud
from p2pftl.twin.cloud_interfaces import Upload
from p2pftl.twin.lasting_values import read_values
from p2pftl.twin.model_merge import take_current_model
from p2pftl.twin.secure_aggregation import wire
from p2pftl.twin.secure_aggregation.contributor import (
    CONTRIBUTOR_TYPES,
    Contributor,
    ContributorState,
)
from p2pftl.twin.secure_aggregation.masking import Roster, Words, decode_total
from p2pftl.twin.secure_aggregation.model_mean import TAIL, ModelSummand, compute_mean
from p2pftl.twin.secure_aggregation.wire import SecureSumOutcome, SecureSumSerializer
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import CLOUD_SUM_KINDS
from p2pftl.twin.twin import Twin
from p2pftl.twin.twin_parts import Exchange

ROSTER, ABORTED, MASKED = CLOUD_SUM_KINDS
CALLS_PER_DEADLINE = 6


@dataclass(frozen=True)
class CloudSumState:
    """Checkpoint state of a `CloudSecureSum`."""

    contributor: ContributorState
    delivered: Roster | None


class CloudSecureSum(Exchange[CloudSumState]):
    """The twin's side of secure aggregation through the cloud.

    Attributes:
        delivered: the roster for which the masked model was sent, or None if it was reported lost
    """

    handles_roles: ClassVar[bool] = True
    replies_at_once: ClassVar[bool] = True
    state_types = (CloudSumState, *CONTRIBUTOR_TYPES)

    def __init__(self, twin: Twin) -> None:
        self.twin = twin
        self._summand = ModelSummand(twin)
        self.contributor = Contributor(twin, self._summand)
        self.delivered: Roster | None = None
        self._wire = SecureSumSerializer(twin.settings.everyone)

    def save_state(self) -> CloudSumState:
        return CloudSumState(self.contributor.state, self.delivered)

    def load_state(self, saved: CloudSumState) -> None:
        self.contributor.state = saved.contributor
        self.delivered = saved.delivered

    def start(self) -> None:
        self.contributor.restore()

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        raise AssertionError("a twin must not gossip when it uses secure aggregation via the cloud")

    def prepare_upload(self) -> bool:
        self.contributor.drop_expired_contribution()
        if not self.contributor.volunteer_for_round():
            self.twin.absence.apply(Cause.NO_UPDATE)
        return False

    def check(self, update: ReceivedUpdate) -> None:
        header = update.header
        current = self.twin.current_round
        if header.kind == "answer":
            return
        if header.sender != CLOUD or header.withheld:
            raise MessageError(
                codes.FORBIDDEN_MESSAGE_KIND, "the message is not part of the secure-sum protocol"
            )
        if header.kind == ABORTED:
            self._wire.read_outcome(update.payload.raw)
        else:
            self.contributor.check_secure_sum_members(
                self._wire.read_member_list(update.payload.raw)[0]
            )
        if current is None or current.upload_number != header.reply_to:
            raise MessageError(codes.LATE_MESSAGE, "the message's round is already over")

    def receive(self, now: float, update: ReceivedUpdate) -> bool:
        kind = update.header.kind
        payload = update.payload.raw
        self._summand.confirm_sum(update.header.counted_round)
        if kind == ROSTER:
            self._reply_to_roster(now, self._wire.read_member_list(payload)[0])
        elif kind == ABORTED:
            self._stop_waiting(now, self._wire.read_outcome(payload))
        return kind != "answer"

    def confirm(self, receipt: io.Receipt) -> None:
        if receipt.delivered_at is None:
            self.delivered = None

    def aggregate(self, now: float) -> None:
        twin = self.twin
        contribution = self.contributor.state.open
        current = twin.get_round()
        if current.takes_cloud_model and contribution:
            members = len(contribution.roster.members)
            twin.emit(
                events.SecureSumCompleted(
                    t=now, twin=twin.name, round=current.number, members=members
                )
            )
        take_current_model(twin, now)

    def _stop_waiting(self, now: float, outcome: SecureSumOutcome) -> None:
        twin = self.twin
        current = self.twin.get_round()
        if current.cloud_deadline == -math.inf:
            return
        current.cloud_deadline = -math.inf
        twin.emit(outcome.describe_abort(now, twin.name, current.number))
        twin.emit(io.SetTimer(now, io.Deadline(current.number)))

    def _reply_to_roster(self, now: float, roster: Roster) -> None:
        if roster == self.delivered or self.twin.name not in roster.names:
            return
        if (words := self.contributor.answer(now, roster)) is not None:
            self.delivered = roster
            self.twin.send_message(now, CLOUD, MASKED, self._wire.pack_member_list(roster, words))


@dataclass
class PendingSum:
    """A sum for which the cloud collects masked models.

    Attributes:
        silent: members whose masked model is missing
        calls: how often the roster was sent
    """

    roster: Roster
    ranges: Ranges
    total: Words
    silent: set[str]
    calls: int = 0
    call_at: float = 0.0


@dataclass(frozen=True, kw_only=True)
class SecureCloudCheckpoint(CloudCheckpoint):
    """Complete state of a `SecureCloud`."""

    pending: PendingSum | None


class SecureCloud(Cloud):
    """A cloud that aggregates masked models, and so sees only their mean.

    The server strategy receives that mean in place of each member's upload.
    """

    state_types: ClassVar[tuple[type, ...]] = (SecureCloudCheckpoint, PendingSum, Roster)
    pending: PendingSum | None = None

    def save_checkpoint(self) -> SecureCloudCheckpoint:
        return SecureCloudCheckpoint(**vars(super().save_checkpoint()), pending=self.pending)

    def load_checkpoint(self, saved: PeerCheckpoint) -> None:
        assert isinstance(saved, SecureCloudCheckpoint)
        super().load_checkpoint(saved)
        self.pending = saved.pending

    def check_message(self, update: ReceivedUpdate) -> None:
        pending = self.pending
        payload = update.payload.raw
        if update.header.kind != MASKED:
            if len(payload):
                raise MessageError(
                    codes.INVALID_PAYLOAD,
                    "with secure aggregation, an unmasked upload must have an empty payload",
                )
            return
        roster, body = self._wire.read_member_list(payload)
        if not (pending and roster == pending.roster and update.header.sender in pending.silent):
            raise MessageError(
                codes.LATE_MESSAGE,
                "a masked model arrived, but no secure aggregation in progress is waiting for it",
            )
        wire.read_array(body, "<u8", len(pending.total))

    def receive_upload(self, t: float, update: ReceivedUpdate) -> None:
        pending = self.pending
        if update.header.kind != MASKED:
            super().receive_upload(t, update)
            return
        assert pending is not None
        words = self._wire.read_member_list(update.payload.raw)[1].view("<u8")
        pending.total = pending.total + words
        pending.silent.remove(update.header.sender)
        if not pending.silent:
            self._finish(t, pending)

    def close_round(self, t: float, round: int) -> None:
        pending = self.pending
        if pending is None:
            super().close_round(t, round)
        elif round == self.completed and t >= pending.call_at:
            self._call_members(t, pending)

    def set_deadline(self, closes: float) -> None:
        super().set_deadline(self.pending.call_at if self.pending else closes)

    def rebase_upload(self, update: ReceivedUpdate) -> None:
        """Leave a late model to its twin, because the cloud cannot read it."""

    def average_lasting_values(self, uploads: Mapping[str, Upload]) -> Vector:
        """Add the members' mean change to the mean over all twins."""
        assert self.settings.sampling is not None
        change = read_values(uploads[min(uploads)], self.lasting_ranges, self.layout.size)
        mean = np.nan_to_num(gather_ranges(self.model, self.lasting_ranges))
        share = len(uploads) / len(self.settings.sampling.candidates)
        return np.asarray(mean + share * change, np.float32)

    def merge_uploads(self, t: float, uploads: Mapping[str, Upload], refused: int = 0) -> None:
        """Start a secure sum among the largest group of twins that share the same layers."""
        assert self.settings.secure_aggregation is not None
        offered = [uploads[name].ranges for name in sorted(uploads)]
        ranges = max(offered, key=offered.count)
        names = [
            n
            for n in sorted(uploads)
            if uploads[n].ranges == ranges and self.keys.has_public_keys(n)
        ]
        if self.keys.ring.count_sites(names) < self.settings.secure_aggregation.k:
            self._abort(t, SecureSumOutcome(wire.FEW_SITES))
            return
        roster = Roster(tuple((name, self.uploads[name].header.round) for name in names))
        total = np.zeros(count_elements(ranges) + TAIL + 1, np.uint64)
        self.pending = PendingSum(roster, ranges, total, set(names))
        self._call_members(t, self.pending)

    @property
    def _wire(self) -> SecureSumSerializer:
        return SecureSumSerializer(self.settings.everyone)

    def _call_members(self, t: float, pending: PendingSum) -> None:
        """Request the missing masked models, or abort the sum after the last retry."""
        if pending.calls == CALLS_PER_DEADLINE:
            self._abort(t, SecureSumOutcome(wire.SILENT, tuple(sorted(pending.silent))))
            return
        payload = self._wire.pack_member_list(pending.roster)
        for name in sorted(pending.silent):
            self.send_reply(t, name, ROSTER, pending.ranges, payload)
        pending.calls += 1
        pending.call_at = t + self.cloud_settings.deadline / CALLS_PER_DEADLINE
        self.set_deadline(pending.call_at)

    def _finish(self, t: float, pending: PendingSum) -> None:
        total = decode_total(pending.total)
        if total is None:
            self._abort(t, SecureSumOutcome(wire.UNCANCELLED))
            return
        mean = compute_mean(total, self.layout, pending.ranges)[:-TAIL]
        uploads = {
            name: Upload(mean, pending.ranges, self.uploads[name].header.samples)
            for name in pending.roster.names
        }
        for name in uploads:  # a member may have begun another round since, with other elements
            update = self.uploads[name]
            header = replace(update.header, ranges=pending.ranges)
            self.uploads[name] = replace(update, header=header)
        self.pending = None
        self.counted_rounds.update(pending.roster.members)
        super().merge_uploads(t, uploads)

    def _abort(self, t: float, outcome: SecureSumOutcome) -> None:
        payload = self._wire.pack_outcome(outcome)
        ranges = ((0, self.layout.size),)
        current = {n for n, one in self.uploads.items() if self.attendance.is_current(one.header)}
        for name in sorted(current):
            self.send_reply(t, name, ABORTED, ranges, payload)
        # The next sum may need the twins that are behind, so they get the last completed mean.
        self.send_models(t, {}, declined=current)
        self.pending = None
        self.finish_round(t)
        self.completed += 1
