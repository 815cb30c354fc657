"""Recognise the standard columns of a user's table under other names, such as `hospital`."""

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from pathlib import PureWindowsPath

from p2pftl.core import codes
from p2pftl.core.errors import DataError, suggest_name
from p2pftl.core.utils.terminal_text import join_names
from p2pftl.data.cells import is_missing
from p2pftl.data.column_aliases import ALIASES, SPLIT_NAMES, simplify_column_name
from p2pftl.data.dicom.header_ids import ISSUER, PATIENT_ID
from p2pftl.data.manifest import BAG_COLUMNS, ORIGIN_COLUMNS
from p2pftl.data.table_numbers import make_unambiguous
from p2pftl.data.tables import Table, list_cells
from p2pftl.importing.imported_data import ImportedData
from p2pftl.importing.options import ImportOptions

_STANDARD_COLUMNS = (
    *("file", "label", "mask", *ORIGIN_COLUMNS, *BAG_COLUMNS, "split_group", "exclude", "kernel"),
    *("slice_mm", "structures", "mask_names", "mask_values", "channel", "undrawn", "lesions"),
)


def find_column(table: Table, standard: str) -> str | None:
    """Return the column that has the name `standard` or a synonym of it, or None.

    Columns with equivalent content, such as site_id and site_name, count as one.

    Raises:
        DataError: E335 if several columns could be meant
    """
    if standard in table.columns:
        return standard
    for pattern in ALIASES[standard]:
        names = [
            name for name in table.columns if re.fullmatch(pattern, simplify_column_name(name))
        ]
        columns = {name: list_cells(table, name) for name in names}
        if standard == "split":  # these names have many other meanings
            names = [name for name in names if _holds_splits(columns[name])]
        if not names:
            continue
        # Prefer the longer texts: names to codes, and paths to file names.
        best = max(names, key=lambda name: sum(map(len, columns[name])))
        are_equivalent = _name_same_files if standard == "file" else _form_same_groups
        rivals = [name for name in names if not are_equivalent(columns[best], columns[name])]
        if rivals:
            raise make_column_question(table, standard, [best, *rivals])
        return best
    return None


def make_column_question(table: Table, standard: str, names: Iterable[str]) -> DataError:
    """Build the error E335, which asks which of several columns is a standard one."""
    problem = f"each of the columns {', '.join(sorted(names))} could be the {standard}"
    fix = f"rename the right column to {standard}"
    if standard in ("file", "label", "patient", "site"):
        fix += f", or name it by `p2pftl new --{standard}-column NAME`"
    return DataError(codes.AMBIGUOUS_LAYOUT, problem, where=table.header_place, fix=fix)


def keep_named_columns(
    data: ImportedData, options: ImportOptions, wanted: Collection[str] = ()
) -> ImportedData:
    """Keep of the user's further columns only the named ones, as any other may identify a patient.

    Args:
        wanted: the columns that the scenario names

    Raises:
        DataError: E334 if `--copy-columns` names no column, or for an ambiguous number
    """
    names = dict.fromkeys(name for row in data.rows for name in row)
    for name in {*map(str.lower, options.copy_columns)} - {*names, *data.column_types}:
        problem = f"the table of the labels has no column {name}"
        fix = suggest_name(name, names)
        raise DataError(codes.INVALID_MANIFEST, problem, where="--copy-columns", fix=fix)
    named = {*map(str.lower, (*options.copy_columns, *wanted, *data.keys.get("targets", ())))}
    kept = {*_STANDARD_COLUMNS, data.id_column, *named}
    if simplify_column_name(data.id_column) == PATIENT_ID:
        kept.update(name for name in names if simplify_column_name(name) == ISSUER)
    types = {name: data.column_types[name] for name in sorted(named & data.column_types.keys())}
    for doubt in filter(None, (kind.doubt for kind in types.values())):
        raise doubt
    # The cells that showed the user's decimal mark may not be copied.
    numeric = {name for name, kind in types.items() if kind.is_number}
    rows = [
        {n: make_unambiguous(row[n]) if n in numeric else row[n] for n in row if n in kept}
        for row in data.rows
    ]
    if dropped := [name for name in names if name not in kept]:
        problem = (
            f"columns not copied: {join_names(dropped)}; to use one, name it by --copy-columns, or"
            " in the scenario and run `p2pftl import`"
        )
        data = data.add_note(codes.INVALID_MANIFEST, problem)
    return replace(data, rows=rows)


def _holds_splits(cells: Sequence[str]) -> bool:
    """Return whether most filled cells of a column are split names such as train, val or test."""
    filled = [cell.lower() for cell in cells if not is_missing(cell)]
    return 2 * sum(cell in SPLIT_NAMES for cell in filled) > len(filled)


def _name_same_files(paths: Sequence[str], names: Sequence[str]) -> bool:
    pairs = zip(paths, names, strict=True)
    return all(path.endswith(name) or PureWindowsPath(path).stem == name for path, name in pairs)


def _form_same_groups(first: Sequence[str], second: Sequence[str]) -> bool:
    return len({*zip(first, second, strict=True)}) == len({*first}) == len({*second})
