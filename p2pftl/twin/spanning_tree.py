"""Build a spanning tree of the twins that are present: election, heartbeats and retries.

Any twin may be offline, so the twins elect a root and build a new tree in every round, by the echo
algorithm with extinction. What then travels along the tree is up to a subclass: a readable mean in
`p2pftl.policies.exchanges.tree_sweep`, and a secure sum in `p2pftl.twin.secure_aggregation.tree`.

Terms:

- A *wave* is a candidate tree, identified by (attempt, root). A twin with no more central neighbour
  starts a wave. A twin that hears of a better wave joins it, with the sender as its *parent*. A
  later attempt is better, and within an attempt a more central root is better.
- A *heartbeat* is the status that a waiting twin repeats. Thanks to heartbeats, `pace.deadline`
  limits how long a neighbour may be silent, not how long the round may take.

A twin that loses a neighbour in the tree starts a new attempt, which supersedes all earlier waves.
Every round ends: at `TreeTimers.ends_at` the twin gives up.

References:

- Echo algorithm: Chang 1982, https://doi.org/10.1109/TSE.1982.235573
- Extinction: Tel, "Introduction to Distributed Algorithms", 2000, section 7.3.1
"""

import math
from abc import abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar

from p2pftl.twin import io
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.twin_parts import Exchange

if TYPE_CHECKING:
    from p2pftl.twin.twin import Twin

LAST_ATTEMPT = 3
BEATS_PER_DEADLINE = 4
TRIES = 5  # maximum number of transmissions of a message that is reported lost
DEADLINES_PER_TWIN = 3  # time limit of a round, which honest twins do not reach even in a line


@dataclass(kw_only=True)
class TreeTimers:
    """The times that a twin keeps from the end of local training to the end of the round.

    Attributes:
        heard_at: time of the last message from each neighbour that has not been dropped, initially
            the start of the election
        ends_at: time at which the twin gives up
        beat_at: time of the next heartbeat
        wake_at: time of the next timer
        told: the status that each neighbour was last sent
    """

    heard_at: dict[str, float]
    ends_at: float
    beat_at: float
    wake_at: float = math.inf
    told: dict[str, Any] = field(default_factory=dict)


