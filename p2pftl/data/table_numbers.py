"""Read the numbers of a table, whether it writes 1,234.5, 1.234,5 or 1 234,5.

Most cells have only one reading. A cell such as 250.000 has two, and follows the decimal mark of
the other numbers in its column, or else in its table.
"""

import re
from collections.abc import Collection, Iterable

MARKS = ".,"
_PLAIN = r"[+-]?(?:[0-9]+{0}?[0-9]*|{0}[0-9]+)(?:[eE][+-]?[0-9]+)?"
_GROUPED = (
    r"[+-]?[1-9][0-9]{{0,2}}([{1} '\u2019\xa0\u202f])[0-9]{{3}}(?:\1[0-9]{{3}})*(?:{0}[0-9]+)?"
)
_FORMATS = {
    mark: re.compile(f"{_PLAIN}|{_GROUPED}".format(re.escape(mark), other))
    for mark, other in zip(MARKS, MARKS[::-1], strict=True)
}


def list_readings(cell: str) -> dict[str, str]:
    """Return a cell as Python writes numbers, for each decimal mark with which it is a number."""
    text = cell.replace("\N{MINUS SIGN}", "-")
    return {
        mark: (text.replace(found[1], "") if found[1] else text).replace(mark, ".")
        for mark, pattern in _FORMATS.items()
        if (found := pattern.fullmatch(text))
    }


def is_ambiguous(cell: str) -> bool:
    """Return whether the decimal mark changes the value of a cell, as that of 250.000."""
    return len({*list_readings(cell).values()}) > 1


def find_decimal_marks(cells: Iterable[str]) -> set[str]:
    """Return the decimal marks that some cell proves, as 0.5 and 1,000,000 prove the point."""
    return {mark for own in map(list_readings, cells) if len(own) == 1 for mark in own}


def has_three_decimals(cells: Collection[str]) -> bool:
    """Return whether a column looks like measurements that a program has written as 3.906."""
    are_alike = all(re.fullmatch(r"[+-]?[0-9]+\.[0-9]{3}", cell) for cell in cells)
    return are_alike and not all(cell.endswith("0") for cell in cells)


def make_unambiguous(number: str) -> str:
    """Return a number with a decimal point so that it has one reading: 1.2500 for 1.250."""
    return f"{number}0" if is_ambiguous(number) else number
