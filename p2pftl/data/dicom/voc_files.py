"""Match Pascal VOC files to slices: `UID.xml`, or `UID_FRAME.xml` for one frame of many."""

from __future__ import annotations

import re
from collections.abc import Container
from pathlib import Path
from xml.etree import ElementTree

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.files import (
    check_regular_file,
    describe_file_by_position,
    list_files,
    translate_os_error,
)

BoxKey = tuple[str, int | None]
"""SOPInstanceUID, and the frame number (from 1) if the file name includes one."""
_XML_CAP = 2**20  # bytes


def list_box_keys(header: SliceHeader) -> list[BoxKey]:
    """Return the (UID, frame) keys under which a slice's Pascal VOC file may be found."""
    keys: list[BoxKey] = [(header.instance, header.frame + 1)]
    if header.frames == 1:
        keys.append((header.instance, None))
    return keys


def find_boxed_slices(folder: str, wanted: Container[BoxKey] | None = None) -> dict[BoxKey, Path]:
    """Return the Pascal VOC files in `folder` that have at least one box.

    Args:
        wanted: keys of the files to open; None for all

    Raises:
        DataError: E301; E333 for a file that is not Pascal VOC, or whose name refers to frame 0
    """
    paths = [path for path in list_files(folder) if path.suffix.lower() == ".xml"]
    boxed: dict[BoxKey, Path] = {}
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
        if (wanted is None or key in wanted) and _has_voc_box(path, where):
            boxed[key] = path
    return boxed


def _has_voc_box(path: Path, where: str) -> bool:
    if check_regular_file(path, where) > _XML_CAP:
        raise DataError(codes.INVALID_LABEL, "the Pascal VOC file is larger than 1 MB", where=where)
    problem: DataError | None = None
    try:
        text = path.read_bytes()
        if b"<!DOCTYPE" not in text and b"<!ENTITY" not in text:  # entities can expand to GBs
            return ElementTree.fromstring(text).find("object/bndbox") is not None
    except OSError as failure:
        problem = translate_os_error(failure, where)
    except ElementTree.ParseError:
        pass
    # raised outside `except`, so that no file name is chained to it
    raise problem or DataError(
        codes.INVALID_LABEL,
        "the annotation file is not a Pascal VOC file",
        where=where,
        fix="export the boxes again",
    )
