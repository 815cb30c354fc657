"""Find the tables of a data folder that describe its images, and match their lines to the images.

The column of the files is recognised by its values. The other standard columns are recognised by
their names, see `columns`.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path, PureWindowsPath

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cells import normalize_id
from p2pftl.data.column_aliases import SPLIT_NAMES, is_alias
from p2pftl.data.column_types import ColumnType
from p2pftl.data.files import is_text_file
from p2pftl.data.findings import WarningCollector, summarize_skip_reasons
from p2pftl.data.grouping import group_by, sample_evenly
from p2pftl.data.manifest import find_id_column
from p2pftl.data.path_names import MASK_WORD, find_matching_word, normalise_path
from p2pftl.data.plain_layouts import list_tables
from p2pftl.data.tables import Table, copy_columns, list_cells, read_table
from p2pftl.importing.columns import find_column, make_column_question
from p2pftl.importing.imported_data import ImportedData, Row, format_cell
from p2pftl.importing.layouts.image_folder import MASK, ImageFolder
from p2pftl.importing.layouts.names import name_table
from p2pftl.importing.layouts.numbering import check_line_numbers
from p2pftl.importing.layouts.table_joins import join_files
from p2pftl.importing.options import ImportOptions

SAMPLED_LINES = 200
STANDARD_NAMES = ("labels", "manifest")
_FILE_NAME = re.compile(r"\D\d|\d\D|[./]")  # a column such as 0 or image is taken for a header


@dataclass(frozen=True, repr=False)
class MatchedTable:
    """A user's table with copies of its columns under the standard names.

    Attributes:
        sources: the user's name of each standard column
        id_column: "file", or the column of DICOM ids that replaces it
    """

    table: Table
    sources: Mapping[str, str]
    id_column: str = "file"

    @property
    def path(self) -> Path:
        return Path(self.table.name)

    @property
    def other_columns(self) -> list[str]:
        """The columns whose meaning is unknown."""
        known = {
            "",
            "image",
            self.id_column,
            "study",
            "series",
            *self.sources,
            *self.sources.values(),
        }
        return [name for name in self.table.columns if name not in known]


def read_tables(files: Sequence[Path], given: Path | None) -> list[Table]:
    """Read the tables among a folder's files, and the one that the user has named.

    Raises:
        DataError: E301, E307, E308 or E334 if that table, labels.csv or manifest.csv is unreadable
    """
    paths = [one for one in list_tables(files) if not given or one.resolve() != given.resolve()]
    names = {name.lower() for file in files for name in (file.name, file.stem, file.parent.name)}
    tables = []
    for path in filter(None, (given, *paths)):
        try:
            table = read_table(str(path), allow_ragged=True, checks_numbers=False)
            if _lacks_header(table, names):
                table = read_table(
                    str(path), allow_ragged=True, has_header=False, checks_numbers=False
                )
            tables.append(table)
        except DataError:  # any other CSV file may lie in the folder
            if path == given or (not given and path.stem.lower() in STANDARD_NAMES):
                raise
    return tables


def _lacks_header(table: Table, names: Collection[str]) -> bool:
    """Return whether the first two lines of a column both end in one of the files' `names`."""
    return any(
        all(PureWindowsPath(cell).name.lower() in names for cell in (column, cells[column]))
        for _, cells in table.lines[:1]
        for column in filter(_FILE_NAME.search, table.columns)
    )


