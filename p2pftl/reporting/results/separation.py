"""Find the groups of twins between which no model passes at the end of a run.

The last merges alone do not show this: random partners, sampling and a lost message all leave gaps
in a healthy run. So twins are separate only if no chain of merges ever joined them, or if none has
since a link was blocked for good.

In a *regular* run every twin should merge the same partners in each round. There, twins are also
separate if no merge has joined them in the last few rounds, whatever the reason. This covers a
secure sum, whose merges name all its members instead of the links between them.
"""

import math
from collections import defaultdict, deque
from collections.abc import Iterable, Set

from p2pftl.core.events import MessageSent
from p2pftl.reporting.results.twin_sets import TwinSets, unite

MAX_TIMES = 16  # limits the search if many links are blocked at different times
LAST_ROUNDS = 3  # lost messages seldom cut a network for so many rounds in a row


class SeparationTracker:
    """A record of when participants last merged each other's models, and of blocked links.

    Args:
        period: the rounds in which a regular run repeats its merges, or 0 if it is not regular
    """

    def __init__(self, sets: TwinSets, period: int = 0) -> None:
        self._sets = sets
        self._window = LAST_ROUNDS * period
        self._last_times: defaultdict[str, deque[float]] = defaultdict(
            lambda: deque(maxlen=self._window + 1)
        )
        # For each receiver: the latest time at which it merged each set of senders, oldest first.
        self._merged_at: defaultdict[str, dict[int, float]] = defaultdict(dict)
        self._blocked_since: defaultdict[str, dict[str, float]] = defaultdict(dict)

    def add_merge(self, t: float, receiver: str, senders: int) -> None:
        """Record that `receiver` merged the models of the set `senders`."""
        self._merged_at[receiver].pop(senders, None)
        self._merged_at[receiver][senders] = t

    def add_attempt(self, t: float, twin: str) -> None:
        """Record that a twin has merged or wanted to, unlike in a round of fine-tuning."""
        self._last_times[twin].append(t)

    def add_message(self, message: MessageSent) -> None:
        """Record whether a message's link is open. Random loss does not block a link."""
        if message.arrives is not None:
            self._blocked_since[message.twin].pop(message.to, None)
            self._blocked_since[message.to].pop(message.twin, None)
        elif message.lost != "loss":
            self.block_link(message.t, message.twin, message.to)

    def block_link(self, t: float, one: str, other: str) -> None:
        """Record that a link is blocked until a message passes it again."""
        self._blocked_since[one].setdefault(other, t)
        self._blocked_since[other].setdefault(one, t)

    def find_groups(self, twins: Iterable[str], absent: Set[str]) -> list[list[str]]:
        """Divide `twins` into separate groups, largest first.

        Args:
            absent: twins that are gone at the end. They are in no group.
        """
        gone = self._sets.pack(*absent)
        wanted = self._sets.pack(*twins) & ~gone
        groups = self._join(gone, -math.inf)
        for since in self._list_blocking_times():
            parts = self._join(gone, since)
            # A group is split further only if one of its own links is blocked.
            departed = gone if self._window else 0
            broken = unite(one for one in groups if self._has_blocked_link(one, departed, since))
            groups = [group for group in groups if not group & broken]
            groups += [part for part in parts if part & broken]
        if self._window:
            parts = self._join(gone, self._find_window_start(wanted), with_last_merges=False)
            groups = [group & part for group in groups for part in parts if group & part]
        named = (self._sets.unpack(group & wanted) for group in groups)
        return sorted(filter(None, named), key=lambda group: (-len(group), group))

    def _find_window_start(self, twins: int) -> float:
        """Return the time after which each of the twins made at least its last few attempts."""
        times = (self._last_times[name] for name in self._sets.unpack(twins))
        starts = (own[0] if len(own) > self._window else -math.inf for own in times if own)
        return min(starts, default=-math.inf)

    def _list_blocking_times(self) -> list[float]:
        times = sorted({t for links in self._blocked_since.values() for t in links.values()})
        return sorted({*times[:: 1 + len(times) // MAX_TIMES], *times[-1:]})

    def _has_blocked_link(self, group: int, departed: int, t: float) -> bool:
        return any(
            since <= t and self._sets.pack(other) & (group | departed)
            for name in self._sets.unpack(group)
            for other, since in self._blocked_since[name].items()
        )

    def _join(self, gone: int, since: float, *, with_last_merges: bool = True) -> list[int]:
        """Group all participants by their merges after `since`, and maybe by their last merges."""
        groups: list[int] = []
        for name, merges in self._merged_at.items():
            own = self._sets.pack(name)
            if own & gone:
                continue
            recent = unite(senders for senders, t in merges.items() if t > since) & ~gone
            blocked = self._sets.pack(*self._blocked_since[name])
            last = next(reversed(merges)) if with_last_merges else 0
            linked = own | (recent | last) & ~blocked
            joined = linked | unite(group for group in groups if group & linked)
            groups = [*(group for group in groups if not group & linked), joined]
        alone = self._sets.unpack(~unite(groups))
        return [*groups, *map(self._sets.pack, alone)]
