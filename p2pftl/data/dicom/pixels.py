"""Conversion of the stored pixels of a CT slice to Hounsfield units."""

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
from p2pftl.data.findings import NotASliceError, SkipReason
from p2pftl.data.slice_geometry import PADDING_HU, SliceOrientation

Stored = npt.NDArray[np.integer[Any]]

UNCOMPRESSED_SYNTAXES = (EXPLICIT_LITTLE_ENDIAN, IMPLICIT_LITTLE_ENDIAN, DEFLATED, BIG_ENDIAN)
_RLE = "1.2.840.10008.1.2.5"
_JPEG_FRAMES = frozenset(range(0xC0, 0xD0)) - {0xC4, 0xC8, 0xCC} | {0xF7}  # SOF0..SOF15 and JPEG-LS
_HIGHEST_AIR_HU = -900.0
_USUAL_MAX_HU = 8192.0
_MAX_HU = 32767.0  # maximum of int16
_WRAPPED = 2**16 - 4096  # -4096..-1 wrap around to this value and above if read as unsigned

_TURNED = SkipReason(
    codes.IMAGE_CONVERTED, "turned or mirrored: the patient lay prone, on the side or feet first"
)
_PADDED = SkipReason(
    codes.IMAGE_CONVERTED, "filled: pixels that the header marks as not measured are shown as air"
)
_WRAPPED_PADDING = SkipReason(
    codes.IMPLAUSIBLE_HU,
    "filled: values above 32767 HU are treated as padding and shown as air; inspect the images",
)
_TOO_DENSE = SkipReason(
    codes.IMPLAUSIBLE_HU, f"in doubt: values above {_USUAL_MAX_HU:.0f} HU, metal or a bad scale"
)
_NO_AIR = SkipReason(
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
) -> tuple[npt.NDArray[np.float32], list[SkipReason]]:
    """Read a slice in HU, and bring an axial slice into the standard orientation.

    HU = slope x stored + intercept (PS3.3 C.11.1). Padding and all values below PADDING_HU are set
    to PADDING_HU. See `SliceOrientation` for the orientation.

    Args:
        data: file to which the pixel offset of `header` refers

    Returns:
        The image, [rows, columns] float32, and warnings about changed or suspicious values.

    Raises:
        DataError: E312, E323; E332, a NotASliceError, if the slice is blank
    """
    hu, padding, reasons = _rescale(header, data, where)
    if padding is not None:
        np.copyto(hu, PADDING_HU, where=padding)
    lowest = hu.min()
    highest = hu.max()
    if highest > _USUAL_MAX_HU:
        reasons.append(_TOO_DENSE)
    if lowest >= 0:
        reasons.append(_NO_AIR)
    if lowest < PADDING_HU or highest > _MAX_HU:
        np.clip(hu, PADDING_HU, _MAX_HU, out=hu)
    return np.ascontiguousarray(header.reorientation.reorient_image(hu)), reasons


def read_hu_with_nan_padding(
    header: SliceHeader, data: BinaryIO, where: str
) -> npt.NDArray[np.float32]:
    """Read a slice in HU for measurements, without clipping and with NaN for padding.

    Padding is left unchanged if the header does not mark it, or marks it with a value that noisy
    air can also take. `padding.find_padding` detects such padding by its shape.
    """
    hu, padding, _ = _rescale(header, data, where)
    if padding is not None:
        hu[padding & ((hu < PADDING_HU) | (hu > _HIGHEST_AIR_HU))] = np.nan
    return header.reorientation.reorient_image(hu)


def _rescale(
    header: SliceHeader, data: BinaryIO, where: str
) -> tuple[npt.NDArray[np.float32], npt.NDArray[np.bool_] | None, list[SkipReason]]:
    """Return a slice's unclipped HU, the mask of known padding (or None), and warnings."""
    read = _read_uncompressed if header.pixel_length >= 0 else _decode_compressed
    stored = read(header, data, where)
    values = _drop_unused_bits(header, stored)
    highest = values.max()
    if values.min() == highest:
        problem = "every pixel has the same value"
        raise NotASliceError(codes.CONSTANT_IMAGE, problem, where=where, fix="remove the file")
    hu = values.astype(np.float32)
    if header.slope != 1:
        hu *= header.slope
    hu += header.intercept
    reasons = [_TURNED] if header.reorientation != SliceOrientation() else []
    padding = None
    if header.padding is not None:
        padding = (stored >= header.padding[0]) & (stored <= header.padding[1])
        if (padding & (hu > PADDING_HU)).any():  # lower values are clipped to PADDING_HU anyway
            reasons.append(_PADDED)
    # Negative padding stored as unsigned integers wraps around to very high values.
    if highest >= _WRAPPED:
        marked = np.zeros(hu.shape, np.bool_) if padding is None else padding
        padding = marked | ((hu > _MAX_HU) & (values >= _WRAPPED))
        if (padding != marked).any():
            reasons.append(_WRAPPED_PADDING)
    return hu, padding, reasons


def _read_uncompressed(header: SliceHeader, data: BinaryIO, where: str) -> Stored:
    length = header.rows * header.columns * 2
    data.seek(header.pixel_offset + header.frame * length)
    raw = data.read(length)
    if len(raw) < length:
        problem = f"PixelData is truncated: {len(raw)} of {length} bytes"
        fix = "copy or export the file again"
        raise DataError(codes.DAMAGED_PIXEL_DATA, problem, where=where, fix=fix)
    byte_order = ">" if header.transfer_syntax == BIG_ENDIAN else "<"
    dtype = byte_order + ("i2" if header.signed else "u2")
    return np.frombuffer(raw, dtype).reshape(header.rows, header.columns)


def _decode_compressed(header: SliceHeader, data: BinaryIO, where: str) -> Stored:
    data.seek(header.pixel_offset)
    stream = b""
    with suppress(Exception):
        stream = get_frame(data, header.frame, number_of_frames=header.frames)
    # Check the size first, because the decoder allocates memory for the size that the stream
    # declares. An RLE stream declares no size.
    claimed = None if header.transfer_syntax == _RLE else read_compressed_image_size(stream)
    shape = header.rows, header.columns
    if claimed not in (None, shape):
        problem = "the image size of the compressed pixels differs from the size in the header"
        fix = "export the file again"
        raise DataError(codes.INVALID_COMPRESSED_DATA, problem, where=where, fix=fix)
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
        fix = "copy or export the file again"
        raise DataError(codes.DAMAGED_PIXEL_DATA, problem, where=where, fix=fix)
    return pixels


def read_compressed_image_size(stream: bytes) -> tuple[int, int] | None:
    """Read the image size from the header of a JPEG, JPEG-LS or JPEG 2000 stream.

    Returns:
        (rows, columns), or None if there is no such header
    """

    def read_number(offset: int, size: int) -> int:
        return int.from_bytes(stream[offset : offset + size], "big")

    # Use the first marker found, because the other format's marker can occur in the pixel data.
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
