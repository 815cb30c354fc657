"""Ensure that a twin contributes each value to at most one secure sum.

If the same values entered a sum over (A, B, C) and a sum over (A, B, C, D), the difference would
reveal D's value. A twin therefore masks each value for only one *roster*, the list of a sum's
members. It records this in its ledger before sending, so the rule survives a crash. When asked
again for the same roster, it sends the same bytes.

A contribution is *open* until its total arrives. Meanwhile the twin offers no new value. A masked
model expires with its round, but masked statistics stay open for as long as their sum can complete.
Twins of the same site are *siblings*. They may have patients in common, and count as one site
towards the minimum `k`.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from typing import ClassVar

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector
from p2pftl.core.utils.state_codec import join_byte_chunks, pack_state, unpack_state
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


@dataclass(frozen=True)
class Total:
    """The result of a secure sum, with the list of twins that contributed.

    Attributes:
        members: the twins whose data are in it, or None if that is not proven. Each twin works this
            out once, when it stores the total, because the members' keys can change later.
    """

    roster: Roster
    values: Vector
    members: tuple[str, ...] | None = None


@dataclass(frozen=True)
class Contribution:
    """A twin's masked input to a secure sum that has not completed yet."""

    roster: Roster
    words: Words


@dataclass(frozen=True)
class ContributorState:
    """A twin's pending contribution to a secure sum, and the results that it has received.

    Attributes:
        answered: the latest round in which the twin masked a value
        offered: the latest round in which the twin offered a value
        totals: all totals if the summand is cumulative, otherwise only the latest
        received: the round in which the twin stored its latest total
        totals_at_answer: the number of totals that the twin held when it last masked a value
    """

    answered: int = -1
    offered: int = -1
    open: Contribution | None = None
    totals: tuple[Total, ...] = ()
    received: int = -1
    totals_at_answer: int = -1


CONTRIBUTOR_TYPES = (ContributorState, Contribution, Roster, Total)


class SecureSumInput(ABC):
    """Interface that supplies a twin's input to a secure sum and applies the result.

    Attributes:
        is_cumulative: True if values outlive their round and all totals add up, as statistics of
            batches of patients do; False if each total replaces the last, as a mean model does
        needed_sums: the number of totals that a twin waits for, see `ProtocolSettings.awaited`
    """

    is_cumulative: ClassVar[bool]
    needed_sums: ClassVar[int] = 1

    @property
    def has_noise(self) -> bool:
        """Whether differential privacy protects a total, however few sites add patients."""
        return False

    def list_members(self, total: Total) -> tuple[str, ...] | None:
        """Return the twins whose data are in a new total, or None if that is not proven."""
        return total.roster.names

    def get_mask_derivation_context(self) -> bytes:
        """Return the bytes that all members must share for their next pairwise masks to cancel."""
        return b""

    @abstractmethod
    def get_vector_length(self, round: int) -> int:
        """Return the length of the vectors that are summed in `round`."""

    @abstractmethod
    def has_value(self) -> bool:
        """Return whether the twin has an input that no secure sum has used yet."""

    @abstractmethod
    def compute_value(self, roster: Roster, noise_share: float) -> Values:
        """Compute the twin's vector for the secure sum, with its share of any privacy noise."""

    @abstractmethod
    def record_in_ledger(self, now: float, state: bytes) -> bool:
        """Record the twin's contribution in the privacy ledger, and return False if refused."""

    @abstractmethod
    def convert_unmasked_sum(self, total: Values, round: int) -> Vector:
        """Convert the unmasked sum into the result that is sent back to the twins."""

    @abstractmethod
    def apply_sums_to_model(self, now: float, totals: tuple[Total, ...]) -> dict[str, float]:
        """Apply the secure sums to the twin's model, and return the merge weights to report."""


