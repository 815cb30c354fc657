"""Recognise the standard columns of a user's table under other names, such as `hospital`."""

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from pathlib import PureWindowsPath

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import join_names
from p2pftl.data.cells import is_missing, parse_numbers
from p2pftl.data.column_aliases import ALIASES, SPLIT_NAMES, simplify_column_name
from p2pftl.data.dicom.header_ids import ID_SCOPES
from p2pftl.data.manifest import BAG_COLUMNS, ID_COLUMNS, ORIGIN_COLUMNS
from p2pftl.data.tables import Table, list_cells
from p2pftl.importing.imported_data import ImportedData

_KNOWN_COLUMNS = (
    *("file", "label", "mask", *ORIGIN_COLUMNS, *BAG_COLUMNS, "split_group", "exclude"),
    *("kernel", "slice_mm", "structures", "mask_names", "mask_values", "channel"),
)
_DICOM_COLUMNS = (*ID_COLUMNS, *ID_SCOPES)
_PERSONAL = re.compile(
    r"^(?!site|hospital|scanner|model|class|kernel|protocol).*name|birth|geburt|address|phone|email"
    r"|^(dob|born|zip.*|post(al)?code|ssn|first|last|(pre)?nom|nombre|apellidos?)$"
)
_DATE = re.compile(r"\d+([-./])\w+\1\d+")
_MIN_ID = 10**5  # a larger whole number is taken for an id or a date
_MAX_CATEGORIES = 50
_MAX_CATEGORIES_WITHOUT_PATIENTS = 5  # a study has more people, so these cannot be their names
_WORD_BREAK = re.compile(r"[\s,._]+")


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


def drop_unusable_columns(data: ImportedData, wanted: Collection[str] = ()) -> ImportedData:
    """Keep of the user's other columns only those that can be subgroups or covariates.

    Args:
        wanted: the columns that the scenario names, which are always kept
    """
    kept = {*_KNOWN_COLUMNS, *map(str.lower, (*wanted, *data.keys.get("targets", ())))}
    names = dict.fromkeys(name for row in data.rows for name in row)
    others = (n for n in names if n not in kept and simplify_column_name(n) not in _DICOM_COLUMNS)
    dropped = [name for name in others if not _is_usable(data, name)]
    rows = [{name: row[name] for name in row if name not in dropped} for row in data.rows]
    if dropped:
        problem = (
            f"columns not copied, because they could identify a patient: {join_names(dropped)};"
            " to use one, name it in the scenario, and run `p2pftl import`"
        )
        data = data.add_note(codes.INVALID_MANIFEST, problem)
    return replace(data, rows=rows)


def _is_usable(data: ImportedData, column: str) -> bool:
    """Return whether a column holds measured values, or values that several patients share."""
    filled = [row for row in data.rows if row.get(column)]
    cells = {row[column] for row in filled}
    if _PERSONAL.search(simplify_column_name(column)) or any(map(_DATE.match, cells)):
        return False
    numbers = parse_numbers(cells)
    if 2 * len(numbers) > len(cells):
        return max(map(abs, numbers)) < _MIN_ID or not all(map(float.is_integer, numbers))
    patients = {row.get("patient") or row.get("split_group") or id(row) for row in filled}
    limit = _MAX_CATEGORIES if "patient" in data.stated else _MAX_CATEGORIES_WITHOUT_PATIENTS
    is_shared = len(cells) <= min(limit, max(2, len(patients) / 2))
    return is_shared and ("patient" in data.stated or not all(map(_is_like_name, cells)))


def _is_like_name(cell: str) -> bool:
    """Return whether a cell is written like Jane Doe, DOE, J. or DICOM's Doe^Jane."""
    return "^" in cell or sum(word[:1].isupper() for word in _WORD_BREAK.split(cell)) > 1


def _holds_splits(cells: Sequence[str]) -> bool:
    """Return whether most filled cells of a column are split names such as train, val or test."""
    filled = [cell.lower() for cell in cells if not is_missing(cell)]
    return 2 * sum(cell in SPLIT_NAMES for cell in filled) > len(filled)


def _name_same_files(paths: Sequence[str], names: Sequence[str]) -> bool:
    pairs = zip(paths, names, strict=True)
    return all(path.endswith(name) or PureWindowsPath(path).stem == name for path, name in pairs)


def _form_same_groups(first: Sequence[str], second: Sequence[str]) -> bool:
    return len({*zip(first, second, strict=True)}) == len({*first}) == len({*second})
