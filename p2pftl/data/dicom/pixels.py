"""Conversion of the stored pixels of a CT slice to Hounsfield units."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any, BinaryIO

import numpy as np
import numpy.typing as npt
from pydicom.encaps import encapsulate, get_frame
from pydicom.pixels.decoders.base import get_decoder

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.dicom.dicom_file import (
    BIG_ENDIAN,
    DEFLATED,
    EXPLICIT_LITTLE_ENDIAN,
    IMPLICIT_LITTLE_ENDIAN,
)
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.findings import NotASliceError, Reason
from p2pftl.data.slice_geometry import SliceOrientation

Stored = npt.NDArray[np.integer[Any]]

UNCOMPRESSED_SYNTAXES = (EXPLICIT_LITTLE_ENDIAN, IMPLICIT_LITTLE_ENDIAN, DEFLATED, BIG_ENDIAN)
_RLE = "1.2.840.10008.1.2.5"
_JPEG_FRAMES = frozenset(range(0xC0, 0xD0)) - {0xC4, 0xC8, 0xCC} | {0xF7}  # SOF0..SOF15 and JPEG-LS
PADDING_HU = -1024  # for pixels without a measurement; also the lowest value of all others
_HIGHEST_AIR_HU = -900.0
_USUAL_MAX_HU = 8192.0
_MAX_HU = 32767.0  # of int16
_WRAPPED = 2**16 - 4096  # from here on, unsigned values are what -4096..-1 look like

_TURNED = Reason(
    codes.IMAGE_CONVERTED, "turned or mirrored: the patient lay prone, on the side or feet first"
)
_PADDED = Reason(
    codes.IMAGE_CONVERTED, "filled: pixels that the header marks as not measured are shown as air"
)
_WRAPPED_PADDING = Reason(
    codes.IMPLAUSIBLE_HU,
    "filled: values above 32767 HU are taken for padding and shown as air; look at them",
)
_TOO_DENSE = Reason(
    codes.IMPLAUSIBLE_HU, f"in doubt: values above {_USUAL_MAX_HU:.0f} HU, metal or a bad scale"
)
_NO_AIR = Reason(
    codes.IMPLAUSIBLE_HU, "in doubt: no value is below 0 HU; is RescaleIntercept right?"
)


def can_decode(syntax: str) -> bool:
    """Return whether a decoder for this transfer syntax is installed."""
    if syntax in UNCOMPRESSED_SYNTAXES:
        return True
    try:
        return bool(get_decoder(syntax).is_available)
    except Exception:
        return False


def read_hounsfield(
    header: SliceHeader, data: BinaryIO, where: str
) -> tuple[npt.NDArray[np.float32], list[Reason]]:
    """Read the pixels of a slice in HU, an axial one in patient order (see `SliceOrientation`).

    HU = slope x stored + intercept (PS3.3 C.11.1), at least PADDING_HU, which padding gets too.

    Args:
        data: file to which the pixel offset of `header` refers

    Returns:
        The image, [rows, columns] float32, and what was changed in it or is in doubt.

    Raises:
        DataError: E312, E323; E332, a NotASliceError, if the slice is blank
    """
    hu, padding, reasons = _rescale(header, data, where)
    if padding is not None:
        np.copyto(hu, PADDING_HU, where=padding)
    lowest = hu.min()
    highest = hu.max()
    reasons += [_TOO_DENSE] * bool(highest > _USUAL_MAX_HU) + [_NO_AIR] * bool(lowest >= 0)
    if lowest < PADDING_HU or highest > _MAX_HU:
        np.clip(hu, PADDING_HU, _MAX_HU, out=hu)
    return np.ascontiguousarray(header.turn.turn_image(hu)), reasons


def read_marked_hounsfield(
    header: SliceHeader, data: BinaryIO, where: str
) -> npt.NDArray[np.float32]:
    """Read a slice for measuring: as `read_hounsfield`, but not clipped, and NaN for padding.

    Padding that is not marked, or is marked with a value that the noise of air takes too, stays:
    `padding.find_padding` knows it by its shape.
    """
    hu, padding, _ = _rescale(header, data, where)
    if padding is not None:
        hu[padding & ((hu < PADDING_HU) | (hu > _HIGHEST_AIR_HU))] = np.nan
    return header.turn.turn_image(hu)


def _rescale(
    header: SliceHeader, data: BinaryIO, where: str
) -> tuple[npt.NDArray[np.float32], npt.NDArray[np.bool_] | None, list[Reason]]:
    """Return the HU as they are stored, the mask of known padding or None, and the reasons."""
    read = _read_uncompressed if header.pixel_length >= 0 else _decode_compressed
    stored = read(header, data, where)
    values = _drop_unused_bits(header, stored)
    highest = values.max()
    if values.min() == highest:
        problem = "every pixel has the same value"
        raise NotASliceError(codes.CONSTANT_IMAGE, problem, where=where, fix="remove it")
    hu = values.astype(np.float32)
    if header.slope != 1:
        hu *= header.slope
    hu += header.intercept
    reasons = [_TURNED] if header.turn != SliceOrientation() else []
    padding = None
    if header.padding is not None:
        padding = (stored >= header.padding[0]) & (stored <= header.padding[1])
        if (padding & (hu > PADDING_HU)).any():  # below, all is shown alike anyway
            reasons.append(_PADDED)
    if highest >= _WRAPPED:
        marked = np.zeros(hu.shape, np.bool_) if padding is None else padding
        padding = marked | ((hu > _MAX_HU) & (values >= _WRAPPED))
        reasons += [_WRAPPED_PADDING] * bool((padding != marked).any())
    return hu, padding, reasons


def _read_uncompressed(header: SliceHeader, data: BinaryIO, where: str) -> Stored:
    length = header.rows * header.columns * 2
    data.seek(header.pixel_offset + header.frame * length)
    raw = data.read(length)
    if len(raw) < length:
        problem = f"PixelData is cut short: {len(raw)} of {length} bytes"
        fix = "copy or export it again"
        raise DataError(codes.DAMAGED_PIXEL_DATA, problem, where=where, fix=fix)
    byte_order = ">" if header.transfer_syntax == BIG_ENDIAN else "<"
    dtype = byte_order + ("i2" if header.signed else "u2")
    return np.frombuffer(raw, dtype).reshape(header.rows, header.columns)


def _decode_compressed(header: SliceHeader, data: BinaryIO, where: str) -> Stored:
    data.seek(header.pixel_offset)
    stream = b""
    with suppress(Exception):
        stream = get_frame(data, header.frame, number_of_frames=header.frames)
    # checked before decoding, which allocates memory for the size in the stream; RLE has none
    claimed = None if header.transfer_syntax == _RLE else read_stream_size(stream)
    shape = header.rows, header.columns
    if claimed not in (None, shape):
        problem = "the compressed pixels have another image size than the header"
        raise DataError(codes.INVALID_COMPRESSED_DATA, problem, where=where, fix="export it again")
    layout: dict[str, Any] = {
        "rows": header.rows,
        "columns": header.columns,
        "samples_per_pixel": 1,
        "number_of_frames": 1,
        "photometric_interpretation": "MONOCHROME2",
        "pixel_representation": int(header.signed),
        "bits_allocated": 16,
        "bits_stored": header.bits_stored,
        "pixel_keyword": "PixelData",
    }
    pixels: Stored | None = None
    with suppress(Exception):
        decoder = get_decoder(header.transfer_syntax)
        pixels, _ = decoder.as_array(encapsulate([stream]), raw=True, index=0, **layout)
    if pixels is None or pixels.shape != shape or pixels.dtype.kind not in "iu":
        problem = "the compressed pixels are damaged"
        fix = "copy or export it again"
        raise DataError(codes.DAMAGED_PIXEL_DATA, problem, where=where, fix=fix)
    return pixels


def read_stream_size(stream: bytes) -> tuple[int, int] | None:
    """Read the image size from the header of a JPEG, JPEG-LS or JPEG 2000 stream.

    Returns:
        (rows, columns), or None if there is no such header
    """

    def read_number(offset: int, size: int) -> int:
        return int.from_bytes(stream[offset : offset + size], "big")

    # the first marker counts: the other one can occur among the coded pixels
    marker = re.search(rb"\xff\x4f\xff\x51|\xff\xd8\xff", stream)
    if marker is None:
        return None
    start = marker.start()
    if stream[start + 1] == 0x4F:  # JPEG 2000: SOC, SIZ
        right, bottom, left, top = (read_number(start + 8 + 4 * i, 4) for i in range(4))
        return bottom - top, right - left
    segment = start + 2  # JPEG: SOI and the first segment
    while segment <= len(stream) - 9 and stream[segment] == 0xFF:
        if stream[segment + 1] in _JPEG_FRAMES:
            return read_number(segment + 5, 2), read_number(segment + 7, 2)
        segment += 2 + read_number(segment + 2, 2)
    return None


def _drop_unused_bits(header: SliceHeader, stored: Stored) -> Stored:
    """Clear the bits above `bits_stored`, which can contain overlays."""
    unused = 8 * stored.itemsize - header.bits_stored
    if unused <= 0:
        return stored
    values: Stored = stored << unused
    values >>= unused  # extends the sign of signed values
    return values
