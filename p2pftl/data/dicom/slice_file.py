"""Open a DICOM file with CT slices, for reading their pixels."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.optional import FEATURES, format_install_command
from p2pftl.data.dicom.dicom_file import (
    MULTI_FRAME_FILE_CAP,
    open_dicom_file,
    read_data_set,
    read_file_meta,
)
from p2pftl.data.dicom.elements import make_header_error
from p2pftl.data.dicom.file_kinds import classify_sop_class, require_image
from p2pftl.data.dicom.header_parser import HeaderParser
from p2pftl.data.dicom.pixels import can_decode
from p2pftl.data.dicom.slice_header import SliceHeader


@contextmanager
def open_slices(path: Path, where: str) -> Iterator[tuple[list[SliceHeader], BinaryIO]]:
    """Open a CT file, and yield its slice headers and the stream that holds the pixels.

    Raises:
        DataError: E301, E307, E308, E310..E326, E330
    """
    with open_dicom_file(path, where, MULTI_FRAME_FILE_CAP) as file:
        yield parse_headers(file, where)


def parse_headers(file: BinaryIO, where: str) -> tuple[list[SliceHeader], BinaryIO]:
    """Read and validate the slice headers of an open DICOM file.

    Returns:
        One header per slice (an enhanced CT file has many), and the stream to which their
        `pixel_offset` refers: `file`, or the inflated data set if the file is deflated.

    Raises:
        DataError: E310..E326; NotASliceError for a valid file that is not a CT slice
    """
    meta = read_file_meta(file, where)
    if not meta.syntax:
        raise make_header_error(where)
    require_image(classify_sop_class(meta.sop_class), where)
    if not can_decode(meta.syntax):
        command = format_install_command(*FEATURES["compressed"])
        problem = "pixels are compressed and no decoder for that transfer syntax is installed"
        fix = f"{command}, or decompress the files first"
        raise DataError(codes.NO_DECODER, problem, where=where, fix=fix)
    header = read_data_set(file, meta, where)
    frames = header.elements.split_frames(where)
    return [
        HeaderParser(elements, where).parse(meta, header.bulk, frame, len(frames))
        for frame, elements in enumerate(frames)
    ], header.data
