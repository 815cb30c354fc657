"""Wire format of the secure-sum messages.

    header length u32 | header (msgpack) | masked values or total

Twins are encoded as indices into the sorted list of all twin names.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgpack
import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.core.events import SecureSumAborted
from p2pftl.twin.interfaces import Bytes
from p2pftl.twin.secure_aggregation.masking import Roster, RosterKey
from p2pftl.twin.spanning_tree import LAST_ATTEMPT

MAX_ROUND = 2**31

Wave = tuple[int, str]
"""Identifier of a tree: the zero-based attempt, and the root's name ("" if not yet known)."""
NO_WAVE: Wave = (0, "")


# Stages of an attempt, in order.
CALLING = 0  # waiting for the neighbours' replies to the roll call
PRESENT = 1  # waiting for the roster
SUMMING = 2  # waiting for the children's masked values
SENT = 3  # waiting for the total
OVER = 4  # finished

# Reasons for aborting a sum. Messages encode a reason by its position in REASONS.
FEW_SITES = "too few sites have a value"
SILENT = "a member fell silent"
REFUSED = "a member has no value for the roster"
UNCANCELLED = "the masks did not cancel"
ABANDONED = "a member has abandoned the sum"
REASONS = (FEW_SITES, SILENT, REFUSED, UNCANCELLED, ABANDONED)


@dataclass(frozen=True)
class SecureSumOutcome:
    """The outcome of a secure sum. `reason` is one of `REASONS` if it was aborted, else ""."""

    reason: str = ""
    silent: tuple[str, ...] = ()

    def describe_abort(self, t: float, twin: str, round: int) -> SecureSumAborted:
        """Build the event that reports an aborted secure sum."""
        return SecureSumAborted(t=t, twin=twin, round=round, reason=self.reason, silent=self.silent)


@dataclass(frozen=True)
class SubtreeAvailability:
    """A subtree's report of which twins can contribute to a secure sum.

    Attributes:
        offers: twins with a value that no sum has used yet
        open: a roster for which some twins have masked a value without receiving the total
        bound: the twins that have masked a value for `open`, or can add an empty batch to it
        present: number of awaited twins in the subtree, with or without a value
    """

    offers: tuple[str, ...] = ()
    open: Roster | None = None
    bound: tuple[str, ...] = ()
    present: int = 0


@dataclass(frozen=True)
class TreeSumStatus:
    """A message that reports a twin's position and progress in the tree to a neighbour.

    Attributes:
        is_child: whether the sender is a child of the receiver
        asks: whether the sender requests the totals that it lacks
        totals: keys of the totals that the sender has
    """

    round: int
    wave: Wave = NO_WAVE
    stage: int = CALLING
    is_child: bool = False
    asks: bool = False
    totals: tuple[RosterKey, ...] = ()
    call: SubtreeAvailability = field(default_factory=SubtreeAvailability)
    roster: Roster | None = None
    outcome: SecureSumOutcome = field(default_factory=SecureSumOutcome)


