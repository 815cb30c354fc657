"""Open any DICOM file and read its header, within limits: pydicom finds the elements."""

from __future__ import annotations

import io
import struct
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, cast

from pydicom.filereader import read_dataset

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import open_file
from p2pftl.data.dicom.elements import Elements, get_tag, make_header_error, silence_pydicom
from p2pftl.data.dicom.file_kinds import Kind, classify_elements
from p2pftl.data.files import translate_os_error

HEADER_CAP = 16 * 2**20  # bytes; a slice has under 0.3 MB, enhanced CT 1 to 3 kB for each frame
FILE_CAP = 256 * 2**20  # bytes
MULTI_FRAME_FILE_CAP = 2 * 2**30  # bytes: 4,000 slices of 512 x 512 pixels
INFLATED_CAP = 64 * 2**20  # bytes
PREAMBLE_BYTES = 132  # with "DICM"

IMPLICIT_LITTLE_ENDIAN = "1.2.840.10008.1.2"
EXPLICIT_LITTLE_ENDIAN = "1.2.840.10008.1.2.1"
BIG_ENDIAN = "1.2.840.10008.1.2.2"
DEFLATED = "1.2.840.10008.1.2.1.99"
PIXEL_DATA = 0x7FE00010
UNDEFINED_LENGTH = 0xFFFFFFFF
_DIRECTORY_RECORDS = 0x00041220
_FLOAT_PIXEL_DATA = (0x7FE00008, 0x7FE00009)
_BULK_DATA = frozenset({PIXEL_DATA, *_FLOAT_PIXEL_DATA, _DIRECTORY_RECORDS})


@dataclass(frozen=True)
class BulkData:
    """The element at which a header ends; of an image, its pixels.

    Attributes:
        offset: byte offset of its value
        length: length of its value in bytes, as the file gives it
        remaining: bytes from `offset` to the end of the file
    """

    tag: int
    offset: int
    length: int
    remaining: int


@dataclass(frozen=True)
class FileMeta:
    """The file meta information (PS3.10 7.1), or what stands in for it.

    Attributes:
        syntax, sop_class: UIDs of transfer syntax and SOP class, "" if unknown
        guessed: whether the file has none, so that `syntax` is guessed from its first bytes
    """

    syntax: str
    sop_class: str = ""
    guessed: bool = False


@dataclass(frozen=True)
class DicomHeader:
    """What stands before the pixels of a DICOM file.

    Attributes:
        bulk: the element that follows, None at the end of the file
        data: the file to which its offset refers; the inflated data set of a deflated file
    """

    elements: Elements
    bulk: BulkData | None
    data: BinaryIO

    @property
    def kind(self) -> Kind:
        is_index = self.bulk is not None and self.bulk.tag == _DIRECTORY_RECORDS
        return "index" if is_index else classify_elements(self.elements)


@contextmanager
def open_dicom_file(path: Path, where: str, cap: int | None = None) -> Iterator[BinaryIO]:
    """Open a file of at most `cap` bytes (None: FILE_CAP), and silence pydicom meanwhile.

    Raises:
        DataError: E301, E307, E308, E315 or E330
    """
    with open_file(path, where, cap or FILE_CAP) as file, silence_pydicom():
        yield file


def read_elements(path: Path, where: str, *keywords: str) -> Elements:
    """Read the elements before the pixels of any DICOM file: an image, RTSTRUCT, SEG or report.

    Args:
        keywords: the top-level elements to read; none for all. Reading ends after the last of
            them, so that long contours further on do not count towards HEADER_CAP.

    Raises:
        DataError: as `open_dicom_file` and `read_dicom_header`
    """
    with open_dicom_file(path, where, MULTI_FRAME_FILE_CAP) as file:
        return read_data_set(file, read_file_meta(file, where), where, keywords).elements


def read_dicom_header(file: BinaryIO, where: str) -> DicomHeader:
    """Read the header of a file from `open_dicom_file`, with a preamble or without.

    Raises:
        DataError: E310 if it is not DICOM; E311 if it is cut short, damaged or too long; E323, E324
            if it would exhaust the memory
    """
    header = read_data_set(file, read_file_meta(file, where), where)
    if header.bulk is None and not len(header.elements):  # the file is still being written
        raise make_header_error(where)
    return header


def begins_like_dicom(start: bytes) -> bool:
    """Return whether the first PREAMBLE_BYTES of a file are DICOM, with a preamble or without."""
    if start[128:] == b"DICM":
        return True
    if len(start) < PREAMBLE_BYTES:
        return False
    group, element, length = struct.unpack_from("<HHI", start)
    if _has_vr(start):
        return group in (0x0002, 0x0008) and element <= 0x0020
    # many other files begin with the number 8, so the second element must fit too
    return group == 0x0008 and element <= 0x0020 and start[8 + length :].startswith(start[:2])


