"""Recognise the standard columns of a table under other names, such as `hospital` for `site`."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import PureWindowsPath

from p2pftl.data.cells import is_missing

SPLIT_NAMES = {
    "": "",
    "train": "train",
    "training": "train",
    "test": "test",
    "testing": "test",
    "val": "val",
    "valid": "val",
    "validation": "val",
}
# A later pattern counts only if no column matches an earlier one.
ALIASES = {
    "file": (
        r"(image|img|picture)?(file(name|path)?|path)|(image|img|picture)(name)?",
        r"(image|img)(id|index)",
        "id",
    ),
    "label": (r"(labels?|class|category|diagnosis)(name|id|label)?|dx|target",),
    "patient": (r"(pat|patient(en|s)?|subject|participant)(id|nr|no|number|nummer)?|pid|mrn",),
    "site": (r"(site|hospital|clinic|cent(er|re)|institut(e|ion))(id|name|code)?",),
    "scanner": (r"scanner(id|name)",),
    "split": (r"(data|sub)?set|part(ition)?|usage|datasplit",),
}
STANDARD_COLUMNS = tuple(ALIASES)
_FILE_NAME = re.compile(r".+\.[A-Za-z]{2,5}")


def simplify_column_name(name: str) -> str:
    """Normalise a column name, so that Patient ID, patient_id and R's Patient.ID are equal."""
    return re.sub(r"[\s._-]", "", name.lower())


def is_alias(name: str, standard: str) -> bool:
    """Return whether a column name is a synonym of a standard one, as `hospital` is of `site`."""
    return any(re.fullmatch(one, simplify_column_name(name)) for one in ALIASES[standard])


def find_aliases(standard: str, columns: Mapping[str, Sequence[str]]) -> list[str]:
    """Find the columns of a table that are synonyms of a missing standard column.

    Columns with equivalent content, such as site_id and site_name, count as one. More than one
    result therefore means that the table is ambiguous.

    Args:
        columns: the cells of each column
    """
    for pattern in ALIASES[standard]:
        names = [name for name in columns if re.fullmatch(pattern, simplify_column_name(name))]
        if standard == "split":  # these names have many other meanings
            names = [name for name in names if _holds_splits(columns[name])]
        if names:
            # Prefer the longer texts: names to codes, and paths to file names.
            best, *others = sorted(names, key=lambda name: -sum(map(len, columns[name])))
            are_equivalent = _name_same_files if standard == "file" else _form_same_groups
            return [best, *(n for n in others if not are_equivalent(columns[best], columns[n]))]
    # pandas and R write the index as a column without a name.
    if standard == "file" and columns.get("") and all(map(_FILE_NAME.fullmatch, columns[""])):
        return [""]
    return []


def _holds_splits(cells: Sequence[str]) -> bool:
    """Return whether a table column mostly holds split names such as train, val or test.

    Empty cells do not count. Other values are reported as faults later.
    """
    filled = [cell.lower() for cell in cells if not is_missing(cell)]
    return 2 * sum(cell in SPLIT_NAMES for cell in filled) > len(filled)


def _name_same_files(paths: Sequence[str], names: Sequence[str]) -> bool:
    pairs = zip(paths, names, strict=True)
    return all(path.endswith(name) or PureWindowsPath(path).stem == name for path, name in pairs)


def _form_same_groups(first: Sequence[str], second: Sequence[str]) -> bool:
    return len({*zip(first, second, strict=True)}) == len({*first}) == len({*second})
