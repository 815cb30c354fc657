"""Find the tables of a data folder, and match their lines to the images."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import is_folder
from p2pftl.data.cells import parse_value
from p2pftl.data.column_aliases import is_alias
from p2pftl.data.columns import NO_COLUMNS, Columns
from p2pftl.data.findings import WarningCollector
from p2pftl.data.manifest import (
    Manifest,
    ManifestRow,
    list_table_paths,
    parse_manifest,
    resolve_cell_path,
)
from p2pftl.data.sources.layouts.image_folder import ImageFolder
from p2pftl.data.tables import TABLE_SUFFIXES, Table, read_table

MAX_TABLES = 20
SAMPLED_LINES = 200
_STANDARD_NAMES = ("labels", "manifest")
_OUTPUT_NAME = re.compile(r"(?i)submission|prediction")
_ORIGIN_COLUMNS = frozenset({"patient", "site", "scanner", "split"})


@dataclass(frozen=True)
class TableReader:
    """A reader of the CSV tables that give labels and patients for a folder's images.

    Attributes:
        notes, targets, at_site, further: see `read_manifest`
    """

    folder: ImageFolder
    notes: WarningCollector
    targets: Sequence[str] = ()
    at_site: bool = False
    further: Columns = NO_COLUMNS

    def read_table(self, name: str) -> Table:
        """Read a label table, converting one-hot class columns to a single column `label`."""
        return merge_one_hot_columns(read_table(name, allow_ragged=True), self.targets)

    def find_label_tables(self) -> list[Table]:
        """Find the CSV tables in the data folder that give labels or targets for its images."""
        wanted = [name.lower() for name in self.targets] or ["label"]
        return [
            table
            for table in self._list_tables_of_images()
            if all(any(cells.get(name) for _, cells in table.lines) for name in wanted)
        ]

    def read_patients_sites_and_splits(self) -> dict[Path, ManifestRow]:
        """Read each image's patient, site, scanner and split from the folder's tables, if any.

        Class folders, Pascal VOC and YOLO have no place for these.

        Raises:
            DataError: E334 for an invalid table, E335 for several tables of the same images
        """
        tables = []
        for table in self._list_tables_of_images():
            if columns := sorted(_ORIGIN_COLUMNS.intersection(table.columns)):
                # A table of boxes repeats the image in several lines.
                columns.append("file")
                lines = {tuple(cells[c] for c in columns): (n, cells) for n, cells in table.lines}
                tables.append(replace(table, lines=tuple(lines.values())))
        if not tables:
            return {}
        _, manifest = self.join_tables(tables, has_labels=False)
        self.notes.findings += manifest.findings
        return {row.file: row for row in manifest.rows}

    def join_tables(
        self, tables: Sequence[Table], *, has_labels: bool = True
    ) -> tuple[Sequence[Table], Manifest]:
        """Combine label tables that describe different images into one list of rows.

        Of several tables for the same images, `labels.csv` or `manifest.csv` is used.

        Returns:
            The tables that were used, and their rows.

        Raises:
            DataError: E335 if the choice is not clear; the errors of `read_manifest`
        """
        standard = [one for one in tables if Path(one.name).stem.lower() in _STANDARD_NAMES]
        for chosen in filter(None, (tables, standard)):
            # The faults of a table that is not chosen must not be reported.
            trial = replace(self, notes=WarningCollector())
            rows = trial._concatenate_tables(chosen, has_labels).rows if chosen[1:] else ()
            if len({row.file for row in rows}) == len(rows):
                return chosen, self._concatenate_tables(chosen, has_labels)
        raise DataError(
            codes.AMBIGUOUS_LAYOUT,
            f"{len(tables)} tables describe some of the same images: which one is to be used?",
            where=str(self.folder.root),
            fix="call it labels.csv, or name it by `p2pftl new --labels FILE` or data.manifest",
        )

    def read_rows(self, table: Table, split: str = "", *, has_labels: bool = True) -> Manifest:
        """Parse the rows of a label table, and match each row to an image file.

        Paths that lack their folders or extension are completed.

        Without a cell `split`, a row has the table's `split`, or else that of its folders. A
        path that matches no image is kept, and is reported when the file is opened.

        Raises:
            DataError: E335 for names that match several images; the errors of `read_manifest`
        """
        folder = self.folder
        manifest = parse_manifest(
            table,
            str(folder.root),
            self.targets,
            allow_ids=False,
            at_site=self.at_site,
            further=self.further,
            has_labels=has_labels,
            notes=self.notes,
        )
        path = Path(table.name)
        hint = split or folder.find_splits_of_files([path])[path]
        examples = self._map_folders_to_images()
        rows: dict[Path, ManifestRow] = {}
        unclear = []
        for row in manifest.rows:
            found = [row.file]
            if row.file not in folder.images and row.file not in examples:
                name = os.path.relpath(row.file, folder.root)
                if path.parent / name in examples:
                    found = [path.parent / name]
                elif row.file not in folder.left_out:
                    found = folder.find_images(name, path.parent, hint) or found
                if len(found) > 1:
                    found = folder.find_images(name, path.parent, row.split) or found
            file = found[0]
            if len(found) > 1 or file in rows:
                unclear.append(row.where)
            own_split = row.split or split or folder.get_split(examples.get(file, file))
            is_changed = (file, own_split) != (row.file, row.split)
            rows[file] = replace(row, file=file, split=own_split) if is_changed else row
        if unclear:
            raise DataError(
                codes.AMBIGUOUS_LAYOUT,
                f"{len(unclear)} of {len(manifest.rows)} lines of the label table are ambiguous:"
                " each matches several image files, or the same image as another line. Which"
                " files are meant?",
                where=unclear[0],
                fix="write each path with its folders and extension",
            )
        return replace(manifest, rows=tuple(rows.values()))

    def _concatenate_tables(self, tables: Sequence[Table], has_labels: bool) -> Manifest:
        """Concatenate the rows of several label tables.

        If there is more than one table, a name such as test.csv gives the split.
        """
        paths = [Path(table.name) for table in tables]
        splits = self.folder.find_splits_of_files(paths) if len(tables) > 1 else {}
        parts = [
            self.read_rows(table, splits.get(path, ""), has_labels=has_labels)
            for table, path in zip(tables, paths, strict=True)
        ]
        return replace(
            parts[0],
            rows=tuple(row for part in parts for row in part.rows),
            findings=tuple(dict.fromkeys(one for part in parts for one in part.findings)),
            left_out=frozenset(file for part in parts for file in part.left_out),
        )

    def _map_folders_to_images(self) -> dict[Path, Path]:
        """Map every folder that holds images to one example image inside it."""
        examples = {names: image for image, names in self.folder.images.items()}
        return {parent: image for image in examples.values() for parent in image.parents}

    def _list_tables_of_images(self) -> Iterator[Table]:
        folder = self.folder
        folders = self._map_folders_to_images()
        for path in list_tables(folder.files):
            try:
                table = self.read_table(str(path))
            except DataError:
                if path.stem.lower() in _STANDARD_NAMES:
                    raise
                continue  # any other CSV file may lie in the folder
            lines = table.lines[:: 1 + len(table.lines) // SAMPLED_LINES]
            names = (cells.get("file", "").replace("\\", "/") for _, cells in lines)
            if any(
                folder.find_images(name, path.parent)
                or folders.keys() & {folder.root / name, path.parent / name}
                for name in filter(None, names)
            ):
                yield table


def merge_one_hot_columns(table: Table, targets: Sequence[str]) -> Table:
    """Add a column `label` if the table has a 0/1 column for each class, as that of ISIC does."""
    standards = ("file", *_ORIGIN_COLUMNS)
    classes = [column for column in table.columns if column not in ("", *standards)]
    classes = [name for name in classes if not any(is_alias(name, one) for one in standards)]
    if targets or "label" in table.columns or len(classes) < 2:
        return table
    lines = []
    for number, cells in table.lines:
        marked = [column for column in classes if parse_value(cells[column]) != 0]
        if len(marked) != 1 or parse_value(cells[marked[0]]) != 1:
            return table
        lines.append((number, cells | {"label": marked[0]}))
    return replace(table, columns=(*table.columns, "label"), lines=tuple(lines))


def list_tables(files: Sequence[Path]) -> list[Path]:
    """List the CSV and TSV files that could hold labels, the least deeply nested first.

    Files that hold predictions are left out.
    """
    tables = [file for file in files if file.suffix.lower() in TABLE_SUFFIXES]
    tables = [file for file in tables if not _OUTPUT_NAME.search(file.stem)]
    return sorted(tables, key=lambda file: len(file.parts))[:MAX_TABLES]


def list_files_in_table(table: Path) -> list[Path] | None:
    """List the image files that a label table names.

    This avoids listing the table's whole folder, which may hold many unrelated files.

    Returns:
        The files, or None if some must be searched for.
    """
    files = []
    for _, cells in read_table(str(table), allow_ragged=True).lines:
        with suppress(DataError):  # reported when the table is parsed
            path = resolve_cell_path(cells.get("file", ""), table.parent, "")
            if is_folder(path):
                files += list_table_paths(str(path))
            elif os.path.lexists(path):
                files.append(path)
            else:
                return None
    return files
