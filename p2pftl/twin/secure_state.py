"""State of secure aggregation in a twin: the offered values and the pending sum."""

from __future__ import annotations

import os
import struct
from collections.abc import Collection
from dataclasses import dataclass, field, replace

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector
from p2pftl.twin.interfaces import WeightedUpdate
from p2pftl.twin.messaging import RoundState, weight_updates
from p2pftl.twin.secure_aggregation.pairwise import NONCE_BYTES, SecureAggregation, View, Words
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import MessageHeader

PRESENT_FORMAT = struct.Struct(f">{NONCE_BYTES}sd")  # nonce, virtual time of the announcement


@dataclass
class Offer:
    """The values of one round, which each receiver may have in one sum.

    Attributes:
        header: header of the message that announced them
        vector: the values; empty once all receivers have them
        receivers: twins that may ask for them
        nonce: random bytes that all pads on these values depend on, so that other values never get
            the same pads: not after a revival, not in a resumed run, not in another run
        views: digest of the view that was answered, by receiver
        delivered: receivers to which the answer is not known to be lost
    """

    header: MessageHeader
    vector: Vector
    receivers: tuple[str, ...]
    nonce: bytes = field(default_factory=lambda: os.urandom(NONCE_BYTES))
    views: dict[str, bytes] = field(default_factory=dict)
    delivered: set[str] = field(default_factory=set)

    def is_open_to(self, receiver: str) -> bool:
        """Return whether `receiver` may still choose a view."""
        return receiver in self.receivers and receiver not in self.views

    def check_view(
        self, view: View, neighbours: Collection[str], secure_aggregation: SecureAggregation
    ) -> None:
        """Check that answering `view` gives nothing away.

        Args:
            view: what a receiver asks for
            neighbours: twins that can send to the receiver in this round

        Raises:
            MessageError: E430 if the sum would not hide these values, E431 if another view of the
                receiver was answered, so that the difference of two sums might show them
        """
        if view.receiver not in self.receivers or view.ranges != self.header.ranges:
            raise MessageError(codes.INVALID_SECURE_VIEW, "a view of values that were not offered")
        if not {member.name for member in view.members} <= set(neighbours):
            raise MessageError(
                codes.INVALID_SECURE_VIEW,
                "a view with twins that are not the receiver's neighbours",
            )
        if problem := secure_aggregation.find_problem([member.weight for member in view.members]):
            raise MessageError(codes.INVALID_SECURE_VIEW, f"a view with {problem}")
        if self.views.get(view.receiver, view.digest) != view.digest:
            raise MessageError(codes.SECOND_SECURE_VIEW, "a second view of the same values")


@dataclass
class PendingSum:
    """A sum that a twin collects: first by roll calls, then by sending out its view.

    Attributes:
        announced: the neighbours' announcements that a plain twin would merge or count
        calls_to_all: roll calls to all partners so far; they begin when those are too few, and
            take any recent values
        present: answer of each neighbour that is there and has values
        view: the agreed sum, None during the roll calls
        total: sum of the padded values that have arrived
        silent: neighbours that have not answered the current request; none between two roll calls
        first_request: message number of the current request; answers to earlier ones are stale
        tries: how often the current request was sent
        until: virtual time at which it is sent again, or ends
    """

    announced: list[ReceivedUpdate]
    calls_to_all: int = 0
    present: dict[str, ReceivedUpdate] = field(default_factory=dict)
    view: View | None = None
    total: Words | None = None
    silent: set[str] = field(default_factory=set)
    first_request: int = 0
    tries: int = 0
    until: float = 0.0

    def weight_members(
        self, current: RoundState, settings: ProtocolSettings, t: float
    ) -> list[WeightedUpdate]:
        """Return the weighted updates, without values, of the neighbours that are present."""
        if not self.calls_to_all:
            remaining = [
                update
                for update in self.announced
                if update.header.withheld or update.header.sender in self.present
            ]
            return weight_announced(remaining, current, settings, t)
        # They count as a late twin counts what it finds: one way, and whatever their round.
        found = []
        for answer in self.present.values():
            header = replace(answer.header, round=current.number, sent_at=read_present(answer)[1])
            found.append(replace(answer, header=header))
        return weight_announced(found, replace(current, late=True), settings, t)


def weight_announced(
    announced: list[ReceivedUpdate], current: RoundState, settings: ProtocolSettings, t: float
) -> list[WeightedUpdate]:
    """Return updates without values, weighted as a plain twin would weight the full ones."""
    return weight_updates(announced, current, settings, t, lambda update: update.payload.values)[0]


def read_present(answer: ReceivedUpdate) -> tuple[bytes, float]:
    """Return the nonce in an answer to a roll call, and when its values were announced, s."""
    nonce, announced_at = PRESENT_FORMAT.unpack(answer.payload.raw.tobytes())
    return nonce, min(max(0.0, announced_at + answer.clock_offset), answer.header.sent_at)
