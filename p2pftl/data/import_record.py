"""Tell whether an imported table still agrees with the files from which it was written.

Beside each table or COCO file, the importer keeps a record FILE.import.json. As with a lock file,
a run stops if a source has changed since, and `p2pftl import` brings the table up to date.
"""

import hashlib
import os
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.formats.imports import IMPORT_RECORD, OldTable
from p2pftl.core.formats.stored_format import find_number
from p2pftl.data.archives import is_folder, open_file
from p2pftl.data.column_aliases import is_alias
from p2pftl.data.findings import IMPORT_COMMAND
from p2pftl.data.image_file import FILE_CAP
from p2pftl.data.manifest import list_table_paths, read_json
from p2pftl.data.path_names import normalise_path
from p2pftl.data.tables import TABLE_SUFFIXES, read_table

BOX_SUFFIXES = (".txt", ".xml")
_IMPORT_AGAIN = f"{IMPORT_COMMAND} brings the table up to date"


@dataclass(frozen=True, repr=False)
class ImportRecord:
    """The facts about one import. Paths are relative to the data folder, except `path`.

    Attributes:
        path: the data folder, relative to the record
        options: what the user has stated about the folder
        ignored: the files that the importer has left out, such as the masks of a classifier
        sources: the digest of each file that gives labels, patients or boxes
        without_boxes: the stems of the images without boxes, whose box files may yet arrive
        rows: the digest of the rows that the sources gave
        table: the digest of the table as it would be without the user's edits, or "" if unknown
        old_table: set if an import must convert the table. It is never stored.
        found_format: the format in which the record was stored
    """

    path: str = ""
    options: dict[str, Any] = field(default_factory=dict)
    ignored: list[str] = field(default_factory=list)
    sources: dict[str, str] = field(default_factory=dict)
    without_boxes: list[str] = field(default_factory=list)
    rows: str = ""
    table: str = ""
    old_table: OldTable | None = None
    found_format: int = IMPORT_RECORD.number

    def to_stored(self) -> dict[str, Any]:
        """Return the content of the record's file."""
        return IMPORT_RECORD.stamp({name: getattr(self, name) for name in _STORED_FIELDS})

    def count_changed_sources(self, root: Path) -> int:
        """Count the sources in the data folder `root` that were changed, deleted or added."""
        sources = {normalise_path(root / name): digest for name, digest in self.sources.items()}
        changed = sum(hash_file(path) != digest for path, digest in sources.items())
        stems = {*self.without_boxes}
        if not stems:
            return changed
        outside = (path for path in sources if not path.is_relative_to(root))
        folders = {root, *(path.parent for path in outside if path.suffix.lower() in BOX_SUFFIXES)}
        files = {file for one in filter(is_folder, folders) for file in list_table_paths(one)}
        added = (file for file in files - sources.keys() if file.suffix.lower() in BOX_SUFFIXES)
        return changed + sum(file.stem in stems for file in added)


_STORED_FIELDS = [
    f.name for f in fields(ImportRecord) if f.name not in ("old_table", "found_format")
]


@dataclass(frozen=True)
class _TableFile:
    """A table or COCO file as a `StoredTable`. A damaged one is reported by its own reader."""

    path: Path

    def compute_digest(self) -> str:
        return hash_file(self.path)

    def read_rows(self) -> Sequence[Mapping[str, str]]:
        with suppress(DataError, AttributeError, KeyError, TypeError):
            if self.path.suffix != ".json":
                return [
                    cells
                    for _, cells in read_table(
                        str(self.path), allow_ragged=True, checks_numbers=False
                    ).lines
                ]
            images = read_json(self.path, str(self.path), codes.INVALID_LABEL)["images"]
            return [
                {"file": image["file_name"]} | {k: str(v) for k, v in image.items() if v}
                for image in images
            ]
        return []

    def has_source_with_patients(self, record: Mapping[str, Any]) -> bool:
        root = self.path.resolve().parent / record["path"]
        sources = (normalise_path(root / name) for name in record.get("sources", ()))
        tables = (_TableFile(path) for path in sources if path.suffix.lower() in TABLE_SUFFIXES)
        columns = {column for table in tables for row in table.read_rows()[:1] for column in row}
        return "patient" in columns or any(is_alias(column, "patient") for column in columns)


def get_record_path(table: str | Path) -> Path:
    """Return the path of the record that belongs to a table or COCO file."""
    return Path(f"{Path(table).expanduser()}.import.json")


def is_imported(table: str | Path) -> bool:
    """Return whether the importer has written a table or COCO file."""
    return get_record_path(table).is_file()


def read_import_record(table: str | Path) -> ImportRecord:
    """Read the record of a table or COCO file, or return an empty one if it has none.

    Raises:
        DataError: E334 if the record is damaged; E307
        FormatError: E505 if a newer release has written it
    """
    empty = ImportRecord()
    if not is_imported(table):
        return empty
    path = get_record_path(table)
    stored = read_json(path, str(path), codes.INVALID_MANIFEST)
    found = find_number(stored)
    with suppress(AttributeError, KeyError, TypeError, ValueError):
        stored = IMPORT_RECORD.convert(stored, found, path, _TableFile(Path(table).expanduser()))
        values = {name: stored[name] for name in _STORED_FIELDS if name in stored}
        if values["path"] and all(type(values[n]) is type(getattr(empty, n)) for n in values):
            old_table = stored.get("old_table") if found < IMPORT_RECORD.number else None
            return ImportRecord(**values, old_table=old_table, found_format=found)
    problem = "the record of the import is damaged"
    raise DataError(codes.INVALID_MANIFEST, problem, where=str(path), fix="delete it")


def check_table_is_current(table: str | Path, root: Path) -> None:
    """Check that the sources of an imported table are unchanged. Any other table passes.

    Args:
        root: the data folder

    Raises:
        DataError: E337 if a source has changed, E334 if the record is damaged
    """
    if not is_imported(table):
        return
    if count := check_table_is_converted(table).count_changed_sources(root):
        problem = (
            f"{count:,} of the files that give the labels, patients or boxes have changed since"
            " the import"
        )
        raise DataError(codes.STALE_TABLE, problem, where=str(table), fix=_IMPORT_AGAIN)


def check_table_is_converted(table: str | Path) -> ImportRecord:
    """Return the record of a table, or raise E337 if an import has yet to convert that table."""
    record = read_import_record(table)
    if record.old_table:
        problem = "an earlier version has imported this table, and may have guessed its patients"
        raise DataError(codes.STALE_TABLE, problem, where=str(table), fix=_IMPORT_AGAIN)
    return record


def hash_sources(root: Path, files: Iterable[Path]) -> dict[str, str]:
    """Return the value of `ImportRecord.sources` for some files of the data folder `root`."""
    return {os.path.relpath(file, root): hash_file(file) for file in files}


def hash_file(path: Path) -> str:
    """Return the digest of a file or of a member of a zip file, or "" if it cannot be read."""
    with suppress(DataError), open_file(path, "", FILE_CAP) as file:
        return hashlib.sha256(file.read()).hexdigest()
    return ""


def list_unlisted_files(files: Sequence[Path], listed: Set[Path]) -> list[Path]:
    """Return the files that are not in `listed`, and lie in none of its folders."""
    return [file for file in files if file not in listed and listed.isdisjoint(file.parents)]
