"""Collect warnings about skipped, changed or uncertain data, without quoting headers."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from statistics import mode
from typing import Literal, get_args

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.findings import Level
from p2pftl.data.faults import (
    Fault,
    format_fault_list,
    strip_file_specific_details,
    summarize_faults,
)

Unit = Literal["lines", "files", "slices", "images", "volumes", "cases"]
IMPORT_COMMAND = "`p2pftl import SCENARIO.yaml` (at a site, site.yaml)"
_SET_ASIDE = "only CT slices of patients are read, not "
_GRAVE_MARKS = (
    codes.TOO_FEW_CLASSES,
    codes.SCANNER_MISMATCH,
    codes.IMPLAUSIBLE_HU,
    codes.COLOUR_LOST,
    "scores are optimistic",  # E305 and E306 also stand for harmless notes
)


@dataclass(frozen=True, order=True)
class SkipReason:
    """The reason why an image was skipped or changed, as an error code and a text.

    The text completes a phrase such as "12 of 340 slices".
    """

    code: str
    text: str


@dataclass(frozen=True)
class DataWarning:
    """A warning about the data, optionally with the number of affected items.

    If `total` is not 0, the text starts with "`count` of `total` `unit`", where `unit` is a plural
    noun.
    """

    code: str
    problem: str
    count: int = 1
    total: int = 0
    unit: str = ""

    def __str__(self) -> str:
        affected = f"{self.count} of {self.total} {self.unit} " if self.total else ""
        return f"{self.code} {affected}{self.problem}"


class NotASliceError(DataError):
    """Raised for a valid file that is not a patient's CT slice. Folder readers skip it."""


@dataclass(frozen=True)
class CachedDataError:
    """A cacheable copy of a `DataError` that omits where the error occurred."""

    code: str
    problem: str
    fix: str
    is_other_kind: bool

    @classmethod
    def from_error(cls, error: DataError) -> CachedDataError:
        """Convert a DataError for caching, dropping its location."""
        return cls(error.code, error.problem, error.fix, isinstance(error, NotASliceError))

    def to_error(self, where: str) -> DataError:
        """Rebuild the original error with `where` as its location."""
        kind = NotASliceError if self.is_other_kind else DataError
        return kind(self.code, self.problem, where=where, fix=self.fix)


def classify_note(note: str) -> Level:
    """Return the level of a note on the data, which is the same in `new` and in a run."""
    return Level.WARNING if any(mark in note for mark in _GRAVE_MARKS) else Level.NOTE


def make_not_a_slice_error(kind: str, where: str) -> NotASliceError:
    """Build the error for a file that is not a CT slice.

    `kind` is a plural noun, such as "scouts".
    """
    return NotASliceError(
        codes.NOT_A_CT_SLICE, _SET_ASIDE + kind, where=where, fix="give a CT slice"
    )


def make_import_error(problem: str, where: str, otherwise: str = "") -> DataError:
    """Build the error E335 for data that can be read only by a guess, which no run makes.

    Args:
        otherwise: another remedy than the import, if there is one
    """
    fix = f"{IMPORT_COMMAND} writes a table of the cases, and sets it in that file"
    if otherwise:
        fix += f"; or {otherwise}"
    return DataError(codes.AMBIGUOUS_LAYOUT, problem, where=where, fix=fix)


def make_unnamed_rows_error(where: str) -> DataError:
    """Build the objection E306 to data in which only some rows name their patient or study."""
    problem = "only some images name a patient, but differential privacy needs all or none"
    fix = "name the patient of every image"
    return DataError(codes.PATIENT_IDENTITY, problem, where=where, fix=fix)


def raise_if_error[Result](result: Result | DataError) -> Result:
    """Return `result` unchanged, or raise it if it is a DataError."""
    if isinstance(result, DataError):
        raise result
    return result


def summarize_skip_reasons(
    reasons: Iterable[SkipReason], total: int, unit: str
) -> tuple[DataWarning, ...]:
    """Count equal reasons, and return one warning per distinct reason.

    `reasons` has one entry per affected item.
    """
    counts = sorted(Counter(reasons).items())
    return tuple(DataWarning(why.code, why.text, count, total, unit) for why, count in counts)


