"""Tell which files of a data folder came after its table was written.

Beside each table or COCO file, the importer keeps a record FILE.import.json with these keys:

- path: the data folder, relative to the record
- options: what the user has stated about the folder
- imported: the files that have had a row, so that a row which the user deletes stays deleted
- ignored: the files that the importer has seen and left out, such as the masks of a classifier

A run uses the record only for its note on new files.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.manifest import read_json

_TYPES = {"path": str, "options": dict, "imported": list, "ignored": list}


def get_record_path(table: str | Path) -> Path:
    """Return the path of the record that belongs to a table or COCO file."""
    return Path(f"{Path(table).expanduser()}.import.json")


def is_imported(table: str | Path) -> bool:
    """Return whether the importer has written a table or COCO file."""
    return get_record_path(table).is_file()


def read_import_record(table: str | Path) -> dict[str, Any]:
    """Read the record of a table or COCO file, or return {} if it has none.

    Raises:
        DataError: E334 if the record is damaged; E307
    """
    if not is_imported(table):
        return {}
    path = get_record_path(table)
    record = read_json(path, str(path), codes.INVALID_MANIFEST)
    if isinstance(record, dict) and {key: type(one) for key, one in record.items()} == _TYPES:
        return record
    problem = "the record of the import is damaged"
    raise DataError(codes.INVALID_MANIFEST, problem, where=str(path), fix="delete it")


def list_unlisted_files(files: Sequence[Path], listed: Set[Path]) -> list[Path]:
    """Return the files that are not in `listed`, and lie in none of its folders."""
    return [file for file in files if file not in listed and listed.isdisjoint(file.parents)]
