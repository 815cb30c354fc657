"""Extra manifest columns: covariates for the head, and subgroups for the report."""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.data.cells import (
    is_missing,
    parse_numbers,
    parse_value,
)
from p2pftl.data.findings import DataWarning
from p2pftl.data.tables import Table

MIN_GROUP_PATIENTS = 5  # a value shared by fewer patients may identify them
MAX_LEVELS = 6  # a column with more distinct numbers is binned
MAX_NAME_LENGTH = 60
UNKNOWN_GROUP = "(unknown)"
RARE_GROUP = "(rare values)"


@dataclass(frozen=True)
class Covariate:
    """Settings for feeding a table column, such as age, to the network's head as extra inputs.

    The encoding does not depend on patient data, so all sites scale their values identically.

    A number becomes two inputs: the value scaled from `range` to [-1, 1], and a flag for missing
    values. A missing number gives (0, 1). A category is one-hot encoded, with all zeros if it is
    missing.

    Attributes:
        range: minimum and maximum of a numeric column. Values outside the range are clipped.
        log: whether to scale the values logarithmically, which suits sizes
        categories: all values of a categorical column (case-insensitive), given instead of `range`
    """

    range: tuple[float, float] | None = None
    log: bool = False
    categories: tuple[str | int, ...] = ()

    def check(self, name: str) -> None:
        """Raise E118 unless the covariate has either a valid range or valid categories."""
        if self.range and not self.categories:
            is_valid = (0 if self.log else -math.inf) < self.range[0] < self.range[1] < math.inf
        else:
            is_valid = not (self.range or self.log) and len({*self._keys}) == self.width > 1
        if not is_valid:
            problem = (
                f"covariate {name} needs either an increasing range (above 0 for log) or at least"
                " two distinct categories"
            )
            fix = "for example {range: [3, 30], log: true}, or {categories: [F, M]}"
            raise ScenarioError(codes.OUT_OF_RANGE, problem, fix=fix)

    @property
    def width(self) -> int:
        """The number of head inputs that this covariate is encoded into."""
        return 2 if self.range else len(self.categories)

    @property
    def _keys(self) -> list[float | str]:
        return [parse_value(str(name)) for name in self.categories]

    def encode(self, cell: str, where: str) -> list[float]:
        """Encode a table cell as `width` head inputs, or raise E353 for an invalid value."""
        value = parse_value(cell)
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
        fix = "correct the value, or leave the cell empty if the value is unknown"
        problem = f"the covariate value is not {wanted}"
        raise DataError(codes.INVALID_COVARIATE, problem, where=where, fix=fix)


@dataclass(frozen=True)
class Columns:
    """The extra manifest columns named by `model.covariates` and `evaluate.subgroups`."""

    covariates: Mapping[str, Covariate] = field(default_factory=dict, hash=False)
    subgroups: tuple[str, ...] = ()

    def check_table(self, table: Table) -> Iterator[DataWarning]:
        """Check a table's extra columns, and yield warnings on missing or clipped values.

        A missing subgroup column is only a warning, because other sites may have it.

        Raises:
            DataError: E334 for the missing column of a covariate
        """
        for name in (*self.covariates, *self.subgroups):
            if name.lower() in table.columns:
                continue
            key = "model.covariates" if name in self.covariates else "evaluate.subgroups"
            problem = f"the table has no column {name}, which {key} requires"
            fix = "`p2pftl import` copies it from your own table (at a site, with --columns)"
            if name in self.covariates:
                fix += "; or add it, and leave a cell empty where the value is unknown"
                raise DataError(codes.INVALID_MANIFEST, problem, where=table.header_place, fix=fix)
            yield DataWarning(codes.INVALID_MANIFEST, f"{problem}; {fix}")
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

    def encode_row(self, table: Table, line: Mapping[str, str], where: str) -> tuple[float, ...]:
        """Encode all covariates of a table row as head inputs, see `Covariate.encode`."""
        return tuple(
            value
            for name, covariate in sorted(self.covariates.items())
            for value in covariate.encode(read_cell(table, line, name), f"{where}: {name}")
        )

    def list_input_names(self) -> list[str]:
        """Return the covariate name of each encoded input, in alphabetical order."""
        return [name for name, one in sorted(self.covariates.items()) for _ in range(one.width)]


NO_COLUMNS = Columns()


def read_cell(table: Table, line: Mapping[str, str], name: str) -> str:
    """Return the cell of a table's line in a column of any letter case, or "" without one."""
    return line.get(name.lower(), "") if name.lower() in table.columns else ""


def name_subgroups(
    cells: Sequence[str], patients: Sequence[str], *, has_patients: bool
) -> tuple[list[str], list[str]]:
    """Return the subgroup name of each case, and the ordered list of subgroups.

    No name identifies a patient. A column with many distinct numbers is binned near its quartiles.
    Values shared by fewer than MIN_GROUP_PATIENTS patients are merged into one group.

    Args:
        has_patients: False if `patients` identifies only images or blocks. Any value may then
            belong to a single patient, so the values are numbered instead of shown.
    """
    # Give each distinct value a display name: its bin, its number or its text.
    values = [None if is_missing(cell) else parse_value(cell) for cell in cells]
    numbers = parse_numbers(cells)
    bins = _name_bins(numbers) if len({*numbers}) > MAX_LEVELS else {}
    spellings = dict(zip(values, cells, strict=True))
    texts = sorted({value for value in values if isinstance(value, str)})
    names: dict[object, str] = {None: UNKNOWN_GROUP}
    names |= {number: bins.get(number, f"{number:.12g}") for number in sorted(numbers)}
    names |= {text: spellings[text][:MAX_NAME_LENGTH] for text in texts}
    # TRUE and FALSE are numbers, but keep their names.
    names |= {value: spellings[value] for value in (0, 1) if spellings.get(value, "").isalpha()}
    if not has_patients:
        shown = [value for value in names if value is not None and value not in bins]
        names |= {value: f"value {rank}" for rank, value in enumerate(shown, 1)}
    # Merge the groups that have too few patients.
    groups = [names[value] for value in values]
    sizes = Counter(group for group, _ in {*zip(groups, patients, strict=True)})
    groups = [
        group if group == UNKNOWN_GROUP or sizes[group] >= MIN_GROUP_PATIENTS else RARE_GROUP
        for group in groups
    ]
    # `names` starts with the unknown group. Move that group to the end.
    order = dict.fromkeys([*names.values(), RARE_GROUP, UNKNOWN_GROUP][1:])
    found = {*groups}
    return groups, [name for name in order if name in found]


def _name_bins(numbers: Sequence[float]) -> dict[object, str]:
    """Map each number to the name of its quartile bin.

    The bin edges are rounded, because an exact quartile can be a patient's value.
    """
    quartiles = np.quantile(numbers, (0.25, 0.5, 0.75))
    spread = np.ptp(quartiles) or np.std(numbers)
    edges = np.unique(quartiles.round(-math.floor(math.log10(spread / 3))))
    limits = [f"{edge:.12g}" for edge in edges]
    inner = [f"over {lower} to {upper}" for lower, upper in pairwise(limits)]
    names = [f"up to {limits[0]}", *inner, f"over {limits[-1]}"]
    return {number: names[np.searchsorted(edges, number)] for number in {*numbers}}
