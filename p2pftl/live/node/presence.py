"""Decide from the statuses who takes part, and so who is worth waiting for."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass

from p2pftl.live.membership.federation_file import Outline
from p2pftl.live.network.status import StatusBoard, TwinStatus
from p2pftl.topology.graph import CLOUD

RUNNING = ("ready", "training", "waiting", "alone", "idle")


@dataclass(frozen=True)
class Presence:
    """The participants of a federation, as one site sees them now."""

    board: StatusBoard
    outline: Outline

    def find_running(self, states: Container[str] = RUNNING) -> set[str]:
        """Return the participants that can take a message and will send one."""
        sites = filter(self.board.is_present, self.board.members.cards)
        statuses = filter(None, map(self.board.get_status, sites))
        return {n for s in statuses for n, twin in s.twins.items() if twin.state in states}

    def find_serving(self) -> set[str]:
        """Return the twins that are done, but whose site is present: they can still reply."""
        return self.find_running(("done",))

    def find_done(self) -> set[str]:
        """Return the twins that have finished their rounds, whether or not they are present."""
        statuses = filter(None, map(self.board.get_status, self.board.members.cards))
        return {n for s in statuses for n, twin in s.twins.items() if twin.state == "done"}

    def list_unfinished(self) -> list[str]:
        """Return the twins of members that have rounds left."""
        return sorted(self.board.members.seats.keys() - self.find_done() - {CLOUD})

    def list_others(self, name: str) -> list[TwinStatus]:
        """Return the statuses of the other twins that are running."""
        return [*filter(None, map(self.board.get_twin, self.find_running() - {name, CLOUD}))]

    def has_company(self, name: str) -> bool:
        """Return whether a round of this twin has a point: a partner is there, or none will be."""
        receivers = self.outline.receivers
        partners = {*receivers[name], *(other for other in receivers if name in receivers[other])}
        return not partners or bool(partners & (self.find_running() | self.find_done()))

    def list_awaited(self) -> list[str]:
        """Return the participants that the first round waits for; none if it may start."""
        seats, running = self.board.members.seats, self.find_running()
        twins = filter(None, map(self.board.get_twin, seats))
        has_begun = any(twin.incarnation for twin in twins)
        is_enough = len(running - {CLOUD}) >= (self.outline.start_with or len(seats) + 1)
        return [] if has_begun or is_enough else sorted(seats.keys() - running)
