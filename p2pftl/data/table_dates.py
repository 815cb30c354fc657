"""Read the dates of a table, such as 14/03/2024, 14.3.2024 or 14-Mar-2024.

In 03/04/2024, the order of day and month is that of the other dates in the column.
"""

import re
from collections.abc import Collection
from contextlib import suppress
from datetime import date

_MONTHS = (
    "january", "february", "march", "april", "may", "june", "july", "august", "september",
    "october", "november", "december",
)  # fmt: skip
_PART = r"([0-9]{1,4}|[a-z]{3,9})"
_DATE = re.compile(
    rf"{_PART}([-/. ]) ?{_PART}[-/., ] ?([0-9]{{1,4}})(?:,?[ t](.*))?", re.IGNORECASE
)
_TWELVE_HOURS = re.compile(r"([0-9]{1,2})((?::[0-9]{2}){1,2}) ?([ap])m", re.IGNORECASE)
_FIRST_YEAR = 1969  # of the century that two digits stand for, as in POSIX


def is_date(cell: str) -> bool:
    """Return whether a cell is a date in some order of day, month and year."""
    return bool(_list_readings(cell))


def convert_dates(cells: Collection[str]) -> dict[str, str]:
    """Return the ISO form of each date or time in a column, unless it is ambiguous."""
    readings = {cell: own for cell in cells if (own := _list_readings(cell))}
    # A month's name or a leading year says nothing about the order of the other dates.
    telling = [own for cell, own in readings.items() if re.match(r"\d\d?[-/ ]\d", cell)]
    orders = {"dmy", "mdy", "ymd"}.intersection(*telling)
    converted = {cell: _convert_time(cell) for cell in cells}
    for cell, own in readings.items():
        texts = {*own.values()}
        if len(texts) > 1:
            texts = {own[order] for order in orders & own.keys()}
        if len(texts) == 1:
            converted[cell] = texts.pop()
    return converted


def _list_readings(cell: str) -> dict[str, str]:
    """Return a cell in ISO form for each order, such as "dmy", in which it is a date."""
    if not (found := _DATE.fullmatch(cell)):
        return {}
    first, separator, second, third, time = found.groups("")
    orders = ["dmy", "mdy", "ymd"]
    if len(first) < 4 and first.isdecimal() and (separator == "." or second.isalpha()):
        orders = ["dmy"]
    readings = {}
    for order in orders:
        parts = dict(zip(order, (first, second, third), strict=True))
        with suppress(ValueError):
            day = date(_parse_year(parts["y"]), _parse_month(parts["m"]), int(parts["d"]))
            readings[order] = f"{day.isoformat()} {_convert_time(time)}".strip()
    return readings


def _parse_year(text: str) -> int:
    if len(text) not in (2, 4):
        raise ValueError("not a year")
    return int(text) if len(text) == 4 else _FIRST_YEAR + (int(text) - _FIRST_YEAR) % 100


def _parse_month(text: str) -> int:
    if text.isdecimal():
        return int(text)
    return [name.startswith(text.lower()) for name in _MONTHS].index(True) + 1


def _convert_time(text: str) -> str:
    """Return 7:30 PM as 19:30, and any other text unchanged."""
    found = _TWELVE_HOURS.fullmatch(text)
    if not found or int(found[1]) > 12:
        return text
    return f"{int(found[1]) % 12 + (12 if found[3] in 'pP' else 0):02}{found[2]}"
