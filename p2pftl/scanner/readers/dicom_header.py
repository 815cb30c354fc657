"""Read the header of any DICOM file from a scanner or PACS, and classify the file.

A scanner's twin needs no pixels, so it takes images that `imaging.slice_file` must refuse for
training: compressed without a decoder, not in HU, with burnt-in text. Values are taken from raw
bytes, because pydicom's conversions put them into error messages.
"""

from __future__ import annotations

import io
import zlib
from collections.abc import MutableSequence, Sequence
from contextlib import suppress
from typing import BinaryIO, Literal, cast

from pydicom.charset import convert_encodings, decode_bytes
from pydicom.dataset import Dataset
from pydicom.filereader import read_partial
from pydicom.tag import Tag

from p2pftl import codes
from p2pftl.data.dicom.header_parser import (
    CT_STORAGE,
    ENHANCED_CT_STORAGES,
    SCOUT_TYPE,
    SCREEN_CAPTURE_TYPE,
)
from p2pftl.data.dicom.slice_file import PREAMBLE_BYTES, begins_like_dicom, explain_header_failure
from p2pftl.errors import DataError

MAX_HEADER_BYTES = 16 * 2**20  # long dose reports have 1 MB, enhanced CT 2 kB for each frame
MAX_INFLATED_BYTES = 64 * 2**20

CT_IMAGE_CLASSES = (CT_STORAGE, *ENHANCED_CT_STORAGES)
# X-ray radiation dose SR; enhanced SR (GE) and comprehensive SR, which may hold the same
DOSE_REPORT_CLASSES = tuple(f"1.2.840.10008.5.1.4.1.1.88.{end}" for end in (67, 22, 33))
SECONDARY_CAPTURE = "1.2.840.10008.5.1.4.1.1.7"

FileKind = Literal["image", "report", "dose page", "scout", "screenshot", "index", "foreign"]

_DIRECTORY_RECORDS, _PIXEL_DATA, _UNDEFINED_LENGTH = 0x00041220, 0x7FE00010, 0xFFFFFFFF
_FUNCTIONAL_GROUPS = tuple(
    Tag(f"{name}Sequence")
    for name in (
        "CTAcquisitionType",
        "CTAcquisitionDetails",
        "CTTableDynamics",
        "CTGeometry",
        "CTReconstruction",
        "CTExposure",
        "CTXRayDetails",
        "IrradiationEventIdentification",
        "FrameContent",
        "PlanePosition",
        "PlaneOrientation",
        "PixelMeasures",
        "UnassignedSharedConvertedAttributes",
        "UnassignedPerFrameConvertedAttributes",
    )
)


def read_dicom_header(file: BinaryIO, where: str) -> tuple[FileKind, Dataset]:
    """Read the elements before the pixels, with or without preamble; return (kind, elements).

    Args:
        where: name of the file for error messages

    Raises:
        DataError: E310 if it is not DICOM; E311, E312, E314 if it is cut short or damaged; E323,
            E324 if it would exhaust the memory
    """
    file.seek(0)
    if not begins_like_dicom(file.read(PREAMBLE_BYTES)):
        raise DataError(codes.NOT_DICOM, "is not a DICOM file", where=where, fix="remove it")
    reader, data = _LimitedReader(file, where), None
    problem = codes.MALFORMED_HEADER, "the header is cut short or not well formed"
    try:
        data = read_partial(cast(BinaryIO, reader), reader.stop_at_bulk_data, force=True)
    except DataError:
        raise
    except Exception as failure:  # raised below, without pydicom's text, which may quote a value
        if isinstance(failure, OSError) and failure.errno:
            raise
        problem = explain_header_failure(failure)
    if data is not None and not reader.cut_short and (len(data) or reader.last_tag):
        kind = "index" if reader.last_tag == _DIRECTORY_RECORDS else _classify_dataset(data)
        if kind != "image" or (reader.last_tag and not reader.missing_bytes):
            return kind, data
        problem = (
            (codes.DAMAGED_PIXEL_DATA, "PixelData is cut short")
            if reader.last_tag
            else (codes.NO_PIXEL_DATA, "no pixels")
        )
    raise DataError(*problem, where=where, fix="copy or export the file again")