class SpanningTreeExchange[State, Round: TreeTimers, Root, Message](Exchange[State]):
    """Base class of the exchanges that run over a spanning tree.

    `Root` is how a wave names its root, and `Message` what is needed to send a message again.

    Args:
        ranks: each twin's rank as a candidate for the root, where the lowest wins
        own_root: this twin as the root of a wave

    Attributes:
        round: the state of the round in progress, or None
    """

    handles_roles: ClassVar[bool] = True
    replies_at_once: ClassVar[bool] = True

    def __init__(self, twin: Twin, ranks: Mapping[str, int], own_root: Root) -> None:
        self.twin = twin
        self.round: Round | None = None
        self._ranks = ranks
        self._own_root = own_root
        self._neighbours = twin.topology.neighbours(twin.name)
        self._deadline = twin.settings.pace.closing_time(0.0, all_received=False)
        self._now = 0.0
        # Receiver, message and transmission count of each message that awaits its receipt.
        self._unconfirmed: dict[int, tuple[str, Message, int]] = {}

    @property
    def is_aggregating(self) -> bool:
        return self.round is not None

    def receive(self, now: float, update: ReceivedUpdate) -> bool:
        if self.twin.retired:
            self.round = None
        self._set_time(now)
        self._handle_message(update)
        self.wake(now)
        return True

    def wake(self, now: float) -> None:
        self._set_time(now)
        if self.round is not None:
            self._advance()

    def confirm(self, receipt: io.Receipt) -> None:
        name, message, tries = self._unconfirmed.pop(receipt.number)
        if receipt.delivered_at is None and tries < TRIES:
            self._send_again(name, message, tries + 1)
        else:
            self._settle(name, message, receipt.delivered_at)

    @abstractmethod
    def _handle_message(self, update: ReceivedUpdate) -> None:
        """Record what a neighbour says, and reply if it is behind."""

    @abstractmethod
    def _advance(self) -> None:
        """Go on as far as the received messages allow, and finish the round or set a timer."""

    @abstractmethod
    def _send_again(self, name: str, message: Message, tries: int) -> None:
        """Repeat a message that was reported lost."""

    @abstractmethod
    def _settle(self, name: str, message: Message, delivered_at: float | None) -> None:
        """Handle the last receipt of a message, which is lost for good without a time."""

    @abstractmethod
    def _name_root(self, root: Root) -> str:
        """Return the twin that a wave has as its root, or "" if it has none yet."""

    @abstractmethod
    def _join(self, wave: tuple[int, Root], parent: str | None) -> None:
        """Take a place in a wave. The root has no parent."""

    @abstractmethod
    def _waits_for(self, name: str) -> bool:
        """Return whether the twin cannot go on without a message from a neighbour."""

    # ------------------------------------------------------------------ election

    def _elect(
        self, own: tuple[int, Root], offers: Mapping[str, tuple[int, Root]], present: Iterable[str]
    ) -> None:
        """Join the best wave that a neighbour offers, or start one if none is more central."""
        ranks = self._ranks

        def rank_wave(wave: tuple[int, Root]) -> tuple[float, ...]:
            root = self._name_root(wave[1])
            return (-wave[0], ranks[root]) if root else (math.inf,)

        best = min(offers, key=lambda name: (rank_wave(offers[name]), ranks[name]), default=None)
        if best and rank_wave(offers[best]) < rank_wave(own):
            self._join(offers[best], best)
        elif not self._name_root(own[1]) and all(ranks[n] > ranks[self.twin.name] for n in present):
            self._join((0, self._own_root), None)

    def _start_next_attempt(self, own: tuple[int, Root]) -> bool:
        """Start a new tree with this twin as its root. Return False if no attempt is left."""
        if own[0] < LAST_ATTEMPT:
            self._join((own[0] + 1, self._own_root), None)
        return own[0] < LAST_ATTEMPT

    # ------------------------------------------------------------------ heartbeats

    def _start_timers(self) -> dict[str, Any]:
        """Return the fields of `TreeTimers` for a round that begins now."""
        twin = self.twin
        due = self._now + twin.get_round().head_start
        return {
            "heard_at": dict.fromkeys(filter(twin.keys.has_public_keys, self._neighbours), due),
            "ends_at": due + DEADLINES_PER_TWIN * len(twin.settings.everyone) * self._deadline,
            "beat_at": self._now + self._deadline / BEATS_PER_DEADLINE,
        }

    def _set_time(self, now: float) -> None:
        """Note the time, and restart the neighbours' timeouts if this twin was itself suspended.

        A timer that is long overdue shows that the silence was not the neighbours' fault.
        """
        self._now = now
        state = self.round
        if state and now > state.wake_at + self._deadline / BEATS_PER_DEADLINE:
            state.ends_at += now - state.wake_at
            state.heard_at = dict.fromkeys(state.heard_at, now)
            state.wake_at = now

    def _record_sign_of_life(self, name: str) -> None:
        """Restart a neighbour's timeout. One that was dropped gets the twin's status again."""
        state = self._get_round()
        if name not in state.heard_at:
            state.told.pop(name, None)
        state.heard_at[name] = self._now

    def _is_gone(self, name: str, heard_at: float) -> bool:
        """Return whether a neighbour has been awaited for too long, or is no member any more."""
        is_overdue = self._now >= heard_at + self._deadline
        return (is_overdue and self._waits_for(name)) or not self.twin.keys.has_public_keys(name)

    def _beat_if_due(self) -> None:
        """Forget what the neighbours were told, so that each is sent the twin's status again."""
        state = self._get_round()
        if self._now >= state.beat_at:
            state.told = {}
            state.beat_at = self._now + self._deadline / BEATS_PER_DEADLINE

    def _list_awaited(self) -> tuple[str, ...]:
        return tuple(sorted(filter(self._waits_for, self._get_round().heard_at)))

    def _set_timer(self) -> None:
        """Wake up for the next heartbeat, or when an awaited neighbour is overdue."""
        state = self._get_round()
        overdue = [state.heard_at[name] + self._deadline for name in self._list_awaited()]
        at = max(self._now, min([state.beat_at, *overdue]))
        if at < state.wake_at or state.wake_at <= self._now:
            state.wake_at = at
            self.twin.emit(io.SetTimer(at, io.Deadline(self._number)))

    @property
    def _number(self) -> int:
        """The number of the current round, or of the next round if none is in progress."""
        current = self.twin.current_round
        return current.number if current else self.twin.completed

    def _get_round(self) -> Round:
        assert self.round is not None
        return self.round
