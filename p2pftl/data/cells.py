"""Rules for the cells of a table: missing values, numbers and truth values."""

import math
import re
from collections.abc import Iterable
from contextlib import suppress

# "None" and "-" are not included, because both are common names of a negative class.
_MISSING = frozenset(
    {
        "",
        "na",
        "n/a",
        "<na>",
        "nan",
        "null",
        "#n/a",
        "#na",
        "#nv",
        "#null!",
        "#value!",
        "#ref!",
        "#div/0!",
    }
)
_TRUTH_VALUES = {"true": "1", "false": "0", "wahr": "1", "falsch": "0"}
_WHOLE_NUMBER = re.compile(r"(-?[0-9]+)([.,]0{1,2})?")  # 1.000 may mean a thousand
_SCIENTIFIC = re.compile(r"(.*/)?[0-9]([.,][0-9]+)?[eE]\+[0-9]+")  # also in north/2E+11
_NOT_EXCLUDED = ("", "0", "no")


def is_missing(cell: str) -> bool:
    """Return whether a cell is empty or holds a missing-value marker such as NA or NaN."""
    return cell.lower() in _MISSING


def is_rounded_id(cell: str) -> bool:
    """Return whether an id is in scientific notation, as a spreadsheet saves a long number."""
    return bool(_SCIENTIFIC.fullmatch(cell))


def is_excluded(cell: str) -> bool:
    """Return whether a cell of the column `exclude` has any text but 0, no or false."""
    return normalize_category(cell) not in _NOT_EXCLUDED


def strip_zero_decimals(cell: str) -> str | None:
    """Remove the zero decimals from a whole number in a table cell, so 7.0 becomes 7.

    Returns:
        The digits, or None if the cell holds any other text.
    """
    found = _WHOLE_NUMBER.fullmatch(cell)
    return found[1] if found else None


def normalize_id(cell: str) -> str:
    """Normalise a numeric id, so that 7, 7.0 and 007 are equal. Other text is unchanged."""
    digits = strip_zero_decimals(cell)
    if digits is None:
        return cell
    return digits.lstrip("0") or "0"


def normalize_category(cell: str) -> str:
    """Normalise a category, so that 1, 1.0 and TRUE are equal and letter case is ignored."""
    text = cell.casefold()
    return _TRUTH_VALUES.get(text) or normalize_id(text)


def parse_value(cell: str) -> float | str:
    """Parse a table cell as a number if possible, and otherwise as lower-case text.

    Only finite numbers count. TRUE is read as 1, and FALSE as 0.
    """
    text = cell.casefold()
    with suppress(ValueError):
        # Python would read the age group 40_49 as 4049.
        if "_" not in text and math.isfinite(number := float(_TRUTH_VALUES.get(text, text))):
            return number
    return text


def parse_numbers(cells: Iterable[str]) -> list[float]:
    """Parse the cells that hold finite numbers, and skip the rest."""
    return [value for value in map(parse_value, cells) if isinstance(value, float)]
