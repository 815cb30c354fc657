"""Notice that two lists of names are numbered from different starts, as 0 to 39 and 1 to 40 are.

Equal numbers would then give nearly every image the mask or the label of its neighbour.
"""

import re
from collections.abc import Collection, Sequence
from statistics import mode

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.grouping import group_by

type _Numbers = tuple[int, ...]


class NumberingError(DataError):
    """The question whether equal or shifted numbers belong together.

    Attributes:
        shifts: the plausible differences between the number in a path and that of its case
        column: the column of a table that numbers the files, or "" if masks are numbered
    """

    shifts: Sequence[int] = ()
    column: str = ""


def check_mask_numbers(images: Collection[str], masks: Collection[str], where: str) -> None:
    """Raise E335 if the masks fit the images better with shifted numbers."""
    if shifts := _find_shifts(images, masks, suspects_zero=True):
        problem = (
            "the masks and the images are numbered from different starts: which belong together?"
        )
        fix = f"state the paths, with {{id{shifts[0]:+}}} in --masks, or {{id+0}} for equal numbers"
        error = NumberingError(codes.AMBIGUOUS_LAYOUT, problem, where=where, fix=fix)
        error.shifts = shifts
        raise error


def check_line_numbers(
    cells: Collection[str], files: Collection[str], column: str, where: str
) -> None:
    """Raise E335 if the files fit a table's `column` better with shifted numbers."""
    if shifts := _find_shifts(cells, files, suspects_zero=False):
        problem = (
            "the table and the files are numbered from different starts: which belong together?"
        )
        fix = f"state the paths, with {{id{shifts[0]:+}}} in --files, or {{id+0}} for equal numbers"
        error = NumberingError(codes.AMBIGUOUS_LAYOUT, problem, where=where, fix=fix)
        error.shifts = shifts
        error.column = column
        raise error


def _find_shifts(
    first: Collection[str], second: Collection[str], *, suspects_zero: bool
) -> list[int]:
    """Return the differences by which more names of `second` agree with `first` than by 0.

    Args:
        suspects_zero: whether an equally good fit counts, if only `second` has the number 0
    """
    columns = [_list_varying_numbers(names) for names in (first, second)]
    width = min(map(len, columns))
    if not width:
        return []
    known, others = ({*zip(*own[-width:], strict=True)} for own in columns)
    equal = len(known & others)
    fits: dict[int, int] = {}
    for place in range(width):
        lowest = min(numbers[place] for numbers in others)
        difference = lowest - min(numbers[place] for numbers in known)
        for shift in {difference, -1, 1} - {0}:
            count = sum(_shift(numbers, place, shift) in others for numbers in known)
            is_suspect = suspects_zero and lowest == 0 and shift == difference == -1
            if count + is_suspect > equal and 2 * count > min(len(known), len(others)):
                fits[shift] = max(count, fits.get(shift, 0))
    return sorted(fits, key=lambda shift: (-fits[shift], shift))


def _list_varying_numbers(names: Collection[str]) -> list[_Numbers]:
    """Return each number of the usual names as a column, unless it is constant or repeated."""
    numbers = [tuple(map(int, re.findall(r"[0-9]{1,18}", name))) for name in names]
    if not numbers:
        return []
    usual = group_by(numbers, len)[mode(map(len, numbers))]
    return [*dict.fromkeys(column for column in zip(*usual, strict=True) if len({*column}) > 1)]


def _shift(numbers: _Numbers, place: int, shift: int) -> _Numbers:
    return (*numbers[:place], numbers[place] + shift, *numbers[place + 1 :])
