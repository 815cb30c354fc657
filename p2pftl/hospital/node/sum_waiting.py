"""Work out from the statuses whom a sum of class statistics waits for, and when to try it.

The protocol itself makes no roster without an awaited site (`ProtocolSettings.awaited`). This
module only keeps a twin from running rounds that cannot succeed, and explains the wait to the
operator. A false status can therefore delay a sum, but cannot change who is in it.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Literal

from pydantic import Field

from p2pftl.hospital.membership.cards import SiteCard
from p2pftl.hospital.membership.records import StrictModel
from p2pftl.hospital.network.status import StatisticsSharingStatus
from p2pftl.hospital.node.presence import RUNNING, PresenceTracker

MAX_RETRY_SECONDS = 900.0
MIN_RESTART_SECONDS = 45.0  # for a site that has declined to start its node again
CLOSE_ROSTER = "p2pftl federate --update FILE --close-roster"

WaitReason = Literal[
    "unconfirmed", "absent", "sealed", "busy", "unsealed", "outdated", "empty", "link", "declined",
    "lost",
]  # fmt: skip
REASON_TEXTS: dict[WaitReason, str] = {
    "unconfirmed": "its card is not confirmed here",
    "absent": "absent",
    "sealed": "absent, but has sealed its cohort",
    "busy": "preparing its data",
    "unsealed": "has not sealed its cohort",
    "outdated": "must restart its node",
    "empty": "has no new patients to release",
    "link": "absent, and the topology needs it to pass messages on",
    "declined": "has declined and is absent",
    "lost": "has lost a release in a restore, and can add no other",
}


def format_awaited_sites(awaited: Mapping[str, WaitReason]) -> str:
    """Format the sites that aggregation is waiting for, with reasons, as in "west (absent)"."""
    return ", ".join(f"{site} ({REASON_TEXTS[reason]})" for site, reason in awaited.items())


class SecureSumWaitStatus(StrictModel):
    """The reasons why the next aggregation of class statistics is waiting.

    They are given as one node sees them.

    Attributes:
        awaited: why each site holds the release up
        is_open: whether members have already masked their values, and so have paid
        missing_sites: how many more sites a secure sum needs than are left
        is_idle: whether no operator needs to act, because the latest total is still spreading or
            no site has patients for a further sum
        follows_sum: whether an earlier sum is complete
        is_cut_off: whether no other site is online, so that their statuses may be outdated
        is_for_scores: whether the sum is that of the test scores
    """

    awaited: dict[str, WaitReason] = Field(default_factory=dict)
    is_open: bool = False
    missing_sites: int = 0
    is_idle: bool = False
    follows_sum: bool = False
    is_cut_off: bool = False
    is_for_scores: bool = False

    @property
    def loses_scores(self) -> bool:
        """Whether the sum of the test scores needs a site that can no longer take part."""
        needs_leaver = self.missing_sites > 0 or "declined" in self.awaited.values()
        needs_leaver |= self.is_open and "lost" in self.awaited.values()
        may_go_on_elsewhere = self.is_cut_off and bool({*self.awaited.values()} - {"declined"})
        return self.is_for_scores and needs_leaver and not may_go_on_elsewhere

    @property
    def is_blocked(self) -> bool:
        return bool(self.awaited or self.missing_sites)

    def list_advice(self, own: str) -> Iterator[tuple[str, str, str]]:
        """Yield advice for a site's operator on how to unblock a waiting aggregation.

        Each item is (situation, advice, command). `own` is the name of the operator's site.
        """
        if self.is_idle:
            return
        others = dict(self.awaited)
        if others.get(own) == "unsealed":
            del others[own]
            advice = "Nothing is released so far. When the cohort is complete, run:"
            yield "This site's cohort is not sealed", advice, "p2pftl site seal"
        elif others.get(own) == "outdated":
            del others[own]
            yield "The sealed files are not those that the node has read", "Restart the node.", ""
        names = format_awaited_sites(others)
        subject = "The next sum" if self.follows_sum else "The sum"
        if "lost" in others.values():
            yield f"{subject} waits for {names}", *self._advise_on_lost_release()
        elif self.loses_scores:
            advice = "Unless its node returns soon, the experiment ends without a public AUROC."
            yield "The sum of the test scores needs the noise of a site that has left", advice, ""
        elif "declined" in others.values():
            advice = (
                "A site that has declined pays nothing more if it starts its node. Otherwise a run"
                " without cycles soon ends, and keeps the sum for a later start. Removing the site"
                " abandons the sum and its budget:"
            )
            yield (
                f"{subject} waits for {names}",
                advice,
                "p2pftl federate --update FILE --remove SITE",
            )
        elif self.missing_sites:
            advice = (
                "After a decline, a run without cycles soon ends, and can be started again. The"
                " organiser can add a site with:"
            )
            command = "p2pftl federate --update FILE --add CARD"
            yield "Too few sites are left for a secure sum", advice, command
        elif others and self.is_open:
            advice = (
                "It completes at no further cost when they are back. If that may be after the end"
                " date, the organiser can run:"
            )
            yield f"The open sum waits for {names}", advice, "p2pftl federate --prolong FILE"
        elif others and self.is_cut_off:
            advice = (
                "This site hears no other member, and cannot tell whether any has already paid."
                " Keep the node running: the sum goes on when contact is back."
            )
            yield f"{subject} waits for {names}", advice, ""
        elif others and self.follows_sum:
            advice = (
                "Waiting costs no budget, and the models stay in use. If these sites will add no"
                " more patients, the organiser can go on without them:"
            )
            yield f"{subject} waits for {names}", advice, CLOSE_ROSTER
        elif others:
            advice = (
                "Waiting costs no budget. A site can leave with p2pftl site decline, or the"
                " organiser can go on without it:"
            )
            yield f"{subject} waits for {names}", advice, CLOSE_ROSTER

    def _advise_on_lost_release(self) -> tuple[str, str]:
        if self.loses_scores:
            return "The experiment ends without a public AUROC.", ""
        if self.missing_sites:
            return "Too few sites are left, so a further sum needs a new experiment.", ""
        if self.is_open:
            advice = "The organiser can remove it, which abandons the open sum and its budget:"
            return advice, "p2pftl federate --update FILE --remove SITE"
        return "The organiser can go on without it:", CLOSE_ROSTER

    def format_lines(self, own: str) -> list[str]:
        """Format the advice on a waiting aggregation as lines for the terminal."""
        rows = self.list_advice(own)
        return [f"{title}. {advice} {command}".strip() for title, advice, command in rows]


def get_secure_sum_wait_status(presence: PresenceTracker) -> SecureSumWaitStatus:
    """Determine which sites the next aggregation of class statistics is waiting for.

    The status is empty if nothing is waiting.
    """
    outline = presence.outline
    releases = _list_releases(presence)
    has_sum = any(release.sums for release in releases.values())
    if not releases or (has_sum and not outline.rounds_per_cycle):
        return SecureSumWaitStatus()
    if not outline.secure_sum:
        return _find_wait_for_seals(presence)
    running = presence.find_running()
    # Twins that have given up on a declined member still hold their masked values.
    holders = presence.find_awaited_twins() if list_declined_members(presence) else running
    roster = {name for twin in holders & releases.keys() for name in releases[twin].open_sum}
    cards = presence.list_awaited_cards()
    if roster:
        cards = [card for card in presence.board.members.listed.cards if roster & card.seats.keys()]
    awaited = {card.site: reason for card in cards if (reason := _explain_site(presence, card))}
    if roster:
        awaited = {site: reason for site, reason in awaited.items() if reason != "empty"}
    # A twin knows whether it has new patients only after a roll call, and so when it idles again.
    # An absent site can keep the twin from getting that far.
    settled = running if "absent" in awaited.values() else presence.find_running(("idle", "alone"))
    has_patients = any(releases[name].cohort == "ready" for name in settled & releases.keys())
    is_spreading = len({releases[name].sums for name in running & releases.keys()}) > 1
    if outline.has_private_statistics and not roster:
        for card in cards:
            if awaited.get(card.site) == "absent" and _was_ready(releases, card):
                awaited[card.site] = "sealed"
    is_for_scores = any(release.awaits_scores for release in releases.values())
    sites = {card.site for card in cards}
    members = presence.board.members.listed.cards
    if is_for_scores:  # any running twin can add noise
        sites |= {card.site for card in members if running & card.seats.keys()}
    sites -= {card.site for card in members if _explain_site(presence, card) == "lost"}
    missing_sites = 0 if roster else max(0, outline.secure_sum - len(sites))
    is_idle = is_spreading or (has_sum and not (roster or has_patients))
    board = presence.board
    awaited = awaited or dict.fromkeys(_find_broken_links(presence, cards, running), "link")
    for site in awaited.keys() & board.declines:
        if not board.is_online(site) and (roster or is_for_scores):
            awaited[site] = "declined"
    return SecureSumWaitStatus(
        awaited=awaited,
        is_for_scores=is_for_scores,
        is_open=bool(roster),
        missing_sites=missing_sites,
        is_idle=is_idle and not missing_sites,
        follows_sum=has_sum,
        is_cut_off=not any(map(board.is_online, board.members.cards.keys() - {board.site})),
    )


def list_declined_members(presence: PresenceTracker) -> list[str]:
    """Return the sites that have declined, but are needed for the first sum of a fixed run.

    Such a site is on the open roster, passes messages on, or leaves too few others. A run with
    cycles lasts until its end date anyway.
    """
    board = presence.board
    if not (board.declines and _awaits_only_sum(presence)):
        return []
    if _are_too_few_left(presence):
        return sorted(board.declines)
    relays = map(presence.find_declined_relays, presence.list_awaited_cards())
    return sorted(_find_needed_leavers(presence).union(*relays))


def _find_needed_leavers(presence: PresenceTracker) -> set[str]:
    """Return the declined sites whose twins are on the open roster, or link the other twins."""
    board = presence.board
    releases = _list_releases(presence)
    payers = presence.find_awaited_twins() & releases.keys()
    roster = {name for twin in payers for name in releases[twin].open_sum}
    members = board.members.listed.cards
    needed = {card.site for card in members if roster & card.seats.keys()}
    cards = presence.list_awaited_cards()
    staying = {name for card in members if card.site not in board.declines for name in card.seats}
    needed.update(_find_broken_links(presence, cards, staying))
    return needed.intersection(board.declines)


def _awaits_only_sum(presence: PresenceTracker) -> bool:
    """Return whether a run without cycles has a secure sum of statistics, and no total yet."""
    releases = _list_releases(presence).values()
    has_total = any(release.sums or release.awaits_scores for release in releases)
    outline = presence.outline
    return bool(releases and outline.secure_sum) and not (has_total or outline.rounds_per_cycle)


def _are_too_few_left(presence: PresenceTracker) -> bool:
    """Return whether no sum is open, and too few sites are left to begin one."""
    releases = _list_releases(presence)
    holders = presence.find_awaited_twins() | presence.find_running()
    is_open = any(releases[name].open_sum for name in holders & releases.keys())
    return not is_open and len(presence.list_awaited_cards()) < (presence.outline.secure_sum or 0)


def _was_ready(releases: Mapping[str, StatisticsSharingStatus], card: SiteCard) -> bool:
    return all(name in releases and releases[name].cohort == "ready" for name in card.seats)


def _list_releases(presence: PresenceTracker) -> dict[str, StatisticsSharingStatus]:
    board = presence.board
    twins = {name: board.get_twin_status(name) for name in board.members.confirmed_participants}
    return {name: twin.release for name, twin in twins.items() if twin and twin.release}


def _find_wait_for_seals(presence: PresenceTracker) -> SecureSumWaitStatus:
    """Find the sites that are not ready to share statistics, when no secure sum is used.

    Each site then shares its noisy statistics alone.
    """
    awaited: dict[str, WaitReason] = {}
    for card in presence.list_awaited_cards():
        reason = _explain_site(presence, card)
        # Fixed rounds would be over before a late seal, but cycles take it up.
        is_needed = card.site == presence.board.site or not presence.outline.rounds_per_cycle
        is_needed &= presence.find_stranded_twins().isdisjoint(card.seats)
        if is_needed and reason and reason not in ("absent", "unconfirmed"):
            awaited[card.site] = reason
        elif is_needed and reason == "absent" and _was_unsealed(presence, card):
            awaited[card.site] = "absent"
    return SecureSumWaitStatus(awaited=awaited)


def _was_unsealed(presence: PresenceTracker, card: SiteCard) -> bool:
    releases = _list_releases(presence)
    return any(releases[name].cohort != "ready" for name in releases.keys() & card.seats.keys())


def _explain_site(presence: PresenceTracker, card: SiteCard) -> WaitReason | None:
    """Return why a site cannot contribute to the aggregation now, such as being offline.

    The result is None if the site can contribute.
    """
    board = presence.board
    if card.site not in board.members.cards:
        return "unconfirmed"
    if not board.is_online(card.site):
        return "absent"
    if _is_starting(presence, card):
        return "busy"
    twins = [*filter(None, map(board.get_twin_status, card.seats))]
    cohorts = {twin.release.cohort for twin in twins if twin.release}
    if "lost" in cohorts:
        return "lost"
    own = board.get_status(board.site)
    own_round = max((twin.round for twin in own.twins.values()), default=0) if own else 0
    if any(twin.state == "training" and twin.round < own_round for twin in twins):
        return "busy"  # the others have tried without it
    if "unsealed" in cohorts:
        return "unsealed"
    if "outdated" in cohorts:
        return "outdated"
    return None if "ready" in cohorts else "empty"


def _is_starting(presence: PresenceTracker, card: SiteCard) -> bool:
    """Return whether a site is online, but one of its twins cannot take part in a round yet."""
    twins = map(presence.board.get_twin_status, card.seats)
    is_ready = all(twin and twin.release and twin.state in (*RUNNING, "done") for twin in twins)
    return presence.board.is_online(card.site) and not is_ready


def _find_broken_links(
    presence: PresenceTracker, cards: list[SiteCard], running: set[str]
) -> list[str]:
    """Find the offline sites whose absence disconnects the network of participating twins.

    The participating twins are those of `cards`.
    """
    needed = {name for card in cards for name in card.seats}
    reached = set(sorted(needed)[:1])
    while True:
        neighbours = {one for name in reached for one in presence.outline.receivers.get(name, ())}
        if neighbours & running <= reached:
            break
        reached |= neighbours & running
    if needed & running <= reached:
        return []
    owners = map(presence.board.members.find_hosting_site, neighbours - running)
    return sorted({card.site for card in owners if card})


@dataclass(frozen=True)
class StatisticsSharingProgress:
    """A twin's progress in sharing its class statistics with the other sites.

    The twin's host reports it between rounds.

    Attributes:
        needs_round: whether the twin's model still lacks a total, see `needs_another_round`
        is_called: whether a neighbour waits for the twin in a round of the sum
    """

    status: StatisticsSharingStatus
    needs_round: bool = False
    is_called: bool = False


class SecureSumScheduler:
    """A scheduler that starts a twin's rounds only when secure aggregation could succeed.

    Attempts that fail for no visible reason are repeated after pauses that double. A twin that is
    late for an attempt shortens no pause and prolongs no wait. Slow twins would otherwise keep
    each other busy with further rounds, and never meet in one.
    """

    def __init__(self, name: str, presence: PresenceTracker) -> None:
        self._name = name
        self._presence = presence
        self._pause = 0.0
        self._retry_at = 0.0
        self._has_asked_finished_twins = False
        self._give_up_at = math.inf

    def may_start_round(
        self, now: float, completed: int, progress: StatisticsSharingProgress
    ) -> bool:
        """Return whether a twin may start its next round, or must wait for other sites.

        This applies to a federation without cycles.
        """
        presence = self._presence
        is_unsealed = progress.status.cohort in ("unsealed", "outdated")
        if not presence.outline.secure_sum:
            return completed > 0 or not get_secure_sum_wait_status(presence).is_blocked
        if progress.status.sums or not progress.needs_round:
            return True
        if is_unsealed and self._name in presence.find_awaited_twins():
            return False
        if progress.is_called:
            return True
        finished = presence.find_finished_twins()
        if presence.board.declines and _awaits_only_sum(presence):
            finished = presence.find_finished_online_twins()  # the others can start again
        is_over = bool(finished & presence.find_awaited_twins())
        is_over &= not list_declined_members(presence)
        wait = get_secure_sum_wait_status(presence)
        is_due = self._is_retry_due(now, is_over or not wait.is_blocked, wait)
        self._has_asked_finished_twins |= is_due and is_over
        return is_due

    def should_give_up(self, now: float, progress: StatisticsSharingProgress | None) -> bool:
        """Return whether a twin should stop waiting for secure aggregation or its partners.

        That is so if others have finished, and the twin can no longer obtain a secure sum. A sum
        is also given up if it needs a site that has left and stays offline. The masked values then
        stay in the ledgers, so that the first sum can complete after a later start.
        """
        presence = self._presence
        outline = presence.outline
        is_abandoned = not outline.rounds_per_cycle and presence.is_abandoned(self._name)
        if progress is None:
            return self._has_waited_enough(now, is_abandoned)
        declined = list_declined_members(presence)
        if progress.status.awaits_scores:
            is_stuck = get_secure_sum_wait_status(presence).loses_scores
        else:
            is_stuck = bool(declined) and self._is_first_sum_stuck(declined)
        if outline.secure_sum and not outline.rounds_per_cycle and presence.find_stranded_twins():
            is_stuck |= progress.needs_round or not presence.has_available_partner(self._name)
        if self._has_waited_enough(now, is_stuck or is_abandoned):
            return True
        if declined or progress.status.sums or not self._has_asked_finished_twins:
            return False
        awaited = presence.find_awaited_twins()
        are_all_done = awaited - {self._name} <= presence.find_finished_twins()
        if any(release.sums for release in _list_releases(presence).values()):
            return are_all_done and self._name not in awaited  # they stay only for awaited twins
        return are_all_done or not progress.status.open_sum

    def should_resume_rounds(self, now: float, progress: StatisticsSharingProgress) -> bool:
        """Return whether an idle twin should run more rounds to finish secure aggregation.

        The twin may complete a sum, or fetch one that others already have.
        """
        presence = self._presence
        own = progress.status
        if not presence.outline.secure_sum:
            return False
        releases = _list_releases(presence)
        running = presence.find_running() & releases.keys()
        is_behind = any(releases[name].sums > own.sums for name in running)
        has_value = own.cohort == "ready" or bool(own.open_sum)
        wait = get_secure_sum_wait_status(presence)
        return self._is_retry_due(now, is_behind or (has_value and not wait.is_blocked), wait)

    def _is_first_sum_stuck(self, declined: list[str]) -> bool:
        presence = self._presence
        board = presence.board
        if presence.find_finished_online_twins() & presence.find_awaited_twins():
            return True  # that twin has given up already
        if _are_too_few_left(presence):
            return True
        # A site that hears nobody cannot tell whether the sum goes on elsewhere.
        unfinished = set(presence.list_unfinished_twins())
        others = {
            card.site for card in presence.list_awaited_cards() if unfinished & card.seats.keys()
        }
        others.discard(board.site)
        is_cut_off = bool(others) and not any(map(board.is_online, others))
        # Except in a private sum, the node of a site that has declined runs no twins.
        lacks_twins = not presence.outline.has_private_sum and bool(_find_needed_leavers(presence))
        return not is_cut_off and (lacks_twins or not all(map(board.is_online, declined)))

    def _has_waited_enough(self, now: float, is_stuck: bool) -> bool:
        presence = self._presence
        is_restarting = presence.outline.has_private_sum and any(
            _is_starting(presence, card) for card in presence.board.members.cards.values()
        )
        if is_restarting or not is_stuck:
            self._give_up_at = math.inf
            return False
        patience = max(MIN_RESTART_SECONDS, 2 * presence.outline.deadline)
        self._give_up_at = min(self._give_up_at, now + patience)
        return now >= self._give_up_at

    def _is_retry_due(self, now: float, is_promising: bool, wait: SecureSumWaitStatus) -> bool:
        if not is_promising and {*wait.awaited.values()} != {"busy"}:
            self._pause = self._retry_at = 0.0
        if not is_promising or now < self._retry_at:
            return False
        self._pause = min(max(1.0, 2 * self._pause), MAX_RETRY_SECONDS)
        self._retry_at = now + self._pause
        return True
