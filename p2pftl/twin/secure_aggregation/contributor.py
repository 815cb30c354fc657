"""The rules by which a twin gives a value to a secure sum: once, and to one roster."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from typing import ClassVar

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector
from p2pftl.core.utils.state_codec import join_pieces, pack_state, unpack_state
from p2pftl.twin.secure_aggregation.masking import (
    Roster,
    RosterKey,
    Values,
    Words,
    compute_noise_share,
    count_colluders,
    count_possible_sites,
    mask_values,
)
from p2pftl.twin.twin import Twin

OPEN_CYCLES = 2  # after which an aborted sum is given up, so that its members can release again


@dataclass(frozen=True)
class Total:
    """The result of a sum, as `Summand.summarize` made it."""

    roster: Roster
    values: Vector


@dataclass(frozen=True)
class Contribution:
    """A masked value whose total is not known yet."""

    roster: Roster
    words: Words


@dataclass(frozen=True)
class ContributorState:
    """What a twin has given to sums, and got from them.

    Attributes:
        answered: the latest round whose value it has masked
        offered: the latest round in which it has offered a value
        totals: all of them if they add up, else the latest
    """

    answered: int = -1
    offered: int = -1
    open: Contribution | None = None
    totals: tuple[Total, ...] = ()


CONTRIBUTOR_TYPES = (ContributorState, Contribution, Roster, Total)


class Summand(ABC):
    """What a twin adds to a secure sum, and what it does with the totals.

    Attributes:
        is_cumulative: True if values outlive their round and all totals add up, as statistics of
            batches of patients do; False if each total replaces the last, as a mean model does
    """

    is_cumulative: ClassVar[bool]

    @abstractmethod
    def count_values(self, round: int) -> int:
        """Return the length of the values, and of the total, of a sum in `round`."""

    @abstractmethod
    def has_value(self) -> bool:
        """Return whether the twin has, in its current round, a value that was in no sum."""

    @abstractmethod
    def compute_value(self, noise_share: float) -> Values:
        """Return that value, with this share of the variance of the noise, if there is any."""

    @abstractmethod
    def book(self, now: float, state: bytes) -> bool:
        """Book that value and `state` in the twin's ledger; return False if it is refused."""

    @abstractmethod
    def summarize(self, total: Values, round: int) -> Vector:
        """Return the sum of all values as it is sent back."""

    @abstractmethod
    def adopt(self, now: float, totals: tuple[Total, ...]) -> dict[str, float]:
        """Update the twin's model at the end of a round, and return `Merged.weights`."""


class Contributor:
    """Mask a twin's values, and remember in its ledger what it has answered.

    A masked model is not written to the ledger, for its size. After a crash it is lost, and the
    twin answers no roster of that round.
    """

    def __init__(self, twin: Twin, summand: Summand) -> None:
        assert twin.settings.secure_aggregation is not None
        self.twin, self.summand, self.k = twin, summand, twin.settings.secure_aggregation.k
        self.state = ContributorState()

    def restore(self) -> None:
        """Continue with what the ledger holds."""
        if saved := self.twin.ledger.read_state():
            self.state = unpack_state(saved, CONTRIBUTOR_TYPES)

    def offer(self) -> bool:
        """Return whether the twin offers a value for a new roster of its current round."""
        has_value = self._is_free() and self.summand.has_value()
        if has_value:
            self.state = replace(self.state, offered=self.twin.get_round().number)
        return has_value

    def check_roster(self, roster: Roster) -> None:
        """Raise E430 unless the roster has `k` sites; only confirmed members count."""
        if self.twin.keys.ring.count_sites(roster.names) < self.k:
            problem = f"a roster of fewer than {self.k} sites"
            is_known = all(map(self.twin.keys.knows, roster.names))
            raise MessageError(codes.INVALID_ROSTER if is_known else codes.UNKNOWN_SENDER, problem)

    def answer(self, now: float, roster: Roster) -> Words | None:
        """Return the twin's masked value for a roster that names it; None if it may give none."""
        twin = self.twin
        state = self.state
        if state.open and state.open.roster == roster:
            return state.open.words
        number = dict(roster.members)[twin.name]
        current = twin.get_round().number
        oldest = state.answered + 1 if self.summand.is_cumulative else current
        ring = twin.keys.ring
        if not (
            oldest <= number <= current
            and all(map(twin.keys.knows, roster.names))
            and ring.count_sites(roster.names) >= self.k
            and self._is_free()
            and (self.summand.has_value() or self._has_left_to_sibling(roster))
        ):
            return None
        colluders = count_colluders(count_possible_sites(twin.settings.everyone, ring))
        noise_share = compute_noise_share(roster, twin.name, ring, colluders)
        for _ in self._list_siblings(roster):  # each of the others may book common patients first
            values = self.summand.compute_value(noise_share)
            contribution = Contribution(roster, mask_values(values, roster, twin.keys, colluders))
            state = replace(state, answered=current, open=contribution)
            if self.summand.book(now, self._pack(state)):
                self.state = state
                return contribution.words
        return None

    def lacks(self, key: RosterKey) -> bool:
        """Return whether the total with this key would be new."""
        return all(total.roster.key != key for total in self.state.totals)

    def add_total(self, total: Total) -> bool:
        """Keep a total; return False if one of its values is in another total."""
        state = self.state
        earlier = state.totals if self.summand.is_cumulative else ()
        if any({*total.roster.members} & {*other.roster.members} for other in earlier):
            return False
        totals = tuple(sorted((*earlier, total), key=lambda one: one.roster.key))
        is_closed = state.open is not None and state.open.roster == total.roster
        self._replace(replace(state, open=None if is_closed else state.open, totals=totals))
        return True

    def drop_expired(self) -> None:
        """Give up a contribution whose sum will not be completed; its value stays used."""
        if self.state.open is None:
            return
        roster = self.state.open.roster
        cycle = self.twin.settings.cycle
        age = self.twin.get_round().number - self.state.answered
        is_old = 0 < OPEN_CYCLES * cycle <= age if self.summand.is_cumulative else age > 0
        if is_old or not all(map(self.twin.keys.knows, roster.names)):
            self._replace(replace(self.state, open=None))

    def _is_free(self) -> bool:
        return self.state.open is None and self.twin.get_round().number > self.state.answered

    def _list_siblings(self, roster: Roster) -> list[str]:
        """Return the members of the twin's own site, the twin among them."""
        ring = self.twin.keys.ring
        return [n for n in roster.names if ring.get_site(n) == ring.get_site(self.twin.name)]

    def _has_left_to_sibling(self, roster: Roster) -> bool:
        """Return whether the patients that it offered are in the sum through another twin.

        It then adds an empty batch; a refusal would waste the batches of all members.
        """
        has_offered = self.summand.is_cumulative and self.state.offered > self.state.answered
        return has_offered and len(self._list_siblings(roster)) > 1

    def _replace(self, state: ContributorState) -> None:
        if self.summand.is_cumulative:
            self.twin.ledger.write_state(self._pack(state))
        self.state = state

    def _pack(self, state: ContributorState) -> bytes:
        durable = state if self.summand.is_cumulative else ContributorState(state.answered)
        return bytes(join_pieces(pack_state(durable)))
