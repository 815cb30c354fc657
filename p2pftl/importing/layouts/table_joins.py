"""Join a table without file names to files, by keys such as the patient and the slice number."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cells import normalize_id
from p2pftl.data.column_aliases import is_alias
from p2pftl.data.grouping import group_by
from p2pftl.data.tables import Table
from p2pftl.importing.layouts.numbering import check_line_numbers


def join_files(
    table: Table,
    files: Mapping[str, Mapping[str, str]],
    stated: Collection[str],
    *,
    checks_numbers: bool,
) -> Table | None:
    """Repeat each line of a table for the files that have its keys, with a new column `file`.

    A column holds a key if most of its values are values of that key. A line without a file keeps
    its keys as the name of a missing file, so that the data source reports it.

    Args:
        files: the value of each key, such as {"patient": "7", "id": "12"}, by the path of a file
        stated: the columns that the user has named as keys
        checks_numbers: whether to ask if the lines and the files are numbered differently

    Returns:
        The joined table, or None if no column holds a key, or several lines have the same keys.

    Raises:
        DataError: E335 if several columns could hold one key, or for shifted numbers
    """
    columns: dict[str, str] = {}
    for key in next(iter(files.values()), {}):
        values = {normalize_id(own[key]) for own in files.values()}
        free = [name for name in table.columns if name not in columns.values()]
        if column := _find_key_column(table, free, key, values, stated):
            columns[key] = column
    by_keys = group_by(files, lambda file: _get_keys(files[file], columns.keys()))
    keys = [_get_keys(cells, columns.values()) for _, cells in table.lines]
    if not columns or len({*keys}) < len(keys):
        return None
    if checks_numbers:
        listed, present = ([*map("/".join, side)] for side in (keys, by_keys))
        check_line_numbers(listed, present, [*columns.values()][-1], table.header_place)
    lines = tuple(
        (number, cells | {"file": file})
        for (number, cells), own in zip(table.lines, keys, strict=True)
        for file in by_keys.get(own, ["/".join(own)])
    )
    return replace(table, columns=tuple(dict.fromkeys(["file", *table.columns])), lines=lines)


def _get_keys(cells: Mapping[str, str], names: Collection[str]) -> tuple[str, ...]:
    return tuple(normalize_id(cells[name]) for name in names)


def _find_key_column(
    table: Table, names: Sequence[str], key: str, values: set[str], stated: Collection[str]
) -> str | None:
    """Return the column that holds a key, or None.

    An age or a row number can match by chance, so a column of numbers needs a fitting name.
    """
    standard = key if key in ("patient", "site") else "file"
    found = {}
    for name in names:
        cells = [normalize_id(line[name]) for _, line in table.lines]
        filled = {*cells} - {""}
        is_named = name in (key, *stated) or is_alias(name, standard) or is_alias(name, "file")
        if is_alias(name, "patient") and key != "patient" and name not in stated:
            is_named = False
        if (is_named or not table.has_numbers(name)) and 2 * len(values & filled) > len(filled):
            found[name] = cells
    preferred = [name for name in found if name == key or is_alias(name, standard)] or [*found]
    if any(found[name] != found[preferred[0]] for name in preferred):
        problem = f"each of the columns {', '.join(preferred)} could be {{{key}}} of --files"
        fix = f"rename the right column to {key}, or remove the others"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=table.header_place, fix=fix)
    return next(iter(preferred), None)
