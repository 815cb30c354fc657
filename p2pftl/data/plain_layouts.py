"""Refuse data that a run would misread, because only a guess of the importer makes them right.

These checks never change how a file is read. Data that pass also pass with any file removed, so
the withdrawal of one patient cannot stop the others.
"""

import os
import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from p2pftl.core.errors import DataError
from p2pftl.data.archives import find_archive, measure_file
from p2pftl.data.column_aliases import is_alias
from p2pftl.data.findings import make_import_error
from p2pftl.data.import_record import is_imported
from p2pftl.data.manifest import ORIGIN_COLUMNS
from p2pftl.data.path_names import SPLIT_WORD, find_matching_word, list_parent_folder_names
from p2pftl.data.tables import TABLE_SUFFIXES, Table, read_table

MAX_TABLES = 20
_OUTPUT_NAME = re.compile(r"(?i)submission|prediction")
_MASK_MARK = re.compile(r"(masks?|seg(mentations?)?|gt|labels?|anno(tations?)?|superpixels)")
_MASK_FOLDER = re.compile(r"(?i)(.*[ _-])?(masks|segmentations|ground[ _-]?truths?)|mask|gt|labels")


def list_tables(files: Sequence[Path]) -> list[Path]:
    """List the tables that could describe cases, the least deeply nested first.

    Predictions and the importer's own tables are left out.
    """
    tables = [file for file in files if file.suffix.lower() in TABLE_SUFFIXES]
    tables = [one for one in tables if not one.name.startswith("~$")]  # Excel's lock files
    tables = [one for one in tables if not (_OUTPUT_NAME.search(one.stem) or is_imported(one))]
    return sorted(tables, key=lambda file: len(file.parts))[:MAX_TABLES]


def check_no_table_is_ignored(files: Sequence[Path], known: Collection[str], where: str) -> None:
    """Raise E335 if a table among `files` tells more about the images than the `known` columns.

    A column of labels that only repeats the class folders tells nothing more.
    """
    for table in _read_tables(files):
        columns = {
            standard
            for standard in ("file", "label", *ORIGIN_COLUMNS)
            if any(name == standard or is_alias(name, standard) for name in table.columns)
        }
        if _repeats_folders(table):
            columns.remove("label")
        if "file" in columns and (unread := sorted(columns - {"file", *known})):
            problem = f"a table in the data folder gives the {unread[0]}, and would be ignored"
            raise make_import_error(problem, where)


def check_has_no_masks(root: Path, images: Sequence[Path], where: str) -> None:
    """Raise E335 if some of the images, but not all, are named like 7_mask.png or masks/7.png."""
    are_masks = set()
    for image, names in list_parent_folder_names(root, images).items():
        mark = find_matching_word(image.stem, _MASK_MARK)
        # The files of a class such as with_mask may repeat its name.
        is_marked = bool(mark) and mark not in "/".join(names[-1:]).lower()
        are_masks.add(is_marked or any(map(_MASK_FOLDER.fullmatch, names)))
    if len(are_masks) > 1:
        raise make_import_error("some of the images seem to be segmentation masks", where)


def check_table_needs_no_guess(
    root: Path, images: Sequence[Path], where: str, has_splits: bool
) -> None:
    """Check the images that a user's own table or COCO file lists.

    Args:
        has_splits: whether the table states the splits, or that there are none

    Raises:
        DataError: E335 if no path is complete, masks are listed, or the folders give the splits
    """
    if not any(measure_file(one) if find_archive(one) else os.path.lexists(one) for one in images):
        problem = f"none of the listed files is in {root}, so their paths may be incomplete"
        raise make_import_error(problem, where, "correct data.path")
    check_has_no_masks(root, images, where)
    folders = {
        name for names in {*list_parent_folder_names(root, images).values()} for name in names
    }
    splits = {find_matching_word(name, SPLIT_WORD) for name in folders} - {""}
    if len(splits) > 1 and not has_splits:
        problem = "the images lie in folders such as train and test, but no split is listed"
        raise make_import_error(problem, where, "add the column split, which may be empty")


def _read_tables(files: Sequence[Path]) -> Iterator[Table]:
    for file in list_tables(files):
        with suppress(DataError):  # any other CSV file may lie in the folder
            yield read_table(str(file), allow_ragged=True, checks_numbers=False)


def _repeats_folders(table: Table) -> bool:
    if not {"file", "label"} <= {*table.columns}:
        return False
    pairs = {(Path(cells["file"]).parent.name, cells["label"]) for _, cells in table.lines}
    return len(pairs) == len(dict(pairs)) == len({label for _, label in pairs})
