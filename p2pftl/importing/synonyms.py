"""Accept other column names in the tables that cannot be imported, such as a PACS label table."""

import re
from collections.abc import Iterable
from dataclasses import replace

from p2pftl.data.column_aliases import is_alias
from p2pftl.data.manifest import ORIGIN_COLUMNS, find_id_column
from p2pftl.data.tables import Table, clean_cell, copy_columns, list_cells
from p2pftl.importing.columns import find_column


def accept_synonyms(table: Table, standards: Iterable[str]) -> Table:
    """Return the table with a copy of each of these standard columns that has another name.

    Of equivalent columns, such as class_id and class_name, each line chooses its own, so that a new
    line changes no other.

    Raises:
        DataError: E335 if several columns could be meant
    """
    sources = {name: found for name in standards if (found := find_column(table, name))}
    copied = copy_columns(table, sources)
    for line, (_, cells) in zip(table.lines, copied.lines, strict=True):
        for name in sources:
            own = find_column(replace(table, lines=(line,)), name)
            cells[name] = clean_cell(name, cells[own]) if own else ""
    return copied


def ignore_origins(table: Table) -> Table:
    """Add the missing `ORIGIN_COLUMNS` without values, so that their synonyms are not refused."""
    empty = dict.fromkeys(ORIGIN_COLUMNS, "")
    lines = tuple((number, empty | cells) for number, cells in table.lines)
    return replace(table, columns=tuple(dict.fromkeys([*table.columns, *empty])), lines=lines)


def accept_file_synonym(table: Table) -> Table:
    """Add the column `file` from a synonym, unless a DICOM id identifies the table's lines.

    With `filename,PatientID`, the files count if they are paths, and a patient has several lines.

    Raises:
        DataError: E335 if several columns could be meant
    """
    column, id_field = find_id_column(table)
    if id_field not in ("", "patient") or not (files := find_column(table, "file")):
        return table
    has_paths = all(re.search(r"[/\\]|\.dcm$", cell) for cell in list_cells(table, files))
    if not id_field or (has_paths and len({*list_cells(table, column)}) < len(table.lines)):
        return copy_columns(table, {"file": files})
    others = (name for name in table.columns if not is_alias(name, "file"))
    return replace(table, columns=tuple(others))