class Contributor:
    """Masks a twin's inputs to secure sums, and records each contribution in the ledger.

    A masked model is too large to store in the ledger. It is lost in a crash, and the twin then
    contributes to no further sum in that round.

    Attributes:
        has_offer: whether the value that the twin had at the last roll call is still unused. None
            before the first roll call.
    """

    def __init__(self, twin: Twin, summand: SecureSumInput) -> None:
        assert twin.settings.secure_aggregation is not None
        self.twin = twin
        self.summand = summand
        self.k = twin.settings.secure_aggregation.k
        self.state = ContributorState()
        self.has_offer: bool | None = None

    def restore(self) -> None:
        """Restore the contributor's state from the twin's ledger."""
        self.state = self.read_saved_state()

    def read_saved_state(self) -> ContributorState:
        """Return the state in the twin's ledger, or the current one if none was saved."""
        saved = self.twin.ledger.read_state()
        return unpack_state(saved, CONTRIBUTOR_TYPES) if saved else self.state

    def volunteer_for_round(self) -> bool:
        """Volunteer this twin for the round's secure sum; return False if it cannot take part."""
        has_value = self._is_free() and self.summand.has_value()
        if has_value:
            self._replace(replace(self.state, offered=self.twin.get_round().number))
        self.has_offer = has_value
        return has_value

    def check_secure_sum_members(self, roster: Roster) -> None:
        """Reject a secure sum with fewer than `k` sites (E430, or E405 if a member is unknown)."""
        if self.twin.keys.ring.count_sites(roster.names) < self.k:
            problem = f"the secure sum's list of contributors has fewer than {self.k} sites"
            is_known = all(map(self.twin.keys.has_public_keys, roster.names))
            raise MessageError(codes.INVALID_ROSTER if is_known else codes.UNKNOWN_SENDER, problem)

    def answer(self, now: float, roster: Roster) -> Words | None:
        """Return the twin's masked input to a secure sum, or None if it must not contribute."""
        twin = self.twin
        state = self.state
        # A repeated request gets the same bytes, which reveals nothing new.
        if state.open and state.open.roster == roster:
            return state.open.words
        number = dict(roster.members)[twin.name]
        current = twin.get_round().number
        oldest = state.answered + 1 if self.summand.is_cumulative else current
        ring = twin.keys.ring
        if not (
            oldest <= number <= current
            and all(map(twin.keys.has_public_keys, roster.names))
            and ring.count_sites(roster.names) >= self.k
            and self._is_free()
            and (self.summand.has_value() or self._may_add_empty_batch(roster))
        ):
            return None
        colluders = count_colluders(count_possible_sites(twin.settings.everyone, ring))
        noise_share = compute_noise_share(roster, twin.name, ring, colluders)
        subject = self.summand.get_mask_derivation_context()
        # Retry, because each sibling may release common patients first, so that the ledger refuses.
        for _ in self._list_siblings(roster):
            values = self.summand.compute_value(roster, noise_share)
            contribution = Contribution(
                roster, mask_values(values, roster, twin.keys, colluders, subject)
            )
            state = replace(
                state, answered=current, open=contribution, totals_at_answer=len(state.totals)
            )
            if self.summand.record_in_ledger(now, self._pack(state)):
                self.state = state
                self.has_offer = False
                return contribution.words
        return None

    def is_missing_result(self, key: RosterKey) -> bool:
        """Return whether the twin has yet to receive the result of the sum identified by `key`."""
        return all(total.roster.key != key for total in self.state.totals)

    def store_sum_result(self, total: Total) -> bool:
        """Store a secure sum's result, or return False if that would count an input twice."""
        state = self.state
        earlier = state.totals if self.summand.is_cumulative else ()
        if any({*total.roster.members} & {*other.roster.members} for other in earlier):
            return False
        total = replace(total, members=self.summand.list_members(total))
        totals = tuple(sorted((*earlier, total), key=lambda one: one.roster.key))
        is_closed = state.open is not None and state.open.roster == total.roster
        state = replace(state, received=self.twin.get_round().number)
        self._replace(replace(state, open=None if is_closed else state.open, totals=totals))
        return True

    @property
    def has_all_awaited_sums(self) -> bool:
        """Whether the twin holds the result of every sum that it waits for."""
        return len(self.state.totals) >= self.summand.needed_sums

    @property
    def has_offered_unmasked_batch(self) -> bool:
        """Whether the twin has offered a batch for a secure sum, but has not masked it yet."""
        return self.summand.is_cumulative and self.state.offered > self.state.answered

    def has_abandoned_sum(self, roster: Roster) -> bool:
        """Return whether the twin can never again contribute to an unfinished sum of batches."""
        state = self.state
        is_open = state.open is not None and state.open.roster == roster
        is_past = dict(roster.members)[self.twin.name] <= state.answered
        is_unfinished = self.summand.is_cumulative and self.is_missing_result(roster.key)
        return is_past and is_unfinished and not is_open

    def list_removed_members(self) -> tuple[str, ...]:
        """Return the members of the open sum that have left the federation."""
        names = self.state.open.roster.names if self.state.open else ()
        # An awaited twin without keys has a new site card, which the operator can still confirm.
        awaited = self.twin.settings.awaited or ()
        has_keys = self.twin.keys.has_public_keys
        return tuple(name for name in names if not has_keys(name) and name not in awaited)

    def drop_expired_contribution(self) -> None:
        """Abandon the open contribution if its sum can no longer complete."""
        if self.state.open is None:
            return
        roster = self.state.open.roster
        if self.summand.is_cumulative:  # a member of a later sum never answers an earlier roster
            is_outdated = any(
                total.roster.round >= roster.round and set(total.roster.names) & set(roster.names)
                for total in self.state.totals
            )
        else:
            is_outdated = self.twin.get_round().number > self.state.answered
        if is_outdated or self.list_removed_members():
            self.abandon_sum(roster)

    def abandon_sum(self, roster: Roster) -> None:
        """Discard the twin's masked input to a secure sum, if any. That input is never reused."""
        if self.state.open and self.state.open.roster == roster:
            self._replace(replace(self.state, open=None))

    def _is_free(self) -> bool:
        if self.twin.ledger.has_lost_release():
            return False
        return self.state.open is None and self.twin.get_round().number > self.state.answered

    def _list_siblings(self, roster: Roster) -> list[str]:
        """Return the secure sum's members that run at this twin's site, including this twin."""
        ring = self.twin.keys.ring
        return [n for n in roster.names if ring.get_site(n) == ring.get_site(self.twin.name)]

    def _may_add_empty_batch(self, roster: Roster) -> bool:
        """Return whether the twin may add only its noise, in place of a batch that it offered.

        Refusing would waste all members' batches. Either a sibling has released the same patients,
        or the twin is no longer awaited. Without noise, `k` sites with patients must remain.
        """
        if not self.has_offered_unmasked_batch:
            return False
        if len(self._list_siblings(roster)) > 1:
            return True
        awaited = self.twin.settings.awaited
        if awaited is None or self.twin.name in awaited:
            return False
        remaining = self.twin.keys.ring.count_sites(awaited.intersection(roster.names))
        return remaining >= self.k or self.summand.has_noise

    def _replace(self, state: ContributorState) -> None:
        if self.summand.is_cumulative:
            self.twin.ledger.write_state(self._pack(state))
        self.state = state

    def _pack(self, state: ContributorState) -> bytes:
        durable = state if self.summand.is_cumulative else ContributorState(state.answered)
        return bytes(join_byte_chunks(pack_state(durable)))
