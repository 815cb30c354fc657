"""Import a folder of ordinary image files, with their classes, boxes or masks."""

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.class_names import simplify_spelling
from p2pftl.data.grouping import sample_evenly
from p2pftl.data.image_file import PictureDecoder
from p2pftl.importing.imported_data import ImportedData, Row
from p2pftl.importing.layouts.boxes import import_boxes
from p2pftl.importing.layouts.class_folders import (
    NUMBERED_FOLDERS,
    ClassFolders,
    guess_class_folders,
)
from p2pftl.importing.layouts.image_folder import ImageFolder
from p2pftl.importing.layouts.label_tables import MatchedTable, TableReader
from p2pftl.importing.layouts.labels import import_labels, list_label_tables
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.picture_masks import add_picture_structures, pair_pictures

SAMPLED_IMAGES = 8  # images that are decoded
_BOX_EDGE = re.compile(r"[xy]_?(min|max|1|2)|left|top|right|bottom")


def import_pictures(reader: TableReader) -> ImportedData:
    """Import the pictures of `reader.folder`. Boxes and classes come before masks.

    Raises:
        DataError: E335 for an ambiguous layout; E3xx for unusable labels, boxes or masks
    """
    options = reader.options
    paired = pair_pictures(reader) if options.allows("segmentation") else None
    if paired is None:
        return _import_boxes_or_classes(reader)
    if not options.task and (labelled := _find_other_labels(reader, paired)):
        problem = "the images also have masks; to segment them instead, add --task segmentation"
        return labelled.add_note(codes.INVALID_LABEL, problem)
    return add_picture_structures(paired, options.classes)


def _find_other_labels(reader: TableReader, paired: ImportedData) -> ImportedData | None:
    """Import the classes or boxes of pictures that have masks, or return None without any."""
    if list_label_tables(reader):
        return _import_boxes_or_classes(reader)
    # The folders of sites would pass for classes.
    if reader.options.labels or paired.tables:
        return None
    try:
        data = _import_boxes_or_classes(replace(reader, tables=()))
    except DataError as error:
        if error.code != codes.AMBIGUOUS_LAYOUT:
            raise
        return None
    return data if data.rows and not data.is_unlabelled else None


def _import_boxes_or_classes(reader: TableReader) -> ImportedData:
    options = reader.options
    tables = list_label_tables(reader)
    finds_boxes = options.allows("detection") and not options.table
    if finds_boxes and (boxes := import_boxes(reader.folder, options.labels)):
        if not options.task:
            for one in tables:
                _check_has_no_classes([*reader.read_rows(one)], reader.folder.root)
        return boxes
    _check_has_no_boxes(tables, options)
    return import_labels(reader, "images", tables, _find_class_folders(reader))


def _find_class_folders(reader: TableReader) -> ClassFolders | None:
    """Return the reading of the folders as classes, or None if they are too few or too small."""
    options = reader.options
    found = guess_class_folders(reader.folder, options.classes)
    sizes = found.count_images()
    has_expected = not {*map(simplify_spelling, options.classes)}.isdisjoint(
        map(simplify_spelling, sizes)
    )
    if has_expected or found.question not in ("", NUMBERED_FOLDERS):
        return found if sizes else None
    if len({*map(simplify_spelling, sizes)}) < 2 or max(sizes.values()) < 2:
        return None
    if found.look_like_patient_folders():
        question = f"the images lie in {len(sizes)} folders: are these classes or patients?"
        return replace(found, question=question)
    return found


def _check_has_no_classes(rows: Sequence[Row], root: Path) -> None:
    """Raise E335 if a table beside the boxes gives each image one class."""
    if len({row["label"] for row in rows}) > 1 and len({row["file"] for row in rows}) == len(rows):
        raise DataError(
            codes.AMBIGUOUS_LAYOUT,
            "the folder has both boxes and a table of classes: which are to be used?",
            where=str(root),
            fix="answer by `p2pftl new` with --task detection or --task classification",
        )


def _check_has_no_boxes(tables: Sequence[MatchedTable], options: ImportOptions) -> None:
    """Raise E335 if the labels of a table belong to boxes, unless the user asks for classes."""
    for one in tables:
        edges = [*filter(_BOX_EDGE.fullmatch, one.table.columns)]
        if len(edges) >= 4 and options.allows("detection"):
            problem = "the table has boxes, which are only read from COCO, Pascal VOC or YOLO files"
            fix = "export the boxes in one of these formats, or add --task classification"
            raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=one.table.name, fix=fix)


def measure_pictures(data: ImportedData, folder: ImageFolder) -> ImportedData:
    """Add the size of the pictures, and a window that covers the values of 16-bit ones."""
    sample = []
    for file in sample_evenly([*folder.images], SAMPLED_IMAGES):
        with suppress(DataError):
            sample.append(PictureDecoder(size=16).decode(ListedFile(file, "")).facts)
    keys = {**data.keys}
    if ranges := [image.deep_range for image in sample if image.deep_range]:
        low, high = np.median(ranges, axis=0)
        keys["window"] = [round((low + high) / 2), max(round(high - low), 1)]
    return replace(data, keys=keys, image_side=max((max(one.size) for one in sample), default=0))
