"""Validate, deduplicate and decode received messages."""

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field, replace
from weakref import WeakValueDictionary

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.core.params import count_elements
from p2pftl.twin.interfaces import Bytes, DecodedPayload
from p2pftl.twin.transport.messages import (
    MessageConstraints,
    MessageHeader,
    PlainMessage,
    check_header,
)
from p2pftl.twin.transport.value_checks import check_magnitudes, check_variances

DUPLICATE_WINDOW = 4096
"""Number of message numbers remembered for each sender.

A message older than all of them counts as a duplicate.
"""


EMPTY_DECODED_PAYLOAD = DecodedPayload(np.empty(0, np.float32))
_sound_payloads = WeakValueDictionary[Hashable, Bytes]()  # a payload never changes


@dataclass(frozen=True)
class ReceivedUpdate:
    """An update from a decoded message.

    Attributes:
        payload: received values for the elements of `header.ranges`
        arrived_at: seconds on the receiver's clock
    """

    header: MessageHeader
    payload: DecodedPayload
    arrived_at: float

    @property
    def sort_key(self) -> tuple[str, int, int, int]:
        """A key that orders updates deterministically, regardless of when they arrived."""
        return self.header.sender, self.header.incarnation, self.header.round, self.header.seq


@dataclass
class SeenMessages:
    """The sequence numbers already accepted from one sender, for detecting duplicates.

    The set consists of `numbers` and every number up to `floor`.
    """

    floor: int = -1
    numbers: set[int] = field(default_factory=set)

    def __contains__(self, number: int) -> bool:
        return number <= self.floor or number in self.numbers

    def add(self, number: int) -> None:
        self.numbers.add(number)
        if len(self.numbers) > DUPLICATE_WINDOW:
            oldest = sorted(self.numbers)[: DUPLICATE_WINDOW // 2]
            self.numbers.difference_update(oldest)
            self.floor = oldest[-1]


@dataclass(frozen=True)
class MailboxState:
    """Checkpoint state of a `Mailbox`."""

    incarnations: dict[str, int]
    seen: dict[str, SeenMessages]
    waiting: list[ReceivedUpdate]


@dataclass
class Mailbox:
    """Accepts messages for one participant and keeps the updates until they are merged.

    Attributes:
        incarnations: highest known incarnation of each sender
        waiting: updates that are not merged yet
    """

    expectation: MessageConstraints
    incarnations: dict[str, int] = field(default_factory=dict)
    seen: dict[str, SeenMessages] = field(default_factory=dict)
    waiting: list[ReceivedUpdate] = field(default_factory=list)

    def validate_and_decode(
        self, message: PlainMessage, sender: str, arrived_at: float
    ) -> ReceivedUpdate:
        """Validate and decode a message, mark it as seen, and return its update.

        Args:
            sender: the participant that has really sent it
            arrived_at: seconds on the receiver's clock

        Raises:
            MessageError: see `check_header`; also E407 duplicate, E408 old incarnation, E414
                payload does not fit the codec, E415 value not finite, E416 huge value, E424
                negative variance
        """
        check_header(message, sender, self.expectation)
        header = message.header
        known = self.incarnations.get(header.sender, 0)
        if header.incarnation < known:
            raise MessageError(
                codes.OLD_INCARNATION, "stale message: the sender has restarted since it was sent"
            )
        seen = SeenMessages()
        if header.incarnation == known:
            seen = self.seen.get(header.sender, seen)
        if header.seq in seen:
            raise MessageError(codes.DUPLICATE_MESSAGE, "duplicate message")
        if header.withheld:
            decoded = EMPTY_DECODED_PAYLOAD
        else:
            codec = self.expectation.codecs[header.kind]
            decoded = codec.decode(message.payload.data, count_elements(header.ranges))
        self._check_values(message, decoded)
        seen.add(header.seq)
        self.incarnations[header.sender] = header.incarnation
        self.seen[header.sender] = seen
        return ReceivedUpdate(header, decoded, arrived_at)

    def _check_values(self, message: PlainMessage, decoded: DecodedPayload) -> None:
        """Check the values of a payload, unless another receiver in this process has done so."""
        header = message.header
        reading = id(message.payload), header.kind, header.layout, header.ranges
        if reading not in _sound_payloads:
            check_magnitudes(decoded.values)
            if header.kind != "answer":  # a cloud may extrapolate, and its twins clip the result
                check_variances(decoded, self.expectation.layout, header.ranges)
            _sound_payloads[reading] = message.payload

    def reject_duplicate_update(self, update: ReceivedUpdate) -> None:
        """Reject a second update that a sender sends for one round without having restarted.

        Raises:
            MessageError: E418 if a first update is waiting. That update is then treated as
                withheld, because either of the two may be false.
        """
        key = update.sort_key[:3]
        for position, first in enumerate(self.waiting):
            if first.sort_key[:3] == key:
                header = replace(first.header, ranges=())
                self.waiting[position] = replace(
                    first, header=header, payload=EMPTY_DECODED_PAYLOAD
                )
                raise MessageError(
                    codes.SECOND_UPDATE, "the sender sent a second update for the same round"
                )

    def store_update(self, update: ReceivedUpdate, *, keep_older: bool) -> None:
        """Keep `update` until it is merged.

        Args:
            keep_older: whether to keep the sender's older updates too; else only its newest is kept
        """
        if not keep_older:
            sender = update.header.sender
            if any(
                waiting.header.sender == sender and waiting.sort_key > update.sort_key
                for waiting in self.waiting
            ):
                return
            self.waiting = [waiting for waiting in self.waiting if waiting.header.sender != sender]
        self.waiting.append(update)

    def pop_updates(self, wanted: Callable[[ReceivedUpdate], bool]) -> list[ReceivedUpdate]:
        """Remove and return the waiting updates that are `wanted`, sorted by `sort_key`."""
        taken = sorted(
            (update for update in self.waiting if wanted(update)),
            key=lambda update: update.sort_key,
        )
        self.waiting = [update for update in self.waiting if not wanted(update)]
        return taken

    def save_state(self) -> MailboxState:
        """Return the mailbox's state for a checkpoint."""
        return MailboxState(self.incarnations, self.seen, self.waiting)

    def restore_state(self, saved: MailboxState) -> None:
        """Restore the mailbox from a checkpoint."""
        self.incarnations = saved.incarnations
        self.seen = saved.seen
        self.waiting = saved.waiting


def keep_latest_updates(updates: Iterable[ReceivedUpdate]) -> list[ReceivedUpdate]:
    """Return the latest update of each sender (the last one by `sort_key`)."""
    latest = {
        update.header.sender: update
        for update in sorted(updates, key=lambda update: update.sort_key)
    }
    return [latest[sender] for sender in sorted(latest)]
