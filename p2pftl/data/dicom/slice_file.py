"""Reader for the header of a DICOM file with CT slices: pydicom finds its elements."""

from __future__ import annotations

import io
import logging
import struct
import warnings
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, cast

from pydicom.filereader import read_dataset

from p2pftl import codes
from p2pftl.data.archives import open_file
from p2pftl.data.dicom.functional_groups import (
    PER_FRAME_GROUPS,
    SHARED_GROUPS,
    Elements,
    collect_elements,
    list_frame_elements,
)
from p2pftl.data.dicom.header_parser import (
    ENHANCED_CT_STORAGES,
    TAGS,
    HeaderParser,
    PixelElement,
    check_ct_class,
)
from p2pftl.data.dicom.pixels import can_decode
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.findings import Reason
from p2pftl.errors import DataError
from p2pftl.optional import format_install_command, list_extra_packages

HEADER_CAP = 2 * 2**20  # bytes of elements before the pixels; real headers stay below 0.3 MB
ENHANCED_HEADER_CAP = 16 * 2**20  # bytes; a frame takes 1 to 3 kB
FILE_CAP = 256 * 2**20  # bytes
MULTI_FRAME_FILE_CAP = 2 * 2**30  # bytes: 4,000 slices of 512 x 512 pixels
INFLATED_CAP = 64 * 2**20  # bytes
PREAMBLE_BYTES = 132  # with "DICM"

IMPLICIT_LITTLE_ENDIAN = "1.2.840.10008.1.2"
EXPLICIT_LITTLE_ENDIAN = "1.2.840.10008.1.2.1"
BIG_ENDIAN = "1.2.840.10008.1.2.2"
DEFLATED = "1.2.840.10008.1.2.1.99"
_LONG_VRS = frozenset(
    {b"OB", b"OD", b"OF", b"OL", b"OV", b"OW", b"SQ", b"SV", b"UC", b"UN", b"UR", b"UT", b"UV"}
)
_PIXEL_DATA = 0x7FE00010
_FLOAT_PIXEL_DATA = frozenset({0x7FE00008, 0x7FE00009})
_NO_META = Reason(
    codes.NOT_DICOM, "have no DICOM preamble; their encoding is guessed from the first bytes"
)


@dataclass(frozen=True)
class _FileMeta:
    """The file meta information (PS3.10 7.1), or what stands in for it.

    Attributes:
        syntax: transfer syntax UID
        sop_class: SOP class UID, "" if unknown
        oddities: what was guessed
    """

    syntax: str
    sop_class: str = ""
    oddities: tuple[Reason, ...] = ()


@contextmanager
def silence_pydicom() -> Iterator[None]:
    """Silence pydicom's warnings and log messages inside the context: they quote header values."""
    loggers = [logging.getLogger(name) for name in ("pydicom", "pylibjpeg")]
    previous = [(logger.propagate, logger.handlers[:]) for logger in loggers]
    for logger in loggers:
        logger.propagate, logger.handlers = False, [logging.NullHandler()]
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
    finally:
        for logger, (propagate, handlers) in zip(loggers, previous, strict=True):
            logger.propagate, logger.handlers = propagate, handlers


def read_header(path: Path, where: str = "") -> SliceHeader:
    """Read and check the header of a file with one slice, without its pixels.

    Raises:
        DataError: E301, E307, E308, E310..E326
    """
    with open_dicom_file(path, where) as file:
        return parse_header(file, where)[0]


@contextmanager
def open_slices(path: Path, where: str) -> Iterator[tuple[list[SliceHeader], BinaryIO]]:
    """Open a file with one slice or many, and yield what `parse_headers` returns.

    Raises:
        DataError: E301, E307, E308, E310..E326, E330
    """
    with open_dicom_file(path, where, MULTI_FRAME_FILE_CAP) as file:
        yield parse_headers(file, where)


