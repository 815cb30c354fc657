"""Define a simulated participant's event queue, message envelopes and step results."""

import heapq
import math
from dataclasses import dataclass, field
from enum import IntEnum

import numpy as np
import numpy.typing as npt

from p2pftl.core.events import Event
from p2pftl.twin.transport.messages import MessageHeader
from p2pftl.twin.transport.round_proofs import RoundProof


class QueueEventKind(IntEnum):
    """Kinds of queued events, in the order in which simultaneous events are processed.

    A message that arrives exactly at a deadline is in time, so MESSAGE comes before DEADLINE.
    """

    MESSAGE = 0
    TRAINED = 1
    DEADLINE = 2
    ROUND_START = 3
    TIME_UP = 4


@dataclass(frozen=True)
class MessageInTransit:
    """A simulated message in transit, with its virtual arrival times.

    Attributes:
        sender: the actual sender's name, regardless of what the message header claims
        arrival_times: virtual arrival times, one per copy, ascending
        message_number: order among messages of one sender that arrive at the same instant
        head: the header, or its bytes if the message is sealed
        payload: encoded values; None in the scheduler, which needs only the times
        signature: see `Message`
        sent_at: virtual time of sending
        size: see `PlainMessage`
        witnesses: those that no signature holds
    """

    sender: str
    receiver: str
    arrival_times: tuple[float, ...]
    message_number: int
    head: MessageHeader | bytes
    payload: npt.NDArray[np.uint8] | None
    signature: bytes = b""
    sent_at: float = 0.0
    size: int = 0
    witnesses: tuple[RoundProof, ...] = ()

    @property
    def envelope_id(self) -> tuple[str, int]:
        """Identifier of the message, unique in the run."""
        return self.sender, self.message_number

    def drop_content(self) -> MessageInTransit:
        """Return only what the scheduler needs."""
        return MessageInTransit(
            self.sender, self.receiver, self.arrival_times, self.message_number, b"", None
        )


@dataclass(frozen=True)
class StepResult:
    """What a participant did in one simulation step, and when it can next act.

    Times are virtual seconds.

    Attributes:
        next_event_at: time of its next event, inf if there is none
        earliest_send: earliest time at which it can send again if it receives no more messages
        reaction_time: shortest time from receiving a message to sending one, inf if a received
            message cannot make it send earlier
        round_done: whether a round was completed, so that its state should be saved
        done: whether it has finished and will never send again
    """

    name: str
    events: tuple[Event, ...]
    envelopes: tuple[MessageInTransit, ...]
    next_event_at: float
    earliest_send: float
    reaction_time: float
    round_done: bool
    done: bool


QueueContent = MessageInTransit | int | None
"""The envelope of a MESSAGE, the round of a DEADLINE, and None for the other kinds."""


@dataclass(frozen=True)
class EventQueueState:
    """Saved state of an `EventQueue`.

    Attributes:
        entries: time, kind, source, order and content of each event, in the order of the heap
        added: number of events that were ever added
    """

    entries: list[tuple[float, int, str, int, QueueContent]]
    added: int


@dataclass
class EventQueue:
    """A priority queue of events, sorted by time, kind, source and order.

    Events come out in the same sequence whatever the order in which they were added.
    """

    entries: list[_QueueEntry] = field(default_factory=list)
    added: int = 0

    def push(
        self,
        t: float,
        kind: QueueEventKind,
        content: QueueContent = None,
        *,
        source: str = "",
        order: int | None = None,
    ) -> None:
        """Add an event.

        Args:
            t: virtual time, s
            content: what `pop` returns with it, such as a message or a round number
            source: name of the sender, for messages
            order: order among events of one instant, kind and source; by default that of adding
        """
        self.added += 1
        key = (t, kind, source, self.added if order is None else order)
        heapq.heappush(self.entries, _QueueEntry(key, content))

    def push_message(self, envelope: MessageInTransit) -> None:
        """Add a message at each of its arrival times."""
        for arrival in envelope.arrival_times:
            self.push(
                arrival,
                QueueEventKind.MESSAGE,
                envelope,
                source=envelope.sender,
                order=envelope.message_number,
            )

    def next_time(self) -> float:
        """Return the virtual time of the first event, inf if there is none."""
        return self.entries[0].key[0] if self.entries else math.inf

    def pop(self) -> tuple[float, QueueEventKind, QueueContent]:
        """Remove the first event and return its time, kind and content."""
        entry = heapq.heappop(self.entries)
        return entry.key[0], entry.key[1], entry.content

    def next_time_of(self, kind: QueueEventKind) -> float:
        """Return the virtual time of the first event of `kind`, inf if there is none."""
        return min(
            (entry.key[0] for entry in self.entries if entry.key[1] is kind), default=math.inf
        )

    def save_state(self) -> EventQueueState:
        """Return the queue's state for a checkpoint."""
        entries = [
            (t, int(kind), source, order, entry.content)
            for entry in self.entries
            for t, kind, source, order in [entry.key]
        ]
        return EventQueueState(entries, self.added)

    def restore_state(self, saved: EventQueueState) -> None:
        """Replace the queue's events with those from a checkpoint."""
        self.added = saved.added
        self.entries = [
            _QueueEntry((t, QueueEventKind(kind), source, order), content)
            for t, kind, source, order, content in saved.entries
        ]


@dataclass(frozen=True)
class _QueueEntry:
    key: tuple[float, QueueEventKind, str, int]
    content: QueueContent

    def __lt__(self, other: _QueueEntry) -> bool:
        return self.key < other.key
