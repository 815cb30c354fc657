"""The format of import records, which also stands for that of their tables and COCO files.

Two releases wrote format 0. Version 0.6.0 put guessed patients into the column `patient`, and
groups of copies into a column `original`. Version 0.7.0 left both in place when it imported such a
table, so its record does not vouch for them.

Only the sources can show what was stated. So the step of the record marks a table that needs
conversion, a run refuses that table, and `p2pftl import` calls `convert_rows`.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, Protocol

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.formats.stored_format import StoredFormat

type _Row = Mapping[str, str]
PatientAnswer = Literal["stated", "guessed"]
"""What the user says about the patients that a table names, and its sources do not."""

_GUESSED_PATTERN_START = "(?:^|/)"
_MIN_SUSPECT_SHARE = 0.1  # fewer short IDs can occur in their paths by chance


class StoredTable(Protocol):
    """The table beside a record, which is read only if a step needs it."""

    def compute_digest(self) -> str: ...

    def read_rows(self) -> Sequence[_Row]: ...

    def has_source_with_patients(self, record: Mapping[str, Any]) -> bool: ...


@dataclass(frozen=True)
class OldTable:
    """What the record of a table that needs conversion tells about it.

    Attributes:
        guessed_from: the part of each path from which they may have been guessed
        pattern: the regular expression that has guessed them, or "" if none is recorded
        listed: the cases that have had a row. To delete one was the way to exclude it.
    """

    guessed_from: Literal["path", "folders", "nothing"]
    pattern: str = ""
    listed: Sequence[str] = ()

    def list_suspects(self, rows: Sequence[_Row]) -> list[_Row]:
        """Return those of the rows with a patient whose patient may be a guess."""
        alike = [row for row in rows if self._is_in_path(row)]
        if len(alike) >= _MIN_SUSPECT_SHARE * len(rows) and alike:
            return alike
        # A case for which nothing named a patient got its own path.
        return [row for row in rows if row["patient"] == row.get("file")]

    def has_guessed(self, row: _Row) -> bool:
        """Return whether the recorded pattern gives a row's patient."""
        if not self.pattern:
            return False
        match = re.search(self.pattern, row.get("file", ""))
        key = "/".join(filter(None, match.groups())).casefold() if match else row.get("file")
        return row["patient"] == key

    def _is_in_path(self, row: _Row) -> bool:
        file = row.get("file", "").casefold()
        text = {"path": file, "folders": file.rpartition("/")[0], "nothing": ""}[self.guessed_from]
        return all(part in text for part in row["patient"].casefold().split("/"))


def _convert_record_0(record: dict[str, Any], table: StoredTable) -> dict[str, Any]:
    if record.get("table"):
        return record | {"old_table": _inspect_table_of_0_7(record, table)}
    options = dict(record.get("options", {}))
    pattern = options.pop("patient_pattern", "")
    has_patient_folders = "patient" in options.pop("folders", "")
    listed = [*map(str, record.get("imported", ()))]
    finds_patients = bool(pattern) and "(?P<image>" not in pattern
    if finds_patients and pattern.startswith(_GUESSED_PATTERN_START):
        old = OldTable("path", pattern, listed)
    else:
        old = OldTable(
            "nothing" if finds_patients or has_patient_folders else "folders", "", listed
        )
    return record | {"options": options, "old_table": old}


def _inspect_table_of_0_7(record: Mapping[str, Any], table: StoredTable) -> OldTable | None:
    """Return None unless the table may still hold what version 0.6.0 has guessed."""
    if table.compute_digest() == record["table"]:
        return None
    rows = table.read_rows()
    old = OldTable("path")
    if any(row.get("original") for row in rows):
        return old
    # Version 0.6.0 wrote neither of the columns split_group and exclude.
    named = [row for row in rows if row.get("patient") and not row.get("split_group")]
    if not old.list_suspects(named):
        return None
    options = record.get("options", {})
    is_stated = "{patient" in options.get("files", "") or table.has_source_with_patients(record)
    return None if is_stated and "exclude" in rows[0] else old


def convert_rows(
    rows: Sequence[_Row],
    sources: Sequence[_Row],
    old: OldTable | None,
    answer: PatientAnswer | None,
    where: str,
) -> list[_Row]:
    """Return the rows of a table with each guess in the column split_group.

    Args:
        sources: for each row, the row that the sources give now, or an empty one
        old: None for a table of the current format, which only `answer` changes

    Raises:
        DataError: E337 if the patients may be guesses, and `answer` does not say
    """
    if old and not any("original" in source for source in sources):
        rows = [_move_cell(row, "original", "split_group") for row in rows]
    pairs = [*zip(rows, sources, strict=True)]
    unstated = [row for row, source in pairs if _is_unstated(row, source)]
    if old and answer is None and (suspects := old.list_suspects(unstated)):
        answer = _decide(old, unstated, len(suspects), where)
    if answer != "guessed":
        return [*rows]
    return [_demote(row, source) if _is_unstated(row, source) else row for row, source in pairs]


def _decide(old: OldTable, unstated: Iterable[_Row], count: int, where: str) -> PatientAnswer:
    if all(map(old.has_guessed, unstated)):
        return "guessed"
    problem = (
        f"version 0.6.0 may have guessed the patients of {count:,} cases from their paths: does the"
        " column patient name each person correctly?"
    )
    fix = "if so, add --patients stated; if not, --patients guessed moves them to split_group"
    raise DataError(codes.STALE_TABLE, problem, where=where, fix=fix)


def _is_unstated(row: _Row, source: _Row) -> bool:
    return row.get("patient", "") not in ("", source.get("patient"))


def _demote(row: _Row, source: _Row) -> _Row:
    if source.get("patient"):
        return {**row, "patient": source["patient"]}
    return {**row, "patient": "", "split_group": row["patient"]}


def _move_cell(row: _Row, old: str, new: str) -> _Row:
    if not row.get(old):
        return {column: cell for column, cell in row.items() if column != old}
    return _move_cell({**row, new: row.get(new) or row[old], old: ""}, old, new)


IMPORT_RECORD = StoredFormat("record of the import", [_convert_record_0])
"""Its steps get the `StoredTable`."""
