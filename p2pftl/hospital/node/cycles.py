"""Decide when a twin trains and when it idles, in a federation that learns continually.

Rounds are grouped into *cycles* of equal length. A twin with enough new data starts a cycle and
publishes its *goal*, the round count at which it will pause again. The other twins follow. For
example, with cycles of 5 rounds, twins A, B and C idle after 10 rounds. A receives new studies and
publishes the goal 15. B and C see this goal, and all three train until they have completed 15
rounds.

A status cannot be verified, so a dishonest site could keep the others training for ever by claiming
ever higher rounds. To prevent this:

- Each site may request one cycle without evidence. This is its *credit*.
- The credit is renewed once a message from the site has been received and this twin has reached the
  round that the site claimed.
- A round that two sites claim is trusted.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from p2pftl.hospital.network.status import TwinStatus
from p2pftl.hospital.node.presence import PresenceTracker

_Evidence = tuple[int, dict[tuple[str, str], int]]  # a site's message counts: here, and elsewhere


def find_next_pause_round(
    completed: int, cycle: int, others: Sequence[TwinStatus], has_news: bool
) -> int:
    """Return the number of completed rounds at which a twin may next pause its training.

    Args:
        cycle: number of rounds per cycle
        others: the other twins that are running
        has_news: whether the twin has enough new data, or a partner's update is waiting
    """
    ahead = max((other.round for other in others), default=0)
    is_wanted = ahead > completed or any(
        _requests_cycle(completed, cycle, other) for other in others
    )
    if not (completed % cycle or is_wanted or has_news):
        return completed
    end = (completed // cycle + 1) * cycle
    # A twin that has missed whole cycles asks for a new one, whose messages let it catch up.
    return (ahead // cycle + 1) * cycle if ahead > end else end


def _requests_cycle(first: int, cycle: int, twin: TwinStatus) -> bool:
    """Return whether a twin's status requests the cycle that starts at round `first`.

    The twin has either begun that cycle or needs it to catch up. Other goals are ignored: they may
    be an honest twin's reaction to a false claim, which must not spread.
    """
    return twin.goal == first + cycle and not first - cycle <= twin.round < first


class CyclePlan(NamedTuple):
    """The decision whether a twin trains or idles next.

    Attributes:
        goal: round count at which the twin will next pause
        is_in_time: whether no trusted twin is ahead of this twin
        suspects: sites whose unsupported claims should now be reported to the operator
    """

    goal: int
    is_in_time: bool
    suspects: list[str]


@dataclass
class _Credit:
    """A record that limits a site to one training request until it is seen to participate.

    Attributes:
        evidence: the site's message counts before the request
        until: round count at which the requested cycle ends, or 0 if there is no request
        round: the round that the site claimed
        ignored: number of `plan_next_cycle` calls since then in which the twin idled despite the
            site's claims
    """

    evidence: _Evidence
    until: int = 0
    round: int = 0
    ignored: int = 0


class CyclePlanner:
    """Plans one twin's training cycles from the progress that other sites report.

    Args:
        patience: number of `plan_next_cycle` calls that ignore a site's claims before the site is
            reported as suspect
    """

    def __init__(self, name: str, presence: PresenceTracker, patience: int) -> None:
        self._name = name
        self._presence = presence
        self._patience = patience
        self._credits: dict[str, _Credit] = {}
        self._messages: Counter[str] = Counter()  # by site

    def record_peer_activity(self, sender: str) -> None:
        """Count a verified incoming message as evidence that the sender's site takes part."""
        if card := self._presence.board.members.find_hosting_site(sender):
            self._messages[card.site] += 1

    def plan_next_cycle(self, completed: int, has_news: bool) -> CyclePlan:
        """Decide whether the twin trains or idles. Call this before each round and while idle."""
        by_site = self._presence.group_other_twins_by_site(self._name)
        rounds = sorted(max(twin.round for twin in twins) for twins in by_site.values())
        # The second-highest round is confirmed, because two sites claim to have reached it.
        confirmed = rounds[-2] if len(rounds) > 1 else 0
        believed = [TwinStatus(round=confirmed), *by_site.pop(self._presence.board.site, ())]
        for site, twins in by_site.items():
            if self._grant_credit(site, twins, completed, confirmed):
                believed += twins
        outline = self._presence.outline
        # Cap the goal, so that a false claim cannot make this site's status fail validation.
        goal = min(
            find_next_pause_round(completed, outline.rounds_per_cycle, believed, has_news),
            outline.max_rounds,
        )
        is_in_time = all(twin.round <= completed for twin in believed)
        suspects = self._count_ignored(by_site, completed) if goal == completed else []
        return CyclePlan(goal, is_in_time, suspects)

    def _grant_credit(
        self, site: str, twins: Sequence[TwinStatus], completed: int, confirmed: int
    ) -> bool:
        """Return whether to trust a site's reported progress, and record any cycle it requests."""
        cycle = self._presence.outline.rounds_per_cycle
        evidence = self._messages[site], self._presence.count_rounds_received_from(site)
        credit = self._credits.setdefault(site, _Credit(evidence))
        claimed = max(twin.round for twin in twins)
        asks = not completed % cycle and (
            claimed > max(completed, confirmed)
            or any(_requests_cycle(completed, cycle, twin) for twin in twins)
        )
        if evidence != credit.evidence and completed >= credit.round and (credit.until or not asks):
            # Renew the credit, except on a new request: the cycle's first message may arrive before
            # the request, and may be its only message.
            credit = self._credits[site] = _Credit(evidence)
        if asks and not credit.until:
            credit.until = completed + cycle
            credit.round = claimed
        return not 0 < credit.until <= completed

    def _count_ignored(
        self, by_site: Mapping[str, Sequence[TwinStatus]], completed: int
    ) -> list[str]:
        """Count each site's ignored training requests; return the sites that just hit the limit."""
        suspects = []
        for site, twins in by_site.items():
            if any(max(twin.round, twin.goal) > completed for twin in twins):
                self._credits[site].ignored += 1
                if self._credits[site].ignored == self._patience:
                    suspects.append(site)
        return suspects
