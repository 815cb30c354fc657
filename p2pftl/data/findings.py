"""Count by reason what a reader skipped, changed or guessed, without quoting headers."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from p2pftl import codes
from p2pftl.errors import DataError

_SET_ASIDE = "only CT slices of patients are read, not "


@dataclass(frozen=True, order=True)
class Reason:
    """Reason why an image was skipped or changed.

    Attributes:
        code: error code, "E3xx"
        text: the words after "12 of 340 slices", such as "left out: scouts"
    """

    code: str
    text: str


@dataclass(frozen=True)
class Finding:
    """A note about the data.

    Attributes:
        code: error code, "E3xx"
        count: number of files, slices, series or patients with it
        total: their number in all, 0 if the note counts nothing
        unit: what is counted, in the plural
    """

    code: str
    problem: str
    count: int = 1
    total: int = 0
    unit: str = ""

    def __str__(self) -> str:
        share = f"{self.count} of {self.total} {self.unit} " if self.total else ""
        return f"{self.code} {share}{self.problem}"


class NotASliceError(DataError):
    """A valid file that is not a patient's CT slice. Folder readers skip it."""


@dataclass(frozen=True)
class Fault:
    """A DataError without its place, as the cache stores it."""

    code: str
    problem: str
    fix: str
    is_other_kind: bool

    @classmethod
    def from_error(cls, error: DataError) -> Fault:
        return cls(error.code, error.problem, error.fix, isinstance(error, NotASliceError))

    def to_error(self, where: str) -> DataError:
        kind = NotASliceError if self.is_other_kind else DataError
        return kind(self.code, self.problem, where=where, fix=self.fix)


def make_not_a_slice_error(kind: str, where: str) -> NotASliceError:
    """Return the error for a file of another `kind`, in the plural, such as "scouts"."""
    return NotASliceError(
        codes.NOT_A_CT_SLICE, _SET_ASIDE + kind, where=where, fix="give a CT slice"
    )


def explain_omission(error: DataError, broken: str = "skip") -> Reason:
    """Return why a file is left out, in words that all files with this fault share.

    Args:
        error: what reading the file raised
        broken: "refuse" to accept only a file that is sound, but no slice

    Raises:
        DataError: `error`, if it is not accepted
    """
    if broken == "refuse" and not isinstance(error, NotASliceError):
        raise error
    fault = re.sub(r"(: \d|; allowed).*", "", error.problem.removeprefix(_SET_ASIDE))
    return Reason(error.code, f"left out: {fault}")


def make_empty_error(thing: str, omissions: Iterable[Reason], where: str) -> DataError:
    """Return the error for data of which every `thing` was left out, with the main reasons."""
    reasons = "; ".join(f"{n} {why.text}" for why, n in Counter(omissions).most_common(8))
    return DataError(codes.DATA_NOT_FOUND, f"no usable {thing}: {reasons}", where=where)


def count_reasons(reasons: Iterable[Reason], total: int, unit: str) -> tuple[Finding, ...]:
    """Return a finding for each reason, with the number of times that it is given.

    Args:
        reasons: one for each thing that it concerns
        total: number of all things
        unit: what they are, in the plural
    """
    counts = sorted(Counter(reasons).items())
    return tuple(Finding(why.code, why.text, count, total, unit) for why, count in counts)
