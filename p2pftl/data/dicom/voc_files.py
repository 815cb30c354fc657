"""Match Pascal VOC files to slices: `UID.xml`, or `UID_FRAME.xml` for one frame of many."""

from __future__ import annotations

import re
from collections.abc import Container
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.annotations import read_voc_file
from p2pftl.data.archives import list_files_and_zip_members
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.files import (
    describe_file_by_position,
)

BoxKey = tuple[str, int | None]
"""SOPInstanceUID, and the frame number (from 1) if the file name includes one."""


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
    paths = [path for path in list_files_and_zip_members(folder) if path.suffix.lower() == ".xml"]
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
        if (wanted is None or key in wanted) and read_voc_file(path, where).boxes:
            boxed[key] = path
    return boxed
