"""Open any DICOM file and read its header with pydicom, enforcing size limits."""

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
from p2pftl.data.dicom.elements import DicomElements, get_tag, make_header_error, silence_pydicom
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
    """The location of the element that follows a DICOM header, usually the pixel data.

    Attributes:
        offset: byte offset of the element's value
        length: length of the value in bytes, as declared in the file
        remaining: bytes from `offset` to the end of the file
    """

    tag: int
    offset: int
    length: int
    remaining: int


@dataclass(frozen=True)
class FileMeta:
    """The DICOM file meta information (PS3.10 7.1), guessed if the file has none.

    Attributes:
        syntax, sop_class: UIDs of transfer syntax and SOP class, "" if unknown
        guessed: whether the meta information is missing, so that `syntax` was guessed from the
            first bytes
    """

    syntax: str
    sop_class: str = ""
    guessed: bool = False


@dataclass(frozen=True)
class DicomHeader:
    """The elements that precede the pixel data of a DICOM file.

    Attributes:
        bulk: the element that follows the header, or None at the end of the file
        data: the stream that `bulk.offset` refers to. For a deflated file this is the decompressed
            data set.
    """

    elements: DicomElements
    bulk: BulkData | None
    data: BinaryIO

    @property
    def kind(self) -> Kind:
        """The kind of DICOM object, such as "image", "report" or "scout"."""
        is_index = self.bulk is not None and self.bulk.tag == _DIRECTORY_RECORDS
        return "index" if is_index else classify_elements(self.elements)


@contextmanager
def open_dicom_file(path: Path, where: str, cap: int | None = None) -> Iterator[BinaryIO]:
    """Open a DICOM file of at most `cap` bytes (default FILE_CAP), with pydicom silenced.

    Raises:
        DataError: E301, E307, E308, E315 or E330
    """
    with open_file(path, where, cap or FILE_CAP) as file, silence_pydicom():
        yield file


def read_elements(path: Path, where: str, *keywords: str) -> DicomElements:
    """Read the elements before the pixels of any DICOM file: an image, RTSTRUCT, SEG or report.

    Args:
        keywords: the top-level elements to read, by default all. Reading stops after the last
            requested element, so that long contours further on do not count towards HEADER_CAP.

    Raises:
        DataError: as `open_dicom_file` and `read_dicom_header`
    """
    with open_dicom_file(path, where, MULTI_FRAME_FILE_CAP) as file:
        return read_data_set(file, read_file_meta(file, where), where, keywords).elements


def read_dicom_header(file: BinaryIO, where: str) -> DicomHeader:
    """Read the header of a file opened by `open_dicom_file`, with or without a preamble.

    Raises:
        DataError: E310 if the file is not DICOM; E311 if the header is truncated, damaged or too
            long; E323 or E324 if reading it would exhaust the memory
    """
    header = read_data_set(file, read_file_meta(file, where), where)
    if header.bulk is None and not len(header.elements):  # the file is still being written
        raise make_header_error(where)
    return header


def begins_like_dicom(start: bytes) -> bool:
    """Return whether a file's first bytes look like DICOM, with or without a preamble."""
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
    """Read the DICOM file meta information, and leave the file at the start of the data set."""
    file.seek(0)
    start = file.read(PREAMBLE_BYTES)
    if not begins_like_dicom(start):
        fix = "remove the file or give it another suffix"
        raise DataError(codes.NOT_DICOM, "the file is not a DICOM file", where=where, fix=fix)
    if start[128:] != b"DICM":
        file.seek(0)
        if start[0] != 2:  # no meta group: old archives store the data set as they received it
            syntax = EXPLICIT_LITTLE_ENDIAN if _has_vr(start) else IMPLICIT_LITTLE_ENDIAN
            return FileMeta(syntax, guessed=True)
    # Some receivers also store the network command (group 0).
    meta = _LimitedReader(file, where).read_until(lambda tag: tag >> 16 not in (0, 2))[0]
    return FileMeta(meta.get_text("TransferSyntaxUID"), meta.get_text("MediaStorageSOPClassUID"))


def read_data_set(
    file: BinaryIO, meta: FileMeta, where: str, keywords: tuple[str, ...] = ()
) -> DicomHeader:
    """Read the DICOM elements between the file meta information and the pixel data.

    See `read_elements` for `keywords`.
    """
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
        problem = f"the DICOM file decompresses to more than {INFLATED_CAP >> 20} MB"
        fix = "store the file uncompressed"
        raise DataError(codes.INVALID_COMPRESSED_DATA, problem, where=where, fix=fix)
    raise make_header_error(where)


class _LimitedReader:
    """A file wrapper that limits the number of bytes read and detects truncated files."""

    def __init__(self, file: BinaryIO, where: str) -> None:
        self.seek = file.seek
        self.tell = file.tell
        self._read = file.read
        self._where = where
        self._allowed = HEADER_CAP
        self._ended_early = False
        start = file.tell()
        self._end = file.seek(0, io.SEEK_END)
        file.seek(start)

    def read(self, count: int) -> bytes:
        self._allowed -= count
        if self._allowed < 0:
            problem = f"the DICOM file has more than {HEADER_CAP >> 20} MB of header"
            fix = "export the file again"
            raise DataError(codes.MALFORMED_HEADER, problem, where=self._where, fix=fix)
        data = self._read(count)
        # An empty read of 8 bytes is normal: at the end of an intact file pydicom tries to read one
        # more tag.
        if len(data) < count and (data or count != 8):
            self._ended_early = True
        return data

    def read_until(
        self, is_end: Callable[[int], bool], syntax: str = "", tags: Sequence[int] = ()
    ) -> tuple[DicomElements, BulkData | None]:
        """Read DICOM elements up to the first tag for which `is_end` is true.

        If `tags` is not empty, only those elements are kept.
        """
        ends: list[BulkData] = []

        def should_stop(tag: int, vr: str | None, length: int) -> bool:
            if is_end(int(tag)):
                ends[:] = [BulkData(int(tag), self.tell(), length, self._end - self.tell())]
            return bool(ends)

        try:
            dataset = read_dataset(
                cast(BinaryIO, self),
                is_implicit_VR=syntax == IMPLICIT_LITTLE_ENDIAN,
                is_little_endian=syntax != BIG_ENDIAN,
                stop_when=should_stop,
                specific_tags=list(tags),
            )
            # The header is complete if the end tag was reached or the file ended cleanly.
            if ends or not (self._ended_early or self.tell() > self._end):
                return DicomElements.from_dataset(dataset), ends[0] if ends else None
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