@contextmanager
def open_dicom_file(path: Path, where: str, cap: int | None = None) -> Iterator[BinaryIO]:
    """Open a file of at most `cap` bytes (None: FILE_CAP), and silence pydicom meanwhile.

    Raises:
        DataError: E301, E307, E308, E315 or E330
    """
    with open_file(path, where, cap or FILE_CAP) as file, silence_pydicom():
        yield file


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


def parse_header(file: BinaryIO, where: str) -> tuple[SliceHeader, BinaryIO]:
    """Read and check the header of an open file with one slice; see `parse_headers`."""
    headers, data = parse_headers(file, where)
    if len(headers) > 1:
        raise DataError(
            codes.FRAME_COUNT_MISMATCH,
            "has several slices",
            where=where,
            fix="convert to one file per slice",
        )
    return headers[0], data


def parse_headers(file: BinaryIO, where: str) -> tuple[list[SliceHeader], BinaryIO]:
    """Read and check the header of an open file.

    Returns:
        A header for each slice, of which enhanced CT has many, and the file to which their
        `pixel_offset` refers: `file`, or the inflated data set if the file is deflated.

    Raises:
        DataError: E310..E326; a NotASliceError for a sound file of another kind
    """
    meta = _read_file_meta(file, where)
    check_ct_class(meta.sop_class, where)
    if not can_decode(meta.syntax):
        command = format_install_command(*list_extra_packages("compressed"))
        raise DataError(
            codes.NO_DECODER,
            "pixels are compressed and no decoder for that transfer syntax is installed",
            where=where,
            fix=f"{command}, or decompress the files first",
        )
    data = _inflate_dataset(file, where) if meta.syntax == DEFLATED else file
    cap = ENHANCED_HEADER_CAP if meta.sop_class in ENHANCED_CT_STORAGES else HEADER_CAP
    reader = _HeaderReader(data, where, cap)
    frames = _read_elements(reader, meta.syntax, where)
    pixels = reader.locate_pixels(meta.syntax)
    return [
        HeaderParser(elements, where).parse(pixels, frame, len(frames), meta.oddities)
        for frame, elements in enumerate(frames)
    ], data


def _read_elements(reader: _HeaderReader, syntax: str, where: str) -> list[Elements]:
    """Return the elements in TAGS of each slice."""
    tags = list(TAGS.values())
    problem = codes.MALFORMED_HEADER, "the header is cut short"
    try:
        values = read_dataset(
            cast(BinaryIO, reader),
            is_implicit_VR=syntax == IMPLICIT_LITTLE_ENDIAN,
            is_little_endian=syntax != BIG_ENDIAN,
            stop_when=reader.stop_at_pixels,
            specific_tags=[*tags, SHARED_GROUPS, PER_FRAME_GROUPS],
        )
        if not reader.is_truncated():
            return list_frame_elements(values, tags) or [collect_elements(values, tags)]
    except DataError:
        raise
    except Exception as failure:
        problem = explain_header_failure(failure)
    raise DataError(*problem, where=where, fix="export the file again")


def explain_header_failure(failure: BaseException) -> tuple[str, str]:
    """Return code and problem for what pydicom has raised in reading a header.

    It turns a RecursionError into an OSError if the stack happens to end at the tag of an item.
    """
    if isinstance(failure, RecursionError) or isinstance(failure.__context__, RecursionError):
        return codes.SEQUENCES_TOO_DEEP, "sequences are nested too deeply"
    return codes.MALFORMED_HEADER, "the header is cut short or not well formed"


def _inflate_dataset(file: BinaryIO, where: str) -> BinaryIO:
    decompressor = zlib.decompressobj(-zlib.MAX_WBITS)
    data: bytes | None = None
    with suppress(zlib.error):
        data = decompressor.decompress(file.read(), INFLATED_CAP + 1)
    if data is None:
        raise DataError(
            codes.MALFORMED_HEADER,
            "the deflated data set is damaged",
            where=where,
            fix="export the file again",
        )
    if len(data) > INFLATED_CAP:
        raise DataError(
            codes.INVALID_COMPRESSED_DATA,
            f"inflates to more than {INFLATED_CAP >> 20} MB",
            where=where,
            fix="store it uncompressed",
        )
    return io.BytesIO(data)


