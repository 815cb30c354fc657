"""Reader for DICOM series as volumes."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path

import numpy as np
from pydicom import dcmread
from pydicom.dataset import Dataset

from p2pftl.data.dicom.folder import ListedSlice
from p2pftl.data.dicom.pixels import PADDING_HU, read_hounsfield
from p2pftl.data.dicom.slice_file import (
    MULTI_FRAME_FILE_CAP,
    PREAMBLE_BYTES,
    begins_like_dicom,
    open_dicom_file,
    open_slices,
)
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.findings import NotASliceError
from p2pftl.data.volumes.grid import Affine, Array, allocate

MIN_GAP_MM, MAX_GAP_DIFFERENCE = 0.01, 0.1  # the difference as a share of the gap
MAX_COSINE_DIFFERENCE = 1e-3

KIND_TAGS = (
    "Modality",
    "SeriesInstanceUID",
    "ReferencedSeriesSequence",
    "ReferencedFrameOfReferenceSequence",
)


@dataclass(frozen=True)
class Series:
    """A DICOM series as a volume.

    Attributes:
        hu: [slices, rows, columns] int16, memory-mapped if large
        affine: voxel indices to mm
        uid: SeriesInstanceUID
    """

    hu: Array
    affine: Affine
    uid: str = field(repr=False)


@dataclass(frozen=True)
class FileKind:
    """Format and series of a file.

    Attributes:
        name: "NIfTI", or the modality of a DICOM file, or "" for any other file
        series: SeriesInstanceUID of a DICOM file
        references: SeriesInstanceUIDs to which an RTSTRUCT or SEG refers
    """

    name: str = ""
    series: str = field(default="", repr=False)
    references: frozenset[str] = field(default=frozenset(), repr=False)


def identify_dicom_file(path: Path) -> FileKind:
    """Return what a DICOM file is, without reading its pixels."""
    with suppress(Exception), open_dicom_file(path, "", MULTI_FRAME_FILE_CAP) as file:
        if not begins_like_dicom(file.read(PREAMBLE_BYTES)):
            return FileKind()
        file.seek(0)
        header = dcmread(file, stop_before_pixels=True, force=True, specific_tags=list(KIND_TAGS))
        modality, series = str(header.get("Modality", "")), str(header.get("SeriesInstanceUID", ""))
        return FileKind(modality, series, find_references(header))
    return FileKind()


def read_series(slices: Sequence[ListedSlice]) -> Series:
    """Read slices that are a volume, in the order of their positions. A blank one is air.

    Raises:
        DataError: E310..E323
    """
    first = slices[0].header
    shape = (first.columns, first.rows) if first.turn.transpose else (first.rows, first.columns)
    hu = allocate((len(slices), *shape), np.int16)
    for file, numbers in groupby(range(len(slices)), key=lambda k: slices[k].file):
        with open_slices(file.path, file.where) as (headers, data):
            for k in numbers:
                hu[k] = PADDING_HU
                with suppress(NotASliceError):
                    header = headers[slices[k].header.frame]
                    hu[k] = np.rint(read_hounsfield(header, data, file.where)[0])
    return Series(hu, _compute_affine([entry.header for entry in slices]), first.series)


def _compute_affine(slices: Sequence[SliceHeader]) -> Affine:
    """Return the affine of sorted slices, as `read_hounsfield` turns them."""
    first = slices[0]
    corners = np.array([header.corner for header in slices])
    assert first.orientation
    assert first.spacing
    affine = np.eye(4)
    affine[:3, 0] = (corners[-1] - corners[0]) / (len(corners) - 1)
    affine[:3, 1] = np.multiply(first.orientation[3:], first.spacing[0])
    affine[:3, 2] = np.multiply(first.orientation[:3], first.spacing[1])
    affine[:3, 3] = corners[0]
    turn, shape = first.turn, (first.rows, first.columns)
    if turn.transpose:
        affine[:, [1, 2]], shape = affine[:, [2, 1]], shape[::-1]
    for axis, size, flip in zip((1, 2), shape, (turn.flip_rows, turn.flip_columns), strict=True):
        if flip:
            affine[:3, 3] += (size - 1) * affine[:3, axis]
            affine[:3, axis] *= -1
    return affine


def find_series_fault(slices: Sequence[SliceHeader]) -> str:
    """Return why sorted slices are no volume, "" if they are one."""
    if len(slices) < 2:
        return "the series has a single slice"
    if not all(header.orientation and header.spacing and header.corner for header in slices):
        return "some slices have no position, orientation or pixel spacing"
    if len({(header.rows, header.columns, header.spacing) for header in slices}) > 1:
        return "the slices have different sizes or pixel spacings"
    cosines = np.array([header.orientation for header in slices])
    if np.ptp(cosines, axis=0).max() > MAX_COSINE_DIFFERENCE:
        return "the slices have different orientations"
    steps = np.diff([header.corner for header in slices], axis=0)
    gap = np.linalg.norm(steps.mean(0))
    if gap < MIN_GAP_MM or np.abs(steps - steps.mean(0)).max() > MAX_GAP_DIFFERENCE * gap:
        return "slices are missing, double or unevenly spaced"
    return ""


def find_references(dataset: Dataset) -> frozenset[str]:
    """Return the SeriesInstanceUIDs to which an RTSTRUCT or SEG refers."""
    items = list(dataset.get("ReferencedSeriesSequence") or ())  # SEG
    for frame in dataset.get("ReferencedFrameOfReferenceSequence") or ():  # RTSTRUCT
        for study in frame.get("RTReferencedStudySequence") or ():
            items += study.get("RTReferencedSeriesSequence") or ()
    return frozenset(str(item.SeriesInstanceUID) for item in items)
