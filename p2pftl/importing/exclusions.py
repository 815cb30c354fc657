"""Carry the user's exclusions from an imported table to the rows that its sources give now.

An exclusion follows a file that has moved, and covers the further files of a patient whose cases
are all excluded.
"""

from collections.abc import Collection, Iterable, Sequence
from pathlib import PurePosixPath
from typing import NamedTuple

from p2pftl.data.cells import is_excluded
from p2pftl.importing.imported_data import Row

_MARK = "yes"


class CarriedExclusions(NamedTuple):
    """The result of `carry_exclusions`.

    Attributes:
        rows: the rows of the sources, with the user's exclusions
        waiting: the excluded rows that have no source, and stay in case that it returns
    """

    rows: list[Row]
    waiting: list[Row]


def is_excluded_row(row: Row) -> bool:
    """Return whether a run leaves out a row."""
    return is_excluded(row.get("exclude", ""))


def carry_exclusions(
    fresh: Sequence[Row], edited: Sequence[Row], deleted: Collection[str], key: str
) -> CarriedExclusions:
    """Mark the cases that the user has excluded.

    Args:
        fresh: the rows that the sources give now
        edited: the rows of the table, or none if the user has not edited it
        deleted: the cases that the user has excluded by deleting their rows
        key: the column that identifies a case
    """
    sources = {row[key]: row for row in fresh}
    own = [r for r in edited if is_excluded_row(r) and not is_excluded_row(sources.get(r[key], {}))]
    marks = dict.fromkeys(deleted, _MARK) | {row[key]: row["exclude"] for row in own}
    known = {*deleted, *(row[key] for row in edited)}
    new = [row for row in fresh if row[key] not in known]
    waiting = [row for row in own if row[key] not in sources]
    by_name = {_name_file(row, key): row for row in waiting}
    moved = {row[key]: old for row in new if (old := by_name.get(_name_file(row, key)))}
    marks |= {case: old["exclude"] for case, old in moved.items()}
    # The sources may give a patient another ID than the table, and deleted rows have only theirs.
    patients = _find_excluded_patients(edited, marks, key)
    patients |= _find_excluded_patients((row for row in fresh if row[key] in known), marks, key)
    marks = {row[key]: _MARK for row in fresh if row.get("patient") in patients} | marks
    rows = [{**row, "exclude": marks[row[key]]} if row[key] in marks else row for row in fresh]
    return CarriedExclusions(rows, [row for row in waiting if row not in moved.values()])


def _name_file(row: Row, key: str) -> tuple[str, str]:
    return PurePosixPath(row[key]).name, row.get("patient", "")


def _find_excluded_patients(rows: Iterable[Row], marks: Collection[str], key: str) -> set[str]:
    excluded: set[str] = set()
    included = {""}
    for row in rows:
        (excluded if row[key] in marks else included).add(row.get("patient", ""))
    return excluded - included
