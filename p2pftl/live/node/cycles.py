"""Decide when a twin works and when it idles, in a federation without a last round.

Rounds come in cycles of equal length. A twin with news begins one, and the others follow.

Nobody can check a status, so a site gets one cycle on credit. It gets the next one after it has
been heard in a message, and after this twin has reached the round that it claimed. A round that two
sites claim is believed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from p2pftl.live.network.status import TwinStatus
from p2pftl.live.node.presence import Presence

_Evidence = tuple[int, dict[tuple[str, str], int]]  # messages to this twin, and to others


def find_goal(completed: int, cycle: int, others: Sequence[TwinStatus], has_news: bool) -> int:
    """Return the number of rounds after which a twin may pause; `completed` if it may now.

    Args:
        cycle: rounds of a cycle
        others: the other twins that are running
        has_news: whether its data have changed enough, or a partner's update is waiting
    """
    ahead = max((other.round for other in others), default=0)
    is_wanted = ahead > completed or any(_asks_for(completed, cycle, other) for other in others)
    if not (completed % cycle or is_wanted or has_news):
        return completed
    end = (completed // cycle + 1) * cycle
    # A twin that has missed whole cycles asks for a new one, whose messages let it catch up.
    return (ahead // cycle + 1) * cycle if ahead > end else end


def _asks_for(first: int, cycle: int, twin: TwinStatus) -> bool:
    """Return whether a twin has begun the cycle from round `first`, or needs it to catch up.

    Any other goal may be an honest twin's reply to a false round, which must not spread.
    """
    return twin.goal == first + cycle and not first - cycle <= twin.round < first


class CyclePlan(NamedTuple):
    """What a twin does next.

    Attributes:
        goal: see `find_goal`
        is_in_time: whether no twin that is believed has gone on without it
        suspects: sites to name to the operator now
    """

    goal: int
    is_in_time: bool
    suspects: list[str]


@dataclass
class _Credit:
    """The cycle that a site has asked for.

    Attributes:
        evidence: its messages before that
        until: end of that cycle, 0 if it has asked for none
        round: the round that it claimed
        ignored: number of plans since then in which the twin idled against its claims
    """

    evidence: _Evidence
    until: int = 0
    round: int = 0
    ignored: int = 0


class CyclePlanner:
    """Plan the cycles of one twin, and keep account of the other sites' claims.

    Args:
        patience: number of plans that ignore a site before it is a suspect
    """

    def __init__(self, name: str, presence: Presence, patience: int) -> None:
        self._name = name
        self._presence = presence
        self._patience = patience
        self._credits: dict[str, _Credit] = {}
        self._messages: Counter[str] = Counter()  # by site

    def note_message(self, sender: str) -> None:
        """Count an authentic message to this twin."""
        if card := self._presence.board.members.find_owner(sender):
            self._messages[card.site] += 1

    def plan(self, completed: int, has_news: bool) -> CyclePlan:
        """Decide on the next round; call it before each one, and periodically while idle."""
        by_site = self._presence.group_others(self._name)
        rounds = sorted(max(twin.round for twin in twins) for twins in by_site.values())
        confirmed = rounds[-2] if len(rounds) > 1 else 0
        believed = [TwinStatus(round=confirmed), *by_site.pop(self._presence.board.site, ())]
        for site, twins in by_site.items():
            if self._grant_credit(site, twins, completed, confirmed):
                believed += twins
        outline = self._presence.outline
        # The goal goes into this site's status, which must hold it whatever others claim.
        goal = min(find_goal(completed, outline.cycle, believed, has_news), outline.max_rounds)
        is_in_time = all(twin.round <= completed for twin in believed)
        suspects = self._count_ignored(by_site, completed) if goal == completed else []
        return CyclePlan(goal, is_in_time, suspects)

    def _grant_credit(
        self, site: str, twins: Sequence[TwinStatus], completed: int, confirmed: int
    ) -> bool:
        """Return whether a site is believed, and book the cycle that it asks for."""
        cycle = self._presence.outline.cycle
        evidence = self._messages[site], self._presence.count_heard(site)
        credit = self._credits.setdefault(site, _Credit(evidence))
        claimed = max(twin.round for twin in twins)
        asks = not completed % cycle and (
            claimed > max(completed, confirmed)
            or any(_asks_for(completed, cycle, twin) for twin in twins)
        )
        if evidence != credit.evidence and completed >= credit.round and (credit.until or not asks):
            # Not on a new claim: its first message may have overtaken it, and be its only one.
            credit = self._credits[site] = _Credit(evidence)
        if asks and not credit.until:
            credit.until = completed + cycle
            credit.round = claimed
        return not 0 < credit.until <= completed

    def _count_ignored(
        self, by_site: Mapping[str, Sequence[TwinStatus]], completed: int
    ) -> list[str]:
        """Return the sites whose claims have just outlasted the patience."""
        suspects = []
        for site, twins in by_site.items():
            if any(max(twin.round, twin.goal) > completed for twin in twins):
                self._credits[site].ignored += 1
                suspects += [site] * (self._credits[site].ignored == self._patience)
        return suspects
