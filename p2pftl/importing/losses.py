"""Find what a reading of a data folder loses. The user must accept each kind of loss.

A reading may leave out files, join masks, or leave a table or list of its cases unused. Any of
these can be right, but each is also the usual sign of a wrong guess.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import accumulate
from pathlib import Path, PureWindowsPath

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count, join_names
from p2pftl.core.utils.text_files import decode_text
from p2pftl.data.annotations import read_annotation_bytes
from p2pftl.data.cells import normalize_id
from p2pftl.data.column_aliases import is_alias
from p2pftl.data.dicom.box_table import has_box_columns
from p2pftl.data.dicom.folder import COPY
from p2pftl.data.findings import SkipReason
from p2pftl.data.grouping import group_by
from p2pftl.data.manifest import EXCLUDED, JSON_CAP
from p2pftl.data.path_names import is_image
from p2pftl.data.volumes.accounts import VoxelOutcome
from p2pftl.data.volumes.dicom_series import identify_dicom_file
from p2pftl.data.volumes.formats import get_suffix, is_volume_file
from p2pftl.data.workbooks import WORKBOOK_SUFFIXES
from p2pftl.importing.imported_data import ImportedData
from p2pftl.importing.layouts.image_folder import MASK, NESTED_COPY, REJECTED, UNLABELLED_TEST
from p2pftl.importing.layouts.label_tables import MatchedTable, TableReader
from p2pftl.importing.layouts.lesion_tables import find_lesion_columns
from p2pftl.importing.layouts.names import name_table
from p2pftl.importing.options import JOINED, LEFT_OUT, UNUSED, ImportOptions
from p2pftl.importing.picture_masks import STRAY_FILES

SMALL_SHARE = 0.05
_OMISSION = re.compile(r"(E\d+) (\d+) of (\d+) (\w+) left out: (.*)")
# Such files are missing, are no CT slices, or belong to a series that is not used.
_HARMLESS_CODES = (
    codes.DATA_NOT_FOUND,
    codes.NOT_DICOM,
    codes.NOT_A_CT_SLICE,
    codes.SERIES_SELECTION,
)
_NO_LABEL = SkipReason(codes.INVALID_LABEL, "left out: they have no label or mask")

type Losses = Mapping[str, str]
"""For each kind of loss, a phrase such as "leaves out 121 of 144 files"."""


def find_losses(data: ImportedData, reader: TableReader) -> Losses:
    """Return the losses that the rows show.

    Args:
        reader: a reader of all tables, whose images are all pictures, volumes and DICOM files
    """
    unused = {path: _match_table(path, reader) for path in data.unused_tables}
    losses = {}
    lost = _list_lost_files(data, reader, [*filter(None, unused.values())])
    total = len(reader.folder.images)
    if is_large_share(len(lost), total):
        reason = Counter(lost.values()).most_common(1)[0][0].text.removeprefix("left out: ")
        losses[LEFT_OUT] = f"leaves out {len(lost):,} of {total:,} files ({reason})"
    if joined := _count_joined_pictures(data):
        losses[JOINED] = _describe_joins(joined)
    if ignored := [*_list_ignored_tables(data, reader, unused)]:
        names = join_names(dict.fromkeys(map(name_table, ignored)))
        losses[UNUSED] = f"does not use {names}, which may describe the cases"
    return losses


def find_losses_in_notes(notes: Sequence[str], options: ImportOptions) -> Losses:
    """Return the losses that show only once a data source has read the files."""
    losses = {}
    omissions = [
        (int(found[2]) / int(found[3]), found)
        for found in filter(None, map(_OMISSION.fullmatch, notes))
        if found[1] not in _HARMLESS_CODES
        and not any(reason.text in found[0] for reason in (COPY, EXCLUDED))
        and not (options.classes and "declared" in found[5])
    ]
    count = sum(int(found[2]) for _, found in omissions)
    if count > STRAY_FILES and sum(share for share, _ in omissions) > SMALL_SHARE:
        parts = (
            f"{found[2]} of {found[3]} {found[4]} ({found[1]} {found[5]})" for _, found in omissions
        )
        losses[LEFT_OUT] = f"leaves out {join_names(parts)}"
    if joined := count_affected_cases(notes, VoxelOutcome.JOINED)[0]:
        losses[JOINED] = _describe_joins(joined)
    return losses


def count_affected_cases(notes: Sequence[str], outcome: VoxelOutcome) -> tuple[int, int, str]:
    """Return the number of cases whose masks have an outcome, that of all, and the details."""
    for note in notes:
        if found := re.fullmatch(rf"E\d+ (\d+) of (\d+) \w+ {re.escape(outcome)}: (.*)", note):
            return int(found[1]), int(found[2]), found[3]
    return 0, 0, ""


def is_large_share(count: int, total: int) -> bool:
    """Return whether some files or cases are too many to be strays."""
    return count > max(STRAY_FILES, SMALL_SHARE * total)


def _describe_joins(cases: int) -> str:
    return f"joins several masks of one structure in {format_count(cases, 'case')}"


def _count_joined_pictures(data: ImportedData) -> int:
    """Count the pictures with two masks that hold the same structure, or that are label maps."""
    if "pictures" not in data.keys:
        return 0
    structures = data.keys["structures"]
    names = (row.get("mask_names", "").split(";") for row in data.rows)
    return sum(
        len({name if name in structures else "" for name in own}) < len(own) for own in names
    )


def _list_lost_files(
    data: ImportedData, reader: TableReader, unused: Sequence[MatchedTable]
) -> dict[Path, SkipReason]:
    """Return the files that could be cases or masks, unless the user has chosen others."""
    options = reader.options
    harmless = {NESTED_COPY, REJECTED, UNLABELLED_TEST}
    if data.use != "volumes" and (options.task or options.labels or options.label_columns):
        harmless.add(MASK)
    lost = {file: why for file, why in data.left_out.items() if why not in harmless}
    if data.label_column and data.id_column == "file" and not data.is_unlabelled:
        lost |= {
            data.path / row["file"]: _NO_LABEL for row in data.rows if not row[data.label_column]
        }
    rejected = _list_rejected_files(data, reader, unused)
    lost = {file: why for file, why in lost.items() if file not in rejected}
    lost = {file: why for file, why in lost.items() if file in reader.folder.images}
    dicom = (file for file in lost if not (is_image(file) or is_volume_file(file)))
    for own in group_by(dicom, lambda file: file.parent).values():
        if identify_dicom_file(own[len(own) // 2]).name != "CT":  # such as a PET, or its mask
            for file in own:
                del lost[file]
    return lost


def _list_rejected_files(
    data: ImportedData, reader: TableReader, unused: Sequence[MatchedTable]
) -> set[Path]:
    """Return the files of the tables, columns and mask folders that `--labels` decides against."""
    options = reader.options
    if not options.labels:
        return set()
    masks = (file for file, why in data.left_out.items() if why == MASK)
    rejected = {file for file in masks if not file.is_relative_to(options.labels)}
    chosen = {row.get("file") for row in data.rows}
    for matched in unused:
        with suppress(DataError):
            listed = {row.get("file", "") for row in reader.read_rows(matched)}
            if "label" in matched.sources and not chosen.isdisjoint(listed):
                rejected |= {data.path / cell for cell in listed - chosen}
    if column := options.columns.get("file"):
        lines = (
            one
            for table in reader.tables
            if Path(table.name) == options.table
            for _, one in table.lines
        )
        names = {PureWindowsPath(own[name]).name for own in lines for name in own.keys() - {column}}
        rejected |= {file for file in data.left_out if file.name in names}
    return rejected


def _match_table(path: Path, reader: TableReader) -> MatchedTable | None:
    own = replace(reader, tables=[table for table in reader.tables if Path(table.name) == path])
    try:
        return next(iter(own.matched), None)
    except DataError:  # it names the files, but its columns are unclear
        return MatchedTable(own.tables[0], {})


def _list_ignored_tables(
    data: ImportedData, reader: TableReader, unused: Mapping[Path, MatchedTable | None]
) -> Iterator[Path]:
    """Yield the unused tables and lists that name the cases, unless the user has chosen others."""
    options = reader.options
    tables = {Path(table.name): table for table in reader.tables}
    names = _list_case_names(data, reader) if unused else set()
    cases = len(data.rows) or len(reader.folder.images)
    for path, matched in unused.items():
        has_other_labels = matched and matched.sources.keys() & {"label", "mask"}
        is_rejected = options.task and has_other_labels and not options.has_field("label")
        if path in tables and (options.labels or options.label_columns or is_rejected):
            continue
        if matched and _adds_nothing_to_boxes(data, matched):
            continue
        if path in tables:
            table = tables[path]
            texts = [
                name
                for name in table.columns
                if not table.has_numbers(name) or is_alias(name, "patient")
            ]
            columns = [{cells[name] for _, cells in table.lines} for name in texts]
        else:
            columns = [_read_words(path)]
        is_closed = path not in tables and path.suffix.lower() in WORKBOOK_SUFFIXES
        if matched or is_closed or any(_names_cases(own, names, cases) for own in columns):
            yield path


def _adds_nothing_to_boxes(data: ImportedData, matched: MatchedTable) -> bool:
    """Return whether a table has only details, such as licences, which no detector can use."""
    has_patients = data.is_dicom or "patient" in data.stated
    is_detail = bool(matched.sources) and not (
        matched.sources.keys() & {"mask", "split"} - data.stated.keys()
        or has_box_columns(matched.table.columns)
        or find_lesion_columns(matched.table)
    )
    return data.use.endswith("boxes") and has_patients and is_detail


def _list_case_names(data: ImportedData, reader: TableReader) -> set[str]:
    """Return the folders of the files, and the beginnings of their names, such as p7 of p7_2."""
    names = {name for own in {*reader.folder.images.values()} for name in own}
    for file in reader.folder.images:
        names.update(accumulate(re.split(r"(?=[ _-])", _remove_suffix(file.name))))
    return {*map(normalize_id, names)} - {
        row.get(name) for row in data.rows for name in ("label", "site", "split")
    }


def _names_cases(cells: Collection[str], names: set[str], cases: int) -> bool:
    stems = (_remove_suffix(PureWindowsPath(cell).name) for cell in cells)
    found = len(names.intersection(map(normalize_id, stems)))
    return is_large_share(found, min(cases, len(cells)))


def _remove_suffix(name: str) -> str:
    path = Path(name)
    is_known = is_image(path) or is_volume_file(path)
    return name[: -len(get_suffix(path))] if is_known else name.removesuffix(".dcm")


def _read_words(path: Path) -> set[str]:
    with suppress(DataError):
        text = decode_text(read_annotation_bytes(path, "", JSON_CAP)).text
        return {*re.findall(r"[\w.-]+", text), *text.splitlines()}
    return set()
