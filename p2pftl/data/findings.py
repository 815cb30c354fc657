"""Count by reason what a reader skipped, changed or guessed, without quoting headers."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Literal, TypeVar, get_args

from p2pftl.core import codes
from p2pftl.core.errors import DataError

Unit = Literal["files", "slices", "images"]
_Result = TypeVar("_Result")
_SET_ASIDE = "only CT slices of patients are read, not "


@dataclass(frozen=True, order=True)
class Reason:
    """Why an image was skipped or changed: a code, and the words after "12 of 340 slices"."""

    code: str
    text: str


@dataclass(frozen=True)
class DataWarning:
    """A note about the data: `count` of `total` `unit` (a plural) have a problem, if counted."""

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


def unwrap(result: _Result | DataError) -> _Result:
    """Return a result of `DecodeCache.index`, or raise it if it is an error."""
    if isinstance(result, DataError):
        raise result
    return result


def count_reasons(reasons: Iterable[Reason], total: int, unit: str) -> tuple[DataWarning, ...]:
    """Return a finding for each reason, which is given once for each of the `unit` it concerns."""
    counts = sorted(Counter(reasons).items())
    return tuple(DataWarning(why.code, why.text, count, total, unit) for why, count in counts)


@dataclass
class Notes:
    """All that reading one data set has left out, changed or guessed.

    Attributes:
        broken: "skip" counts every bad file; "refuse" only those that are sound, but no slice
        totals: number of all files, slices or images
    """

    broken: str = "skip"
    totals: Counter[Unit] = field(default_factory=Counter)
    reasons: dict[Unit, list[Reason]] = field(
        default_factory=lambda: {unit: [] for unit in get_args(Unit)}
    )
    findings: list[DataWarning] = field(default_factory=list)

    def leave_out(self, unit: Unit, error: DataError, count: int = 1) -> None:
        """Count an error in words that all files with it share, or raise it as `broken` says."""
        if self.broken == "refuse" and not isinstance(error, NotASliceError):
            raise error
        fault = re.sub(r"(: \d|; allowed).*", "", error.problem.removeprefix(_SET_ASIDE))
        self.reasons[unit] += [Reason(error.code, f"left out: {fault}")] * count

    @contextmanager
    def skipping(self, unit: Unit, count: int = 1) -> Iterator[None]:
        """Pass a DataError that ends the block to `leave_out`."""
        try:
            yield
        except DataError as error:
            self.leave_out(unit, error, count)

    def add_share(self, code: str, problem: str, count: int, total: int, unit: str) -> None:
        """Add a finding, unless `count` is 0."""
        if count:
            self.findings.append(DataWarning(code, problem, count, total, unit))

    def make_empty_error(self, thing: str, where: str, fix: str = "") -> DataError:
        """Return the error for data of which every `thing` was left out, with the main reasons."""
        counts = Counter(why for reasons in self.reasons.values() for why in reasons)
        text = "; ".join(f"{n} {why.text}" for why, n in counts.most_common(8))
        return DataError(codes.DATA_NOT_FOUND, f"no usable {thing}: {text}", where=where, fix=fix)

    def format(self, others: Iterable[DataWarning] = ()) -> tuple[str, ...]:
        """Return the text of the counted reasons, of `others`, and of `findings`."""
        counted = [count_reasons(own, self.totals[u], u) for u, own in self.reasons.items()]
        return tuple(str(note) for part in (*counted, others, self.findings) for note in part)