def _classify_dataset(data: Dataset) -> FileKind:
    sop_class = read_text(data, Tag("SOPClassUID"))
    image_type = set(read_text(data, Tag("ImageType")).upper().split("\\"))
    if sop_class in DOSE_REPORT_CLASSES:
        return "report"
    if read_text(data, Tag("Modality")) != "CT":
        return "foreign"
    if sop_class.startswith(f"{SECONDARY_CAPTURE}.") or sop_class == SECONDARY_CAPTURE:
        image_type.add("SCREEN SAVE")
    if any(map(SCREEN_CAPTURE_TYPE.fullmatch, image_type)):
        is_philips = read_text(data, Tag(0x00E10010)) == "ELSCINT1"
        return "dose page" if is_philips and "ExposureDoseSequence" in data else "screenshot"
    if sop_class not in ("", *CT_IMAGE_CLASSES):
        return "foreign"
    return "scout" if any(map(SCOUT_TYPE.fullmatch, image_type)) else "image"


def split_frames(data: Dataset) -> list[list[Dataset]]:
    """Return for each frame of an image the data sets that describe it, the most specific first."""
    shared = _open_groups(read_items(data, Tag("SharedFunctionalGroupsSequence")))
    frames = read_items(data, Tag("PerFrameFunctionalGroupsSequence"))
    return [[*_open_groups([frame]), *shared, data] for frame in frames] or [[*shared, data]]


def _open_groups(groups: Sequence[Dataset]) -> list[Dataset]:
    # with two X-ray sources the first item is that of the first source
    return [
        item
        for group in groups
        for tag in _FUNCTIONAL_GROUPS
        for item in read_items(group, tag)[:1]
    ]


def read_items(data: Dataset, tag: int) -> Sequence[Dataset]:
    """Return the items of a sequence, none if it is missing or damaged."""
    with suppress(Exception):
        if tag in data and data[tag].VR == "SQ":
            return cast(MutableSequence[Dataset], data[tag].value)
    return ()


def read_bytes(data: Dataset, tag: int) -> bytes:
    """Return the raw value of an element, b"" if it is missing."""
    value = getattr(data.get_item(tag, keep_deferred=True), "value", None)
    if isinstance(value, str):  # pydicom converts private creators by itself
        return value.encode(errors="replace")
    return value if isinstance(value, bytes) else b""


def read_text(data: Dataset, tag: int) -> str:
    """Return the text of an element byte by byte, "" if it is missing."""
    return read_bytes(data, tag).decode("latin-1").strip(" \0")


def decode_text(text: str, root: Dataset) -> str:
    """Decode a result of `read_text` by the character set of its file, whose header is `root`."""
    if text.isascii() and "\x1b" not in text:
        return text
    with suppress(UnicodeError):  # UTF-8 is often written without being declared
        if "\x1b" not in text:
            return text.encode("latin-1").decode()
    with suppress(Exception):
        encodings = convert_encodings(root.get("SpecificCharacterSet"))
        return decode_bytes(text.encode("latin-1"), encodings, set())
    return text


class _LimitedReader:
    """A file wrapper that protects against memory bombs and notices a file that is cut short.

    Attributes:
        cut_short: whether the file ends inside an element of the header
        last_tag: the element at which reading stopped, 0 at the end of the file
        missing_bytes: bytes of that element that the file lacks
    """

    def __init__(self, file: BinaryIO, where: str) -> None:
        self.seek, self.tell = file.seek, file.tell
        self._file, self._where, self._size = file, where, file.seek(0, io.SEEK_END)
        self._deflated = self.cut_short = False
        self.last_tag = self.missing_bytes = 0
        file.seek(0)

    def read(self, count: int = -1) -> bytes:
        if count < 0:  # pydicom reads the rest at once to inflate it
            data, self._deflated = self._file.read(), True
            inflated = zlib.decompressobj(-zlib.MAX_WBITS).decompress(data, MAX_INFLATED_BYTES)
            if len(inflated) == MAX_INFLATED_BYTES:
                problem = f"inflates to more than {MAX_INFLATED_BYTES >> 20} MB"
                raise DataError(
                    codes.INVALID_COMPRESSED_DATA,
                    problem,
                    where=self._where,
                    fix="store it uncompressed",
                )
            return data
        if self.tell() + count > MAX_HEADER_BYTES:
            problem = f"has more than {MAX_HEADER_BYTES >> 20} MB of header"
            raise DataError(
                codes.MALFORMED_HEADER, problem, where=self._where, fix="export the file again"
            )
        data = self._file.read(count)
        # at the end of a whole file pydicom asks for the 8 bytes of one more tag, and gets none
        self.cut_short |= len(data) < count and (bool(data) or count != 8)
        return data

    def stop_at_bulk_data(self, tag: int, vr: str | None, length: int) -> bool:
        """Stop at the pixels or at the records of a DICOMDIR (callback of pydicom)."""
        if tag not in (_PIXEL_DATA, _DIRECTORY_RECORDS):
            return False
        self.last_tag = tag
        if length != _UNDEFINED_LENGTH and not self._deflated:
            self.missing_bytes = max(0, self.tell() + length - self._size)
        return True