def _read_file_meta(file: BinaryIO, where: str) -> _FileMeta:
    """Read the file meta information, and leave the file at the data set."""
    start = file.read(PREAMBLE_BYTES)
    if not begins_like_dicom(start):
        raise DataError(
            codes.NOT_DICOM,
            "is not a DICOM file",
            where=where,
            fix="remove it or give it another suffix",
        )
    if start[128:] != b"DICM":
        file.seek(0)
        if start[0] != 2:  # a bare data set, as old archives store what came over the network
            syntax = EXPLICIT_LITTLE_ENDIAN if _has_vr(start) else IMPLICIT_LITTLE_ENDIAN
            return _FileMeta(syntax, oddities=(_NO_META,))
    uids: dict[int, str] = {}
    while len(head := file.read(8)) == 8:
        group, element, vr, length = struct.unpack("<HH2sH", head)
        if group != 2:
            file.seek(-8, io.SEEK_CUR)
            break
        if vr in _LONG_VRS:
            length = int.from_bytes(file.read(4), "little")
        if file.tell() + length > HEADER_CAP:
            break
        value = file.read(length)
        uids[element] = value.decode("latin-1").strip(" \0")
    if not uids.get(0x0010):
        raise DataError(
            codes.MALFORMED_HEADER,
            "the header ends before its transfer syntax",
            where=where,
            fix="export the file again",
        )
    return _FileMeta(uids[0x0010], uids.get(0x0002, ""))


class _HeaderReader:
    """A file wrapper that records the position of the pixels and limits the size of the header.

    The limit of `cap` bytes protects against memory bombs.

    Attributes:
        pixel_tag: tag of the pixel element, 0 before it is found
        pixel_length: length of the pixel element in bytes, as the file gives it
        pixel_offset: byte offset of the pixels
        end: size of the file in bytes
    """

    def __init__(self, file: BinaryIO, where: str, cap: int) -> None:
        self.seek, self.tell = file.seek, file.tell
        self._read = file.read
        self._where, self._cap = where, cap
        self._bytes_read = 0
        self._ended_early = False
        self.pixel_tag = self.pixel_length = self.pixel_offset = 0
        start = file.tell()
        self.end = file.seek(0, io.SEEK_END)
        file.seek(start)

    def read(self, count: int = -1) -> bytes:
        self._bytes_read += self._cap if count < 0 else count
        if self._bytes_read > self._cap:
            raise DataError(
                codes.MALFORMED_HEADER,
                f"has more than {self._cap >> 20} MB of header",
                where=self._where,
            )
        data = self._read(count)
        self._ended_early |= 0 < len(data) < count
        return data

    def is_truncated(self) -> bool:
        """Return whether the file ends inside an element before the pixels."""
        return self.pixel_tag == 0 and (self._ended_early or self.tell() > self.end)

    def locate_pixels(self, syntax: str) -> PixelElement | None:
        """Return the place of the pixels, None if the header has ended without any."""
        if not self.pixel_tag:
            return None
        is_integer, remaining = self.pixel_tag == _PIXEL_DATA, self.end - self.pixel_offset
        return PixelElement(syntax, is_integer, self.pixel_offset, self.pixel_length, remaining)

    def stop_at_pixels(self, tag: int, vr: str | None, length: int) -> bool:
        """Record and stop at the pixel element (callback of pydicom's read_dataset)."""
        if tag != _PIXEL_DATA and tag not in _FLOAT_PIXEL_DATA:
            return False
        self.pixel_tag, self.pixel_length, self.pixel_offset = tag, length, self.tell()
        return True
