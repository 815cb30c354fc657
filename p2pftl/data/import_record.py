"""Tell whether an imported table still agrees with the files from which it was written.

Beside each table or COCO file, the importer keeps a record FILE.import.json. As with a lock file,
a run stops if a source has changed since, and `p2pftl import` brings the table up to date.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import is_folder, open_file
from p2pftl.data.findings import IMPORT_COMMAND
from p2pftl.data.image_file import FILE_CAP
from p2pftl.data.manifest import list_table_paths, read_json
from p2pftl.data.path_names import normalise_path

BOX_SUFFIXES = (".txt", ".xml")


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
        table: the digest of the table as it would be without the user's edits. Version 0.6
            recorded no digests.
    """

    path: str = ""
    options: dict[str, Any] = field(default_factory=dict)
    ignored: list[str] = field(default_factory=list)
    sources: dict[str, str] = field(default_factory=dict)
    without_boxes: list[str] = field(default_factory=list)
    rows: str = ""
    table: str = ""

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
    """
    empty = ImportRecord()
    if not is_imported(table):
        return empty
    path = get_record_path(table)
    stored = read_json(path, str(path), codes.INVALID_MANIFEST)
    if isinstance(stored, dict) and stored.get("path"):
        names = [one.name for one in fields(empty) if one.name in stored]
        if all(type(stored[name]) is type(getattr(empty, name)) for name in names):
            return ImportRecord(**{name: stored[name] for name in names})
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
    record = read_import_record(table)
    if not record.table:
        problem = "an earlier version has imported this table, and may have guessed its patients"
    elif count := record.count_changed_sources(root):
        problem = (
            f"{count:,} of the files that give the labels, patients or boxes have changed since"
            " the import"
        )
    else:
        return
    fix = f"{IMPORT_COMMAND} brings the table up to date"
    raise DataError(codes.STALE_TABLE, problem, where=str(table), fix=fix)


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
