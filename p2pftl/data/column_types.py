"""Decide the type and the number format of each column of a table."""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.column_aliases import is_alias, simplify_column_name
from p2pftl.data.table_dates import convert_dates
from p2pftl.data.table_numbers import find_decimal_marks, has_three_decimals, list_readings

type Lines = Sequence[tuple[int, dict[str, str]]]

_NAMING_COLUMN = re.compile(r".*(uid|patientid)|accession.*|site|scanner|study|series|twin|mask")
_TIME_COLUMN = re.compile(r"date|datum|time")


@dataclass(frozen=True)
class ColumnType:
    """What a column holds, by most of its filled cells.

    Attributes:
        spellings: the standard form of each number or date that is written in another way
        doubt: the error for a number whose value the table leaves open, or None
        objection: the error for a cell that other lines have given another value than it has by
            itself, or None. Differential privacy refuses this.
    """

    is_number: bool = False
    spellings: Mapping[str, str] = field(default_factory=dict, repr=False)
    doubt: DataError | None = None
    objection: DataError | None = None


def decide_column_types(
    name: str, columns: Sequence[str], lines: Lines, delimiter: str, *, is_workbook: bool
) -> dict[str, ColumnType]:
    """Return the type of each column of the table `name`.

    Args:
        is_workbook: whether the numbers were stored as such, and so prove nothing about any text
    """
    places = {
        column: {cells[column]: number for number, cells in reversed(lines) if cells[column]}
        for column in columns
    }
    readings = {
        column: {cell: found for cell in own if (found := list_readings(cell))}
        for column, own in places.items()
    }
    numeric = {
        column
        for column, own in readings.items()
        if own
        and 2 * sum(c[column] in own for _, c in lines) >= sum(c[column] != "" for _, c in lines)
    }
    measured = [column for column in columns if not _holds_names(column)]
    proven = {column: find_decimal_marks(readings[column]) for column in numeric & {*measured}}
    marks = set[str]().union(*proven.values())
    if not marks and delimiter == "," and any(has_three_decimals(readings[c]) for c in proven):
        marks = {"."}
    types = {column: ColumnType(column in numeric) for column in columns}
    for column in measured:
        own = () if is_workbook else proven.get(column) or marks
        types[column] = _read_numbers(
            name, column, readings[column], places[column], own, is_number=column in numeric
        )
        if _TIME_COLUMN.search(column) and column not in numeric:
            types[column] = ColumnType(spellings=convert_dates(places[column]))
    return types


def _holds_names(column: str) -> bool:
    """Return whether a column's cells stay as they are written, because 1.100 may be an ID."""
    is_known = _NAMING_COLUMN.fullmatch(simplify_column_name(column))
    return bool(is_known) or is_alias(column, "patient") or is_alias(column, "file")


def _read_numbers(
    name: str,
    column: str,
    readings: Mapping[str, Mapping[str, str]],
    places: Mapping[str, int],
    marks: Collection[str],
    *,
    is_number: bool,
) -> ColumnType:
    """Read the numbers of a column, given the decimal marks that it or its table has."""
    spellings = {}
    unclear = []
    dependent = []
    for cell, own in readings.items():
        values = {*own.values()}
        if len(values) > 1 and len(marks) != 1:
            unclear.append(places[cell])
            continue
        value = own[next(iter(marks))] if len(values) > 1 else min(values)
        if value != cell and is_number:
            spellings[cell] = value
        if value != cell and (not is_number or (len(values) > 1 and "." not in value)):
            dependent.append(places[cell])
    fix = "write it without a thousands separator, or with fewer or more than three decimals"
    doubt = objection = None
    if unclear:
        problem = (
            f"a number in the column {column} is ambiguous: its point or comma may mark the"
            " decimals or the thousands, as in 250.000"
        )
        doubt = DataError(codes.INVALID_MANIFEST, problem, where=f"{name}:{min(unclear)}", fix=fix)
    if dependent:
        problem = f"the value of a number in the column {column} depends on other patients' lines"
        fix = "write each number with a decimal point, and without a thousands separator"
        where = f"{name}:{min(dependent)}"
        objection = DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)
    return ColumnType(is_number, spellings, doubt, objection)
