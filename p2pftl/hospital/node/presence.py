"""Determine from site statuses which participants are online and should be waited for."""

import math
from collections.abc import Container
from dataclasses import dataclass

from p2pftl.hospital.membership.cards import SiteCard
from p2pftl.hospital.membership.federation_file import ScenarioSummary
from p2pftl.hospital.network.status import StatusBoard, TwinStatus
from p2pftl.topology.graph import CLOUD

RUNNING = ("ready", "training", "waiting", "alone", "idle")


@dataclass(frozen=True)
class PresenceTracker:
    """One site's current view of which participants are online, running or finished."""

    board: StatusBoard
    outline: ScenarioSummary

    def find_running(self, states: Container[str] = RUNNING) -> set[str]:
        """Return the participants at online sites whose state is one of `states`."""
        sites = filter(self.board.is_online, self.board.members.cards)
        statuses = filter(None, map(self.board.get_status, sites))
        return {n for s in statuses for n, twin in s.twins.items() if twin.state in states}

    def find_finished_online_twins(self) -> set[str]:
        """Return the finished twins whose site is still online, so that they can reply."""
        return self.find_running(("done",))

    def find_finished_twins(self) -> set[str]:
        """Return the twins that have finished their rounds, whether online or not."""
        statuses = filter(None, map(self.board.get_status, self.board.members.cards))
        return {n for s in statuses for n, twin in s.twins.items() if twin.state == "done"}

    def list_awaited_cards(self) -> list[SiteCard]:
        """Return the sites with participants that have neither declined nor been excused."""
        listed = self.board.members.listed
        released = {*listed.excused, *self.board.declines}
        return [card for card in listed.cards if card.seats and card.site not in released]

    def find_awaited_twins(self) -> frozenset[str]:
        """Return the participants at the sites that have neither declined nor been excused."""
        return frozenset(name for card in self.list_awaited_cards() for name in card.seats)

    def list_unfinished_twins(self) -> list[str]:
        """Return the awaited, running or local twins that have not finished their rounds."""
        members = self.board.members
        own = members.cards.get(self.board.site)
        expected = self.find_awaited_twins().union(self.find_running(), own.seats if own else ())
        twins = members.confirmed_participants.keys() & expected
        return sorted(twins - self.find_finished_twins() - {CLOUD})

    def are_others_leaving(self) -> bool:
        """Return whether all awaited twins have finished, and all online sites know that."""
        board = self.board
        statuses = filter(None, map(board.get_status, filter(board.is_online, board.members.cards)))
        unfinished = self.find_reachable_twins().intersection(self.list_unfinished_twins())
        return not unfinished and all(status.leaving for status in statuses)

    def find_declined_relays(self, card: SiteCard) -> set[str]:
        """Return the relays between this site and another, if only sites that declined are left."""
        board = self.board
        own = board.members.cards.get(board.site)
        if own is None or card.site == own.site:
            return set()
        routes = [{*one.via} for one in (own, card) if not one.url]
        return set().union(*(route for route in routes if route <= board.declines.keys()))

    def find_stranded_twins(self) -> set[str]:
        """Return the awaited twins that are out of reach, as their declined relays are offline."""
        stranded: set[str] = set()
        for card in self.list_awaited_cards():
            relays = self.find_declined_relays(card)
            if relays and not any(map(self.board.is_online, relays)):
                stranded |= card.seats.keys()
        return stranded

    def find_reachable_twins(self) -> set[str]:
        """Return the awaited participants that have a confirmed card and are not stranded."""
        confirmed = self.board.members.confirmed_participants.keys()
        return (confirmed & self.find_awaited_twins()) - self.find_stranded_twins()

    def group_other_twins_by_site(self, name: str) -> dict[str, list[TwinStatus]]:
        """Return the statuses of the other twins that are running, by site."""
        by_site: dict[str, list[TwinStatus]] = {}
        for other in sorted(self.find_running() - {name, CLOUD}):
            card = self.board.members.find_hosting_site(other)
            status = self.board.get_twin_status(other)
            if card and status:
                by_site.setdefault(card.site, []).append(status)
        return by_site

    def count_rounds_received_from(self, site: str) -> dict[tuple[str, str], int]:
        """Count the rounds in which a site's messages arrived, for each (receiver, sender)."""
        cards = self.board.members.cards
        statuses = filter(None, map(self.board.get_status, cards.keys() - {site}))
        return {
            (receiver, sender): twin.heard[sender]
            for status in statuses
            for receiver, twin in status.twins.items()
            for sender in cards[site].seats
            if sender in twin.heard
        }

    def has_available_partner(self, name: str) -> bool:
        """Return whether a twin has a running or finished partner, or needs no partners."""
        partners = self._find_partners(name)
        return not partners or bool(partners & (self.find_running() | self.find_finished_twins()))

    def is_abandoned(self, name: str) -> bool:
        """Return whether all of a twin's partners are gone, because sites have declined."""
        cards = self.board.members.listed.cards
        partners = self._find_partners(name) & {seat for card in cards for seat in card.seats}
        gone = self.find_stranded_twins()
        gone.update(*(card.seats for card in cards if card.site in self.board.declines))
        return bool(partners) and partners <= gone and not self.has_available_partner(name)

    def _find_partners(self, name: str) -> set[str]:
        receivers = self.outline.receivers
        return {*receivers[name], *(other for other in receivers if name in receivers[other])}

    def list_awaited_participants(self) -> list[str]:
        """Return the participants that must still come online before the first round starts."""
        running = self.find_running()
        if self._is_enough(running) or self._has_begun():
            return []
        return sorted(self.find_reachable_twins() - running)

    def _is_enough(self, names: set[str]) -> bool:
        """Return whether the first round may start with these participants."""
        least = self.outline.start_with
        awaited = self.find_reachable_twins()
        return names >= awaited or len(names - {CLOUD}) >= (least or math.inf)

    def _has_begun(self) -> bool:
        """Return whether the first round has started, without trusting a single remote site."""
        found = {site: self.board.get_status(site) for site in self.board.members.cards}
        twins = {site: status.twins for site, status in found.items() if status}
        begun = {site for site, own in twins.items() if any(t.incarnation for t in own.values())}
        if len(begun) == 1 and self.board.site not in begun:
            # A site that really started has seen enough participants and forwards their statuses.
            return self._is_enough({name for own in twins.values() for name in own})
        return bool(begun)