class SecureSumSerializer:
    """Serialiser for secure-sum messages. Malformed payloads raise `MessageError` E414.

    Args:
        everyone: names of all twins, sorted
    """

    def __init__(self, everyone: Sequence[str]) -> None:
        self._names = dict(enumerate(everyone))
        self._places = {name: place for place, name in self._names.items()}

    def pack_status(self, status: TreeSumStatus, body: npt.NDArray[Any] | None = None) -> Bytes:
        """Serialise a status, optionally followed by the masked sum of a subtree."""
        call = status.call
        head = (
            status.round, status.wave[0], self._number(filter(None, status.wave[1:])),
            status.stage, status.is_child, status.asks, status.totals,
            self._number(call.offers), self._number_roster(call.open), self._number(call.bound),
            call.present, self._number_roster(status.roster), self._number_outcome(status.outcome),
        )  # fmt: skip
        return _join(head, body)

    def read_status(self, payload: Bytes) -> tuple[TreeSumStatus, Bytes]:
        """Parse a status from a payload, and return it with the remaining bytes."""
        return _split(payload, self._parse_status)

    def pack_member_list(self, roster: Roster, body: npt.NDArray[Any] | None = None) -> Bytes:
        """Serialise a secure sum's member list, optionally with masked values or the result."""
        return _join(self._number_roster(roster), body)

    def read_member_list(self, payload: Bytes) -> tuple[Roster, Bytes]:
        """Parse a secure sum's member list, and return it with the payload's remaining bytes."""
        return _split(payload, self._parse_roster)

    def pack_outcome(self, outcome: SecureSumOutcome) -> Bytes:
        """Serialise the reason why a secure sum was aborted."""
        return _join(self._number_outcome(outcome), None)

    def read_outcome(self, payload: Bytes) -> SecureSumOutcome:
        """Parse the reason why a secure sum was aborted."""
        return _split(payload, self._parse_outcome)[0]

    def _number(self, names: Iterable[str]) -> list[int]:
        return [self._places[name] for name in names]

    def _number_roster(self, roster: Roster | None) -> list[tuple[int, int]]:
        return [(self._places[name], number) for name, number in roster.members] if roster else []

    def _number_outcome(self, outcome: SecureSumOutcome) -> tuple[int, list[int]]:
        return ("", *REASONS).index(outcome.reason), self._number(outcome.silent)

    def _parse_status(self, head: Any) -> TreeSumStatus:
        number, attempt, root, stage, is_child, asks, totals = head[:7]
        offers, open, bound, present, roster, outcome = head[7:]
        if any(type(digest) is not bytes for _, digest in totals):
            raise TypeError
        return TreeSumStatus(
            _parse_number(number, MAX_ROUND),
            (_parse_number(attempt, LAST_ATTEMPT + 1), (*self._parse_names(root), "")[0]),
            _parse_number(stage, OVER + 1),
            bool(is_child),
            bool(asks),
            tuple((_parse_number(number, MAX_ROUND), digest) for number, digest in totals),
            SubtreeAvailability(
                self._parse_names(offers),
                self._parse_roster(open) if open else None,
                self._parse_names(bound),
                _parse_number(present, MAX_ROUND),
            ),
            self._parse_roster(roster) if roster else None,
            self._parse_outcome(outcome),
        )

    def _parse_names(self, places: Any) -> tuple[str, ...]:
        if list(places) != sorted(set(places)):
            raise ValueError
        return tuple(self._names[place] for place in places)

    def _parse_roster(self, entries: Any) -> Roster:
        places, numbers = zip(*entries, strict=True)
        rounds = (_parse_number(number, MAX_ROUND) for number in numbers)
        return Roster(tuple(zip(self._parse_names(places), rounds, strict=True)))

    def _parse_outcome(self, head: Any) -> SecureSumOutcome:
        reason, silent = head
        index = _parse_number(reason, len(REASONS) + 1)
        return SecureSumOutcome(("", *REASONS)[index], self._parse_names(silent))


def read_array(body: Bytes, dtype: str, size: int) -> npt.NDArray[Any]:
    """Interpret message bytes as an array, or raise E414 if they do not hold `size` values."""
    if body.nbytes != size * np.dtype(dtype).itemsize:
        raise MessageError(
            codes.INVALID_PAYLOAD, "the secure-sum message has the wrong number of values"
        )
    return body.view(dtype)


def _parse_number(value: object, limit: int) -> int:
    if type(value) is not int or not 0 <= value < limit:
        raise ValueError
    return value


def _join(head: object, body: npt.NDArray[Any] | None) -> Bytes:
    packed = msgpack.packb(head)
    prefix = len(packed).to_bytes(4, "big") + packed
    if body is None:
        return np.frombuffer(prefix, np.uint8)
    prefix += bytes(-len(prefix) % 8)  # so that the numbers are aligned
    ordered = body.astype(body.dtype.newbyteorder("<"), copy=False)
    return np.concatenate((np.frombuffer(prefix, np.uint8), ordered.view(np.uint8)))


def _split[T](payload: Bytes, parse: Callable[[Any], T]) -> tuple[T, Bytes]:
    end = 4 + int.from_bytes(payload[:4].tobytes(), "big")
    try:
        head = parse(msgpack.unpackb(payload[4:end].tobytes(), use_list=False))
    except TypeError, ValueError, LookupError, msgpack.UnpackException:
        raise MessageError(codes.INVALID_PAYLOAD, "the secure-sum message is malformed") from None
    return head, payload[end + -end % 8 :]
