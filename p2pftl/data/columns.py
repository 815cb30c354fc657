"""Further columns of a table of images: covariates of the head, and subgroups of the report."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.data.findings import DataWarning
from p2pftl.data.tables import Table

MIN_GROUP_PATIENTS = 5  # a value that fewer have may identify them
MAX_LEVELS = 6  # a column with more different numbers is binned
MAX_NAME_LENGTH = 60
UNKNOWN_GROUP = "(unknown)"
RARE_GROUP = "(rare values)"
_MISSING = ("", "na", "n/a", "#n/a", "nan", "null")


@dataclass(frozen=True)
class Covariate:
    """How a column becomes inputs of the head. No patient has a say, so all sites scale alike.

    A number gives two inputs: its place in `range` from -1 to 1, and 0; a missing one gives 0 and
    1. A category gives one input for each of `categories`; all are 0 if it is missing.

    Attributes:
        range: lowest and highest number; others count as the nearer end
        log: whether the scale is logarithmic, as suits sizes
        categories: all its values, instead of `range`; case does not matter
    """

    range: tuple[float, float] | None = None
    log: bool = False
    categories: tuple[str | int, ...] = ()

    def check(self, name: str) -> None:
        """Raise E118 unless it has a proper range, or else categories."""
        if self.range and not self.categories:
            is_valid = (0 if self.log else -math.inf) < self.range[0] < self.range[1] < math.inf
        else:
            is_valid = not (self.range or self.log) and len({*self._keys}) == self.width > 1
        if not is_valid:
            problem = f"covariate {name} needs a rising range (above 0 for log), or else categories"
            fix = "for example {range: [3, 30], log: true}, or {categories: [F, M]}"
            raise ScenarioError(codes.OUT_OF_RANGE, problem, fix=fix)

    @property
    def width(self) -> int:
        """Number of its inputs."""
        return 2 if self.range else len(self.categories)

    @property
    def _keys(self) -> list[float | str]:
        return [_simplify(str(name)) for name in self.categories]

    def encode(self, cell: str, where: str) -> list[float]:
        """Return the `width` inputs for a cell, or raise E353 if it is no value of this column."""
        value = _simplify(cell)
        if self.range is None:
            if value in self._keys or is_missing(cell):
                return [float(value == key) for key in self._keys]
        elif is_missing(cell):
            return [0.0, 1.0]
        elif isinstance(value, float):
            numbers = *self.range, min(max(value, self.range[0]), self.range[1])
            low, high, place = map(math.log if self.log else float, numbers)
            return [2 * (place - low) / (high - low) - 1, 0.0]
        wanted = "a number" if self.range else f"one of {', '.join(map(str, self.categories))}"
        fix = "correct it, or leave the cell empty if the value is unknown"
        raise DataError(codes.INVALID_COVARIATE, f"is not {wanted}", where=where, fix=fix)


@dataclass(frozen=True)
class Columns:
    """The further columns that are read: `model.covariates` and `evaluate.subgroups`."""

    covariates: Mapping[str, Covariate] = field(default_factory=dict, hash=False)
    subgroups: tuple[str, ...] = ()

    def check_table(self, table: Table, *, at_site: bool) -> Iterator[DataWarning]:
        """Yield notes on missing and clipped values. A live site may lack a subgroup's column.

        Raises:
            DataError: E334 for a missing column
        """
        for name in (*self.covariates, *self.subgroups):
            if name.lower() in table.columns:
                continue
            key = "model.covariates" if name in self.covariates else "evaluate.subgroups"
            problem = f"has no column {name}, which {key} names"
            if name in self.covariates or not at_site:
                fix = "add it; a cell stays empty where the value is unknown"
                raise DataError(codes.INVALID_MANIFEST, problem, where=f"{table.name}:1", fix=fix)
            yield DataWarning(codes.INVALID_MANIFEST, f"the table {problem}")
        for name, covariate in self.covariates.items():
            cells = [read_cell(table, line, name) for _, line in table.lines]
            low, high = covariate.range or (-math.inf, math.inf)
            outside = sum(not low <= number <= high for number in parse_numbers(cells))
            for count, problem in (
                (sum(map(is_missing, cells)), f"have no {name}"),
                (outside, f"have {name} outside {low:g} to {high:g}, and are clipped"),
            ):
                if count:
                    yield DataWarning(codes.INVALID_COVARIATE, problem, count, len(cells), "lines")

    def encode_line(self, table: Table, line: Mapping[str, str], where: str) -> tuple[float, ...]:
        """Return the inputs of all covariates for a line; see `Covariate.encode`."""
        return tuple(
            value
            for name, covariate in sorted(self.covariates.items())
            for value in covariate.encode(read_cell(table, line, name), f"{where}: {name}")
        )

    def name_inputs(self) -> list[str]:
        """Return the covariate that each input belongs to; they are in the order of their names."""
        return [name for name, one in sorted(self.covariates.items()) for _ in range(one.width)]


NO_COLUMNS = Columns()


def read_cell(table: Table, line: Mapping[str, str], name: str) -> str:
    """Return a cell, a number with a decimal point; "" if the table has no such column."""
    cell = line.get(name.lower(), "")
    dotted = cell.replace(",", ".")
    return dotted if table.has_decimal_comma and parse_numbers([dotted]) else cell


def is_missing(cell: str) -> bool:
    """Return whether a cell is empty, or says so as R, pandas or a spreadsheet does."""
    return cell.lower() in _MISSING


def parse_numbers(cells: Iterable[str]) -> list[float]:
    """Return the finite numbers among some cells."""
    return [value for value in map(_simplify, cells) if isinstance(value, float)]


def _simplify(cell: str) -> float | str:
    with suppress(ValueError):
        if math.isfinite(number := float(cell)):
            return number
    return cell.casefold()


def name_subgroups(
    cells: Sequence[str], patients: Sequence[str], *, has_patients: bool
) -> tuple[list[str], list[str]]:
    """Return the subgroup of each case, and all subgroups in order. No name identifies a patient.

    Many numbers are cut near their quartiles. Values of fewer than MIN_GROUP_PATIENTS are joined.

    Args:
        has_patients: False if `patients` are only images or blocks. Any value may then be that of
            a single patient, so the values are numbered instead of shown.
    """
    values = [None if is_missing(cell) else _simplify(cell) for cell in cells]
    numbers = parse_numbers(cells)
    bins = _name_bins(numbers) if len({*numbers}) > MAX_LEVELS else {}
    spellings = dict(zip(values, cells, strict=True))
    texts = sorted({value for value in values if isinstance(value, str)})
    names: dict[object, str] = {None: UNKNOWN_GROUP}
    names |= {number: bins.get(number, f"{number:.12g}") for number in sorted(numbers)}
    names |= {text: spellings[text][:MAX_NAME_LENGTH] for text in texts}
    if not has_patients:
        shown = [value for value in names if value is not None and value not in bins]
        names |= {value: f"value {rank}" for rank, value in enumerate(shown, 1)}
    groups = [names[value] for value in values]
    sizes = Counter(group for group, _ in {*zip(groups, patients, strict=True)})
    groups = [
        group if group == UNKNOWN_GROUP or sizes[group] >= MIN_GROUP_PATIENTS else RARE_GROUP
        for group in groups
    ]
    order = dict.fromkeys([*names.values(), RARE_GROUP, UNKNOWN_GROUP][1:])
    found = {*groups}
    return groups, [name for name in order if name in found]


def _name_bins(numbers: Sequence[float]) -> dict[object, str]:
    """Return the bin of each number. The edges are round, since a quartile is somebody's value."""
    quartiles = np.quantile(numbers, (0.25, 0.5, 0.75))
    spread = np.ptp(quartiles) or np.std(numbers)
    edges = np.unique(quartiles.round(-math.floor(math.log10(spread / 3))))
    limits = [f"{edge:.12g}" for edge in edges]
    inner = map("over {} to {}".format, limits, limits[1:])
    names = [f"up to {limits[0]}", *inner, f"over {limits[-1]}"]
    return {number: names[np.searchsorted(edges, number)] for number in {*numbers}}