@dataclass(frozen=True, repr=False)
class TableReader:
    """A reader of the tables that describe the images of one folder.

    Attributes:
        is_dicom: whether a column of DICOM ids can replace the column of the files
        file_keys: the fields of `--files` by which a table can name each file, such as its patient
    """

    folder: ImageFolder
    tables: Sequence[Table]
    options: ImportOptions
    is_dicom: bool = False
    file_keys: Mapping[str, Mapping[str, str]] = field(default_factory=dict)

    @cached_property
    def matched(self) -> list[MatchedTable]:
        """The tables whose lines name images of the folder.

        Raises:
            DataError: E335 if several columns of a table could have the same meaning
        """
        return [*filter(None, map(self._match_table, self.tables))]

    @property
    def candidates(self) -> list[MatchedTable]:
        """The tables that may give the labels or masks, according to the options."""
        if self.options.labels:
            return [one for one in self.matched if one.path == self.options.table]
        return self.matched

    def import_tables(self, use: str, tables: Sequence[MatchedTable]) -> ImportedData:
        """Join tables that describe different images.

        Of several tables for the same images, `labels.csv` or `manifest.csv` is used.

        Raises:
            DataError: E335 if the choice of the table, or of a line's image, is not clear
        """
        standard = [one for one in tables if one.path.stem.lower() in STANDARD_NAMES]
        for chosen in filter(None, (tables, standard)):
            # If there is more than one table, a name such as test.csv gives the split.
            paths = [one.path for one in chosen]
            splits = self.folder.find_splits_of_files(paths) if paths[1:] else {}
            parts = [[*self.read_rows(one, splits.get(one.path, ""))] for one in chosen]
            column = chosen[0].id_column
            ids = [key for part in parts for key in {row.get(column) for row in part}]
            if len({*ids}) == len(ids):
                rows = [row for part in parts for row in part if not self._is_unwanted(row)]
                return self._describe_rows(use, chosen, rows)
        raise DataError(
            codes.AMBIGUOUS_LAYOUT,
            f"{len(tables)} tables describe some of the same images: which one is to be used?",
            where=str(self.folder.root),
            fix="call it labels.csv, or name it by `p2pftl new --labels FILE`",
        )

    def read_rows(self, matched: MatchedTable, split: str = "") -> Iterator[Row]:
        """Yield the lines of a table with complete paths, and with the standard column names.

        A path that matches no image is kept, so that the data source reports it.

        Args:
            split: the split of all lines, unless the table has such a column

        Raises:
            DataError: E335 for a name that matches several images
        """
        table = matched.table
        near = matched.path.parent
        hint = split or self.folder.find_splits_of_files([matched.path])[matched.path]
        # A column of sites keeps its own name too, because it can serve as a subgroup.
        renamed = {name for key, name in matched.sources.items() if key not in ("site", "scanner")}
        renamed.add("image")  # `read_table` has copied it to `file`
        columns = [name for name in table.columns if name in matched.sources or name not in renamed]
        for number, cells in table.lines:
            row = {name: cells[name] for name in columns if name}
            if own_split := row.get("split", split):
                row["split"] = SPLIT_NAMES.get(own_split.lower(), own_split)
            for column, find in (("file", self._find_files), ("mask", self._find_masks)):
                found = find(cells[column], near, hint) if column in matched.sources else []
                if found[1:]:
                    found = find(cells[column], near, row.get("split", "")) or found
                    found = self._select_by_folders(found, cells)
                if found[1:]:
                    problem = "this line of the table matches several image files: which is meant?"
                    fix = "write each path with its folders and extension"
                    where = f"{table.name}:{number}"
                    raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=where, fix=fix)
                if found:
                    row[column] = format_cell(self.folder.root, *found)
            yield row

    def _is_unwanted(self, row: Row) -> bool:
        """Return whether a row names a file outside `--files`, or a mask that a script listed."""
        reason = self.folder.left_out.get(self.folder.root / row.get("file", ""))
        is_stray_mask = reason == MASK and not self.options.table
        return bool(reason) and (self.folder.is_stated or is_stray_mask)

    def _describe_rows(
        self, use: str, tables: Sequence[MatchedTable], rows: Sequence[Row]
    ) -> ImportedData:
        first = tables[0]
        name = name_table(first.path) if len(tables) == 1 else f"{len(tables)} tables"
        stated = {key: f"the column {column} of {name}" for key, column in first.sources.items()}
        lines = WarningCollector()
        for one in tables:
            one.table.record_line_count_and_errors(lines)
        ragged = summarize_skip_reasons(lines.reasons["lines"], lines.totals["lines"], "lines")
        return ImportedData(
            use,
            self.folder.root,
            f"in {stated.get('label', name)}",
            rows,
            id_column=first.id_column,
            stated=stated,
            tables=[one.path for one in tables],
            column_types=_join_column_types([one.table for one in tables]),
            notes=[*ragged, *dict.fromkeys(note for one in tables for note in one.table.findings)],
        )

    def _match_table(self, table: Table) -> MatchedTable | None:
        """Find the standard columns of a table, or return None if it describes no image."""
        given = {key: name for key, name in self.options.columns.items() if name in table.columns}
        id_column, id_field = find_id_column(table) if self.is_dicom else ("file", "")
        file = given.get("file") or self._find_file_column(table, id_column if id_field else None)
        near = Path(table.name).parent
        names_files = file and any(self._find_files(one[file], near) for _, one in table.lines)
        shifts = self.options.shifts
        if file and names_files and table.has_numbers(file):
            names_files = not any(shifts)  # the numbers are then the fields of --files
            if not shifts:
                stems = [image.name for image in self.folder.images]
                check_line_numbers(list_cells(table, file), stems, file, table.header_place)
        if not (names_files or id_field) and (
            joined := join_files(table, self.file_keys, given.values(), checks_numbers=not shifts)
        ):
            table = joined
            file = "file"
        if file is None and not id_field:
            return None
        sources = {"file": file, "mask": given.get("mask") or self._find_mask_column(table, file)}
        # A column has one meaning, except that it can name both the patient and the file.
        taken = {*sources.values(), *given.values(), *map(str.lower, self.options.label_columns)}
        for standard in ("patient", "site", "scanner", "split", "label"):
            free = [name for name in table.columns if standard == "patient" or name not in taken]
            if standard == "patient" and id_field == "patient":
                free.remove(id_column)  # the headers also tell institutions apart
            sources[standard] = given.get(standard) or find_column(
                replace(table, columns=tuple(free)), standard
            )
        found = {standard: name for standard, name in sources.items() if name is not None}
        return MatchedTable(copy_columns(table, found), found, "file" if file else id_column)

    def _find_file_column(self, table: Table, id_column: str | None) -> str | None:
        """Return the column whose values name the images, or None.

        Raises:
            DataError: E335 if the values of several columns name different images
        """
        path = Path(table.name)
        lines = [cells for _, cells in sample_evenly(table.lines, SAMPLED_LINES)]
        images = {}
        ranks = {}
        for name in table.columns:
            is_numeric = table.has_numbers(name)
            # A row number, or an age beside a DICOM id, can match a file name by chance.
            if name == id_column or (is_numeric and name != "file" and (id_column or not name)):
                continue
            matches = ((self._find_files(line[name], path.parent), line) for line in lines)
            found = [
                file for own, line in matches for file in self._select_by_folders(own, line)[:1]
            ]
            if found and (is_alias(name, "file") or _are_mostly_distinct(found, len(lines))):
                are_masks = _names_masks(name) or {*found} <= self.folder.left_out.keys()
                ranks[name] = name == "file", not are_masks, not is_numeric, is_alias(name, "file")
                images[name] = found
        if not images:  # the data source then reports the files of a named table as missing
            return "file" if path == self.options.table and "file" in table.columns else None
        best = max(images, key=lambda name: (ranks[name], len(images[name])))
        rivals = [n for n in images if ranks[n] == ranks[best] and images[n] != images[best]]
        if rivals:
            raise make_column_question(table, "file", [best, *rivals])
        return best

    def _select_by_folders(self, files: list[Path], line: Mapping[str, str]) -> list[Path]:
        """Keep of files with one name those whose folders most other cells name, such as a site."""
        cells = {*map(normalize_id, line.values())}
        folders = {file: file.parent.relative_to(self.folder.root).parts for file in files}
        ranks = group_by(files, lambda file: len(cells & {*map(normalize_id, folders[file])}))
        return ranks.get(max(ranks, default=0), [])

    def _find_mask_column(self, table: Table, file: str | None) -> str | None:
        """Return the column whose values name the masks, or None."""
        near = Path(table.name).parent
        lines = [cells for _, cells in sample_evenly(table.lines, SAMPLED_LINES)]
        for name in sorted(table.columns, key=lambda name: name != "mask"):
            if file is None or name == file or not _names_masks(name):
                continue
            cells = [line[name] for line in lines if line[name]]
            masks = [mask for cell in cells for mask in self._find_masks(cell, near)[:1]]
            masks = [mask for mask in masks if not is_text_file(mask)]
            if not table.has_numbers(name) and _are_mostly_distinct(masks, len(cells)):
                return name
        return "mask" if "mask" in table.columns else None

    def _find_files(self, cell: str, near: Path, split: str = "") -> list[Path]:
        """Return the images or folders that a cell can mean. See `ImageFolder.find_images`."""
        name = cell.replace("\\", "/")
        if not name or (exact := self._find_exact_path(name, near)):
            return exact if name else []
        images = self.folder.find_images(name, near, split)
        return images if len(images) == 1 else self._folders.get(normalize_id(name), images)

    def _find_masks(self, cell: str, near: Path, split: str = "") -> list[Path]:
        name = cell.replace("\\", "/")
        found = self._masks.find_images(name, near, split) if name else []
        return found if len(found) == 1 or not name else self._find_exact_path(name, near) or found

    def _find_exact_path(self, name: str, near: Path) -> list[Path]:
        root = self.folder.root
        paths = (normalise_path(base / name) for base in (near, root, root.parent))
        return [path for path in paths if path in self._places][:1]

    @cached_property
    def _masks(self) -> ImageFolder:
        return self.folder.select_images(self.folder.left_out)

    @cached_property
    def _places(self) -> set[Path]:
        """All files, and the folders between them and the data folder."""
        folders = {file.parent for file in self.folder.files}
        parents = {parent for folder in folders for parent in folder.parents}
        root = self.folder.root
        return {*self.folder.files, *folders, *parents} - {root, *root.parents}

    @cached_property
    def _folders(self) -> dict[str, list[Path]]:
        """The folders that hold images, by their names."""
        by_name = defaultdict(list)
        folders = {image.parent for image in self.folder.images}
        for folder in folders.union(*(folder.parents for folder in folders)) & self._places:
            by_name[normalize_id(folder.name)].append(folder)
        return dict(by_name)


def _join_column_types(tables: Sequence[Table]) -> dict[str, ColumnType]:
    """Return the type of each column, and of several tables one with a doubt, if there is one."""
    pairs = (pair for table in tables for pair in table.types.items())
    return dict(sorted(pairs, key=lambda pair: bool(pair[1].doubt)))


def _names_masks(column: str) -> bool:
    return bool(find_matching_word(column, MASK_WORD))


def _are_mostly_distinct(files: Collection[Path], lines: int) -> bool:
    """Return whether most lines name a file of their own, which classes and sites do not."""
    return 2 * len({*files}) > lines