def _has_vr(element: bytes) -> bool:
    return element[4:6].isalpha() and element[4:6].isupper()


def read_file_meta(file: BinaryIO, where: str) -> FileMeta:
    """Do the first half of `read_dicom_header`, and leave the file at the data set."""
    file.seek(0)
    start = file.read(PREAMBLE_BYTES)
    if not begins_like_dicom(start):
        fix = "remove it or give it another suffix"
        raise DataError(codes.NOT_DICOM, "is not a DICOM file", where=where, fix=fix)
    if start[128:] != b"DICM":
        file.seek(0)
        if start[0] != 2:  # a bare data set, as old archives store what came over the network
            syntax = EXPLICIT_LITTLE_ENDIAN if _has_vr(start) else IMPLICIT_LITTLE_ENDIAN
            return FileMeta(syntax, guessed=True)
    # some receivers store the command, group 0, too
    meta = _LimitedReader(file, where).read_until(lambda tag: tag >> 16 not in (0, 2))[0]
    return FileMeta(meta.text("TransferSyntaxUID"), meta.text("MediaStorageSOPClassUID"))


def read_data_set(
    file: BinaryIO, meta: FileMeta, where: str, keywords: tuple[str, ...] = ()
) -> DicomHeader:
    """Do the second half of `read_dicom_header`; `keywords` are as in `read_elements`."""
    data = _inflate(file, where) if meta.syntax == DEFLATED else file
    tags = [get_tag(keyword) for keyword in keywords]
    last = max(tags, default=0xFFFFFFFF)
    reader = _LimitedReader(data, where)
    elements, bulk = reader.read_until(
        lambda tag: tag in _BULK_DATA or tag > last, meta.syntax, tags
    )
    return DicomHeader(elements, bulk, data)


def _inflate(file: BinaryIO, where: str) -> BinaryIO:
    with suppress(zlib.error):
        data = zlib.decompressobj(-zlib.MAX_WBITS).decompress(file.read(), INFLATED_CAP + 1)
        if len(data) <= INFLATED_CAP:
            return io.BytesIO(data)
        problem = f"inflates to more than {INFLATED_CAP >> 20} MB"
        fix = "store it uncompressed"
        raise DataError(codes.INVALID_COMPRESSED_DATA, problem, where=where, fix=fix)
    raise make_header_error(where)


class _LimitedReader:
    """A file wrapper that protects against memory bombs and notices a file that is cut short."""

    def __init__(self, file: BinaryIO, where: str) -> None:
        self.seek, self.tell, self._read = file.seek, file.tell, file.read
        self._where = where
        self._allowed = HEADER_CAP
        self._ended_early = False
        start = file.tell()
        self._end = file.seek(0, io.SEEK_END)
        file.seek(start)

    def read(self, count: int) -> bytes:
        self._allowed -= count
        if self._allowed < 0:
            problem = f"has more than {HEADER_CAP >> 20} MB of header"
            fix = "export the file again"
            raise DataError(codes.MALFORMED_HEADER, problem, where=self._where, fix=fix)
        data = self._read(count)
        # at the end of a whole file pydicom asks for the 8 bytes of one more tag, and gets none
        if len(data) < count and (data or count != 8):
            self._ended_early = True
        return data

    def read_until(
        self, is_end: Callable[[int], bool], syntax: str = "", tags: Sequence[int] = ()
    ) -> tuple[Elements, BulkData | None]:
        """Read the elements with `tags`, or all, before the first whose tag `is_end`."""
        ends: list[BulkData] = []

        def stop(tag: int, vr: str | None, length: int) -> bool:
            if is_end(int(tag)):
                ends[:] = [BulkData(int(tag), self.tell(), length, self._end - self.tell())]
            return bool(ends)

        try:
            dataset = read_dataset(
                cast(BinaryIO, self),
                is_implicit_VR=syntax == IMPLICIT_LITTLE_ENDIAN,
                is_little_endian=syntax != BIG_ENDIAN,
                stop_when=stop,
                specific_tags=list(tags),
            )
            if ends or not (self._ended_early or self.tell() > self._end):
                return Elements.from_dataset(dataset), ends[0] if ends else None
            error = make_header_error(self._where)
        except Exception as failure:
            if isinstance(failure, DataError):
                raise
            error = (
                translate_os_error(failure, self._where)
                if isinstance(failure, OSError) and failure.errno
                else make_header_error(self._where, failure)
            )
        raise error  # outside `except`, so that pydicom's text is not chained to it
