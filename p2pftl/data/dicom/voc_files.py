"""Match boxes to slices, from a table or from Pascal VOC files.

A Pascal VOC file is named `UID.xml`, or `UID_FRAME.xml` for one frame of many.
"""

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.annotations import AnnotatedImage, read_voc_file
from p2pftl.data.archives import list_files_and_zip_members
from p2pftl.data.dicom.box_table import BoxKey, read_box_table
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.files import (
    describe_file_by_position,
)
from p2pftl.data.findings import WarningCollector
from p2pftl.data.tables import TABLE_SUFFIXES

_Lister = Callable[[str], list[Path]]


def list_annotation_lookup_keys(header: SliceHeader, file: str | Path) -> list[BoxKey]:
    """Return the identifiers by which an annotation may refer to a DICOM slice."""
    frames = [1, None] if header.frames == 1 else [header.frame + 1]
    return [(name, frame) for name in (header.instance, os.path.realpath(file)) for frame in frames]


def get_slice_annotation(
    annotations: Mapping[BoxKey, AnnotatedImage], header: SliceHeader, file: str | Path
) -> AnnotatedImage | None:
    """Return a slice's entry in the result of `read_slice_annotations`, if it has one."""
    if not annotations:
        return None
    return next(filter(None, map(annotations.get, list_annotation_lookup_keys(header, file))), None)


def is_box_table(boxes: str) -> bool:
    """Return whether the setting `data.boxes` names a table rather than a folder."""
    return boxes.lower().endswith(TABLE_SUFFIXES)


def read_slice_annotations(
    boxes: str,
    root: str,
    notes: WarningCollector | None = None,
    list_files: _Lister = list_files_and_zip_members,
) -> dict[BoxKey, AnnotatedImage]:
    """Read the boxes of the slices in `root` with `read_box_table`, or from Pascal VOC files."""
    if is_box_table(boxes):
        return read_box_table(boxes, root, notes)
    return read_voc_slice_annotations(boxes, list_files)


def read_voc_slice_annotations(
    folder: str,
    list_files: _Lister = list_files_and_zip_members,
) -> dict[BoxKey, AnnotatedImage]:
    """Read the Pascal VOC files in `folder`, and return those that have a box or an `error`.

    The `file` of each result is the annotation file.

    Args:
        list_files: lists the folder, such as `SiteSource.list_files`

    Raises:
        DataError: E301; E333 for a file whose name refers to frame 0
    """
    paths = [path for path in list_files(folder) if path.suffix.lower() == ".xml"]
    boxed: dict[BoxKey, AnnotatedImage] = {}
    for number, path in enumerate(paths, 1):
        where = describe_file_by_position(folder, number, len(paths))
        match = re.fullmatch(r"(.+)_(\d+)", path.stem)
        key = (match[1], int(match[2])) if match else (path.stem, None)
        if key[1] == 0:  # zero-based names would shift every box to the neighbouring frame
            problem = (
                "the name of the Pascal VOC file refers to frame 0, but frames are counted from 1"
            )
            fix = "count frames from 1, as DICOM does, in the names of all files"
            raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
        try:
            annotation = replace(read_voc_file(path, where), file=path)
            if key in boxed and boxed[key].boxes != annotation.boxes:
                problem = "the slice has several Pascal VOC files with different boxes"
                raise DataError(codes.INVALID_LABEL, problem, where=where, fix="keep one of them")
        except DataError as error:
            annotation = AnnotatedImage(path, where, error=error)
        if annotation.boxes or annotation.error:
            boxed[key] = annotation
    return boxed
