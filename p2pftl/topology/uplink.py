"""Share a sender's uplink among its messages.

Messages are served in the order of sending. A link carries one message at a time, at the link's
bandwidth or at the rate that earlier messages leave of the uplink, whichever is lower. A later
message never delays an earlier one, so each arrival time is known at the time of sending. Downlinks
are not shared.

Example: a twin sends 1 MB to each of three neighbours, over links of 1 MB/s. With an uplink of
1 MB/s, the messages have left after 1, 2 and 3 s. With 2 MB/s, they have left after 1, 1 and 2 s.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Annotated, NamedTuple

from annotated_types import Ge, Le

Rate = Annotated[float, Ge(1), Le(1e15)]


@dataclass(frozen=True)
class Uplinks:
    """The rate at which each participant can send over all its links together.

    Attributes:
        default: uplink of every twin and the cloud, bytes per second. With null, each has the
            bandwidth of its fastest link
        cloud: uplink of the cloud, bytes per second, or null for the default
        twins: uplinks that differ from the default, by twin name, bytes per second
    """

    default: Rate | None = None
    cloud: Rate | None = None
    twins: dict[str, Rate] = field(default_factory=dict, hash=False)


class Slot(NamedTuple):
    """A period [start, stop) in which a message is sent at `rate` bytes per second."""

    start: float
    stop: float
    rate: float


@dataclass
class FreeCapacity:
    """A step function of time: `values[k]` is free from `changes[k - 1]` until `changes[k]`."""

    values: list[float]
    changes: list[float] = field(default_factory=list)

    def look_up(self, t: float) -> tuple[float, float]:
        """Return the free capacity at time `t`, and the time of its next change."""
        k = bisect_right(self.changes, t)
        return self.values[k], self.changes[k] if k < len(self.changes) else math.inf

    def take(self, start: float, stop: float, amount: float) -> None:
        """Subtract `amount` in the non-empty period [start, stop)."""
        first = self._split(start)
        last = self._split(stop)
        for k in range(first, last):
            self.values[k + 1] -= amount
        # Join equal steps, so that a queue of any length is skipped in one look-up.
        for k in (last, first):
            if self.values[k] == self.values[k + 1]:
                del self.values[k], self.changes[k]

    def forget_before(self, t: float) -> None:
        """Drop the steps that have ended by time `t`."""
        k = bisect_right(self.changes, t)
        del self.values[:k], self.changes[:k]

    def _split(self, t: float) -> int:
        k = bisect_left(self.changes, t)
        if self.changes[k : k + 1] != [t]:
            self.changes.insert(k, t)
            self.values.insert(k, self.values[k])
        return k


@dataclass
class SendQueue:
    """The times for which one sender has reserved its uplink and its links, in virtual seconds.

    A retransmission reserves a future period, and other messages can use the gap before it.

    Attributes:
        uplink: the unused rate, bytes per second
        links: by receiver, 1 while the link is free and 0 while it is busy
        drained_at: when the last message has left that no fault has slowed down
    """

    uplink: FreeCapacity
    links: dict[str, FreeCapacity] = field(default_factory=dict)
    drained_at: float = 0.0

    @classmethod
    def create(cls, uplink: float) -> SendQueue:
        """Return an empty queue for an uplink of the given bytes per second."""
        return cls(FreeCapacity([uplink]))

    def find_free_slot(self, receiver: str, t: float) -> Slot:
        """Return the first period from `t` on in which the link and some uplink are free."""
        link = self._get_link(receiver)
        while True:
            rate, rate_until = self.uplink.look_up(t)
            is_free, link_until = link.look_up(t)
            if rate and is_free:
                return Slot(t, min(rate_until, link_until), rate)
            t = rate_until if is_free else link_until

    def find_slots(self, receiver: str, t: float, size: float, bandwidth: float) -> list[Slot]:
        """Return the earliest periods from `t` on that carry `size` bytes, but reserve nothing."""
        slots: list[Slot] = []
        while True:
            free = self.find_free_slot(receiver, t)
            rate = min(free.rate, bandwidth)
            stop = free.start + size / rate
            if stop <= free.stop:
                return [*slots, Slot(free.start, stop, rate)]
            slots.append(Slot(free.start, free.stop, rate))
            size = max(0.0, size - rate * (free.stop - free.start))
            t = free.stop

    def reserve(self, receiver: str, slots: Sequence[Slot], until: float = math.inf) -> None:
        """Reserve the result of `find_slots`, as far as it lies before `until`."""
        for slot in slots:
            stop = min(slot.stop, until)
            if slot.start < stop:
                self.uplink.take(slot.start, stop, slot.rate)
                self._get_link(receiver).take(slot.start, stop, 1.0)

    def forget_before(self, receiver: str, t: float) -> None:
        """Drop the past reservations of the uplink and of one link."""
        self.uplink.forget_before(t)
        self._get_link(receiver).forget_before(t)

    def _get_link(self, receiver: str) -> FreeCapacity:
        if receiver not in self.links:
            self.links[receiver] = FreeCapacity([1.0])
        return self.links[receiver]


QUEUE_TYPES = (SendQueue, FreeCapacity)


@lru_cache(maxsize=256)  # most twins have the same links
def predict_departures(
    uplink: float, bandwidths: tuple[float, ...], size: float
) -> tuple[float, ...]:
    """Predict after how many seconds each message has left, if one is sent over each link.

    Rates are in bytes per second, and each message has `size` bytes.
    """
    queue = SendQueue.create(uplink)
    departures = []
    for number, bandwidth in enumerate(bandwidths):
        slots = queue.find_slots(str(number), 0.0, size, bandwidth)
        queue.reserve(str(number), slots)
        departures.append(slots[-1].stop)
    return tuple(departures)


def predict_sending_time(uplink: float, bandwidth: float, receivers: int, size: float) -> float:
    """Predict the seconds needed to send `size` bytes to each receiver, over equal links."""
    return max(predict_departures(uplink, (bandwidth,) * receivers, size), default=0.0)
