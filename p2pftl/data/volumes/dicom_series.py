"""Readers for DICOM series, and for their masks in RTSTRUCT and DICOM SEG files."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path

import numpy as np
import numpy.typing as npt
from pydicom import dcmread
from pydicom.dataset import Dataset
from pydicom.errors import InvalidDicomError

from p2pftl import codes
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
from p2pftl.data.volumes.nifti import require_volume_readers
from p2pftl.data.volumes.structures import FoundStructures, Patterns, match_name
from p2pftl.errors import DataError

MIN_GAP_MM, MAX_GAP_DIFFERENCE = 0.01, 0.1  # the difference as a share of the gap
MAX_COSINE_DIFFERENCE = 1e-3

KIND_TAGS = (
    "Modality",
    "SeriesInstanceUID",
    "ReferencedSeriesSequence",
    "ReferencedFrameOfReferenceSequence",
)
GEOMETRY_TOLERANCE = 0.01  # mm
# what pydicom and highdicom raise for damaged files; their messages can contain header text
DAMAGES = (
    ArithmeticError,
    AttributeError,
    InvalidDicomError,
    LookupError,
    NotImplementedError,
    OSError,
    RuntimeError,
    TypeError,
    ValueError,
)

Mask = npt.NDArray[np.bool_]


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
        return FileKind(modality, series, _find_references(header))
    return FileKind()


def list_structure_names(path: Path) -> list[str]:
    """Return the names of the regions of an RTSTRUCT, or of the segments of a SEG file."""
    with suppress(Exception), open_dicom_file(path, "", MULTI_FRAME_FILE_CAP) as file:
        header = dcmread(file, stop_before_pixels=True, force=True)
        regions = [str(roi.ROIName) for roi in header.get("StructureSetROISequence", ())]
        return regions + [str(part.SegmentLabel) for part in header.get("SegmentSequence", ())]
    return []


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


def read_structures(path: Path, series: Series, patterns: Patterns, where: str) -> FoundStructures:
    """Read the structures with contours in an RTSTRUCT file, on the voxels of its series.

    The contours of a structure in one slice follow the even-odd rule, so that holes are holes.

    Raises:
        DataError: E342 if it refers to another series, E343 if it is damaged
    """
    found = FoundStructures(np.zeros(series.hu.shape, np.uint8))
    with open_dicom_file(path, where, MULTI_FRAME_FILE_CAP) as file, suppress(*DAMAGES):
        structures = dcmread(file, force=True)
        _check_references(structures, series, where)
        names = {int(roi.ROINumber): str(roi.ROIName) for roi in structures.StructureSetROISequence}
        for roi in structures.ROIContourSequence:
            contours = [
                np.array(contour.ContourData, np.float64).reshape(-1, 3)
                for contour in roi.get("ContourSequence") or ()
                if contour.ContourGeometricType == "CLOSED_PLANAR"
            ]
            numbers = match_name(names[int(roi.ReferencedROINumber)], patterns)
            if contours and numbers:
                found.add(numbers, _fill_contours(contours, series, where))
        return found
    raise DataError(
        codes.MISSING_MASK, "the contours are damaged", where=where, fix="export them again"
    )


def read_segments(path: Path, series: Series, patterns: Patterns, where: str) -> FoundStructures:
    """Read the segments of a DICOM SEG file, on the voxels of its series.

    Raises:
        DataError: E342 if it refers to another series, E343 if it is damaged
    """
    require_volume_readers()
    import highdicom

    found = FoundStructures(np.zeros(series.hu.shape, np.uint8))
    with open_dicom_file(path, where, MULTI_FRAME_FILE_CAP) as file, suppress(*DAMAGES):
        segmentation = highdicom.seg.segread(file)
        _check_references(segmentation, series, where)
        geometry = highdicom.VolumeGeometry(series.affine, series.hu.shape, "PATIENT")
        for number in segmentation.segment_numbers:
            name = str(segmentation.get_segment_description(number).segment_label)
            if numbers := match_name(name, patterns):
                segment = segmentation.get_volume(segment_numbers=[number], combine_segments=True)
                voxels = segment.match_geometry(geometry, tol=GEOMETRY_TOLERANCE).array
                found.add(numbers, voxels > 0)
        return found
    raise DataError(
        codes.MISSING_MASK,
        "the segments are damaged, or not on the voxels of the series",
        where=where,
        fix="export them again",
    )


def _check_references(dataset: Dataset, series: Series, where: str) -> None:
    """Check that an RTSTRUCT or SEG refers to the series, if it names any.

    Raises:
        DataError: E342
    """
    references = _find_references(dataset)
    if references and series.uid not in references:
        raise DataError(
            codes.MASK_MISMATCH,
            "the mask refers to another series than the one beside it",
            where=where,
            fix="put each mask to its own series",
        )


def _find_references(dataset: Dataset) -> frozenset[str]:
    """Return the SeriesInstanceUIDs to which an RTSTRUCT or SEG refers."""
    items = list(dataset.get("ReferencedSeriesSequence") or ())  # SEG
    for frame in dataset.get("ReferencedFrameOfReferenceSequence") or ():  # RTSTRUCT
        for study in frame.get("RTReferencedStudySequence") or ():
            items += study.get("RTReferencedSeriesSequence") or ()
    return frozenset(str(item.SeriesInstanceUID) for item in items)


def _fill_contours(contours: Sequence[npt.NDArray[np.float64]], series: Series, where: str) -> Mask:
    """Return the voxels whose centres are inside an odd number of contours.

    Args:
        contours: corners of each, [k, 3] in mm
        series: series on which they were drawn
        where: description of the file, for error messages

    Raises:
        DataError: E342 if a contour is in no slice
    """
    slices, rows, columns = series.hu.shape
    # where a line from the left enters or leaves a contour; the last column is outside the image
    crossings = np.zeros((slices, rows, columns + 1), np.uint8)
    to_voxels = np.linalg.inv(series.affine)
    for contour in contours:
        corners = contour @ to_voxels[:3, :3].T + to_voxels[:3, 3]
        k = round(corners[:, 0].mean())
        if not 0 <= k < slices:
            raise DataError(
                codes.MASK_MISMATCH,
                "has contours where the series has no slice",
                where=where,
                fix="give the whole series",
            )
        row, column = corners[:, 1], corners[:, 2]
        next_row, next_column = np.roll(row, -1), np.roll(column, -1)
        lines = np.arange(rows)[:, None]
        line, edge = np.nonzero((row <= lines) != (next_row <= lines))
        slope = (next_column - column)[edge] / (next_row - row)[edge]
        at = np.ceil(column[edge] + (line - row[edge]) * slope).clip(0, columns).astype(int)
        np.add.at(crossings[k], (line, at), 1)
    inside: Mask = np.cumsum(crossings, axis=2, dtype=np.uint8)[..., :columns] % 2 == 1
    return inside
