"""Cached decoders for the signature, headers and pixels of DICOM files."""

import os
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import open_file
from p2pftl.data.cache.decode_cache import DecodedItem, FileDecoder, ListedFile, PixelDecoder
from p2pftl.data.dicom.dicom_file import PREAMBLE_BYTES, begins_like_dicom
from p2pftl.data.dicom.pixels import read_hounsfield
from p2pftl.data.dicom.slice_file import open_slices
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.files import resize_to_square
from p2pftl.data.findings import CachedDataError, SkipReason
from p2pftl.data.near_copies import SIGNATURE_BYTES, compute_signature
from p2pftl.data.patients import has_distinctive_pixels, hash_pixels
from p2pftl.data.slice_geometry import PADDING_HU, fit_into_square
from p2pftl.data.stored_scan import Rescanner

_SOFT_TISSUE_HU = 200  # soft tissue and fat lie within this distance of water
_MIN_TISSUE_SHARE = 0.05
_TEXTURE_SIDE = 128  # pixels
# A Gaussian blur of 1.5 pixels along one axis, as a matrix.
_BLUR = np.exp(-0.5 * (np.subtract(*np.indices((_TEXTURE_SIDE, _TEXTURE_SIDE))) / 1.5) ** 2).round(
    6
)
_BLUR = (_BLUR / _BLUR.sum(axis=1, keepdims=True)).astype(np.float32)


@dataclass(frozen=True)
class SignatureDecoder(FileDecoder[bool]):
    """Decoder that detects from the first bytes whether a file is DICOM."""

    def decode(self, item: ListedFile) -> DecodedItem[bool]:
        try:
            with open_file(item.path, item.where, 2**31) as file:
                return DecodedItem(begins_like_dicom(file.read(PREAMBLE_BYTES)))
        except DataError as error:
            if error.code != codes.INVALID_IMAGE_SIZE:
                raise
        return DecodedItem(False)


@dataclass(frozen=True)
class HeaderDecoder(FileDecoder[list[SliceHeader]]):
    """Read the header of each CT slice in a file."""

    task: ClassVar[str] = "headers"
    types: ClassVar[tuple[type, ...]] = (SliceHeader,)

    def decode(self, item: ListedFile) -> DecodedItem[list[SliceHeader]]:
        with open_slices(item.path, item.where) as (headers, _):
            return DecodedItem(headers)


@dataclass(frozen=True)
class SliceMetadata:
    """Metadata found while decoding the pixels of one CT slice.

    Attributes:
        fingerprint: result of `fingerprint_slice`
        reasons: warnings about changed or suspicious pixel values
        side_mm: length of the slice's longer side in mm, 0 if unknown
        signature: see `compute_signature`, for detecting near copies
    """

    fingerprint: bytes
    reasons: tuple[SkipReason, ...]
    side_mm: float
    signature: bytes = field(repr=False)


_Frames = list[SliceMetadata | CachedDataError]


@dataclass(frozen=True)
class SliceDecoder(FileDecoder[_Frames], PixelDecoder[ListedFile, _Frames]):
    """Decode the slices in a file to the array "hu", [frames, size, size] int16, antialiased."""

    size: int
    task: ClassVar[str] = "images"
    types: ClassVar[tuple[type, ...]] = (SliceMetadata,)

    def decode(self, item: ListedFile, rescan: Rescanner | None = None) -> DecodedItem[_Frames]:
        facts: _Frames = []
        with open_slices(item.path, item.where) as (headers, data):
            images = np.zeros((len(headers), self.size, self.size), np.int16)
            for header, image in zip(headers, images, strict=True):
                try:
                    hu, reasons = read_hounsfield(header, data, item.where)
                except DataError as error:
                    if len(headers) == 1:
                        raise
                    facts.append(CachedDataError.from_error(error))  # the other frames may be valid
                    continue
                side_mm = max(header.extent) if header.spacing else 0.0
                fingerprint = fingerprint_slice(hu, header, item.path)
                signature = _compute_slice_signature(hu)
                facts.append(SliceMetadata(fingerprint, tuple(reasons), side_mm, signature))
                if rescan:
                    hu = rescan.apply(hu, header.scan)
                image[:] = np.rint(fit_into_square(hu, header.extent, self.size, PADDING_HU))
        return DecodedItem(facts, {"hu": images})


def _compute_slice_signature(hu: npt.NDArray[np.float32]) -> bytes:
    """Return a slice's fingerprint for near-duplicate search, or zeros for air and couch only.

    Outlines have a far higher contrast than tissue. Without clipping, all scans of one phantom
    would count as copies.
    """
    small = resize_to_square(hu, _TEXTURE_SIDE)
    is_tissue = np.abs(small) < _SOFT_TISSUE_HU
    if is_tissue.mean() < _MIN_TISSUE_SHARE or not has_distinctive_pixels(hu):
        return bytes(SIGNATURE_BYTES)
    texture = small - _BLUR @ small @ _BLUR.T
    limit = np.quantile(np.abs(texture[is_tissue]), 0.25)
    return compute_signature(texture.clip(-limit, limit))


def measure_pixel_mm(facts: Iterable[SliceMetadata], size: int) -> float:
    """Return the median pixel size in mm after resampling to `size`, or 0 if unknown."""
    sides = [own.side_mm / size for own in facts if own.side_mm]
    return float(np.median(sides)) if sides else 0.0


def fingerprint_slice(hu: npt.NDArray[np.float32], header: SliceHeader, file: Path) -> bytes:
    """Return a fingerprint for detecting duplicate slices.

    Slices with little detail can be equal by chance, so their fingerprint also includes the UID,
    frame and patient.
    """
    name = f"{header.instance or file} {header.frame} {header.patient}"
    return hash_pixels(hu) + (b"" if has_distinctive_pixels(hu) else os.fsencode(name))