@dataclass
class WarningCollector:
    """A collector for the warnings and faults that arise while one data set is read.

    A reader passes each fault to `record_fault` and continues without the faulty data, so that
    one error can report all faults.

    Attributes:
        broken: "skip" turns the faults into warnings. With "refuse", `raise_collected_errors`
            raises them.
        save_fault_list: see `DecodeCache.save_fault_list`. By default no list is saved.
        totals: total number of items of each unit
        skipped: the faults of files that only give a warning
        objections: the ways in which one row has affected another. Differential privacy refuses
            such a cohort, even with "skip". Other runs ignore this list.
    """

    broken: str = "skip"
    save_fault_list: Callable[[bytes], Path | None] | None = None
    totals: Counter[Unit] = field(default_factory=Counter)
    reasons: dict[Unit, list[SkipReason]] = field(
        default_factory=lambda: {unit: [] for unit in get_args(Unit)}
    )
    findings: list[DataWarning] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    skipped: list[Fault] = field(default_factory=list)
    objections: list[DataError] = field(default_factory=list)

    def record_fault(
        self,
        unit: Unit,
        error: DataError,
        count: int = 1,
        *,
        file: Path | None = None,
        other_file: Path | None = None,
    ) -> None:
        """Record that `count` items are left out because of `error`. See `Fault` for the files.

        A NotASliceError is only a warning, even under the setting `broken: refuse`.
        """
        if self.broken == "refuse" and not isinstance(error, NotASliceError):
            self.faults.append(Fault(error, file, other_file))
        elif file:
            self.skipped.append(Fault(error.with_traceback(None), file, other_file))
        problem = strip_file_specific_details(error.problem.removeprefix(_SET_ASIDE))
        self.reasons[unit] += [SkipReason(error.code, f"left out: {problem}")] * count

    def record_conflict(
        self,
        error: DataError,
        count: int = 1,
        *,
        file: Path | None = None,
        other_file: Path | None = None,
    ) -> None:
        """Record a fault of `count` lines that depends on other lines, and so is an objection."""
        self.record_fault("lines", error, count, file=file, other_file=other_file)
        self.objections.append(error)

    @contextmanager
    def skip_on_error(
        self,
        unit: Unit,
        count: int = 1,
        *,
        file: Path | None = None,
        other_file: Path | None = None,
    ) -> Iterator[None]:
        """Catch a `DataError` in the `with` block, and record the item as left out."""
        try:
            yield
        except DataError as error:
            self.record_fault(unit, error, count, file=file, other_file=other_file)

    def raise_collected_errors(self) -> None:
        """Raise one DataError for all collected errors, unless the scenario sets `broken: skip`.

        Call this before a check that could fail only because faulty data were left out.
        `format_warnings` and `make_no_usable_data_error` call it too, so no fault is lost.
        """
        if not self.faults:
            return
        list_file = None
        if self.save_fault_list:
            list_file = self.save_fault_list(format_fault_list(self.faults))
        raise summarize_faults(self.faults, list_file)

    def add_counted_warning(
        self, code: str, problem: str, count: int, total: int, unit: str
    ) -> None:
        """Add a warning that `count` of `total` items have a problem, unless `count` is 0."""
        if count:
            self.findings.append(DataWarning(code, problem, count, total, unit))

    def make_no_usable_data_error(self, thing: str, where: str, fix: str = "") -> DataError:
        """Build the error for a data set without usable items, listing the main reasons.

        The default for `fix` is the remedy of the most common fault.
        """
        self.raise_collected_errors()
        fix = fix or mode([fault.error.fix for fault in self.skipped] or [""])
        counts = Counter(why for reasons in self.reasons.values() for why in reasons)
        text = "; ".join(f"{n} {why.text}" for why, n in counts.most_common(8))
        return DataError(codes.DATA_NOT_FOUND, f"no usable {thing}: {text}", where=where, fix=fix)

    def format_warnings(self, others: Iterable[DataWarning] = ()) -> tuple[str, ...]:
        """Return all collected warnings, and the additional warnings `others`, as text."""
        self.raise_collected_errors()
        counted = [
            summarize_skip_reasons(reasons, self.totals[unit], unit)
            for unit, reasons in self.reasons.items()
        ]
        return tuple(str(warning) for part in (*counted, others, self.findings) for warning in part)
