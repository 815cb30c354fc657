"""Readers for the masks of a DICOM series in RTSTRUCT and DICOM SEG files."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import numpy.typing as npt
from pydicom import dcmread
from pydicom.dataset import Dataset
from pydicom.errors import InvalidDicomError

from p2pftl import codes
from p2pftl.data.dicom.slice_file import MULTI_FRAME_FILE_CAP, open_dicom_file
from p2pftl.data.volumes.dicom_series import find_references
from p2pftl.data.volumes.geometry import Geometry
from p2pftl.data.volumes.nifti import require_volume_readers
from p2pftl.data.volumes.structures import FoundStructures, Patterns, match_name
from p2pftl.errors import DataError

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
    """The DICOM series on which masks were drawn.

    Attributes:
        uid: SeriesInstanceUID
    """

    geometry: Geometry
    uid: str = field(repr=False)


def list_structure_names(path: Path) -> list[str]:
    """Return the names of the regions of an RTSTRUCT, or of the segments of a SEG file."""
    with suppress(Exception), open_dicom_file(path, "", MULTI_FRAME_FILE_CAP) as file:
        header = dcmread(file, stop_before_pixels=True, force=True)
        regions = [str(roi.ROIName) for roi in header.get("StructureSetROISequence", ())]
        return regions + [str(part.SegmentLabel) for part in header.get("SegmentSequence", ())]
    return []


def read_structures(path: Path, series: Series, patterns: Patterns, where: str) -> FoundStructures:
    """Read the structures with contours in an RTSTRUCT file, on the voxels of its series.

    The contours of a structure in one slice follow the even-odd rule, so that holes are holes.

    Raises:
        DataError: E342 if it refers to another series, E343 if it is damaged
    """
    found = FoundStructures(np.zeros(series.geometry.shape, np.uint8))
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

    found = FoundStructures(np.zeros(series.geometry.shape, np.uint8))
    with open_dicom_file(path, where, MULTI_FRAME_FILE_CAP) as file, suppress(*DAMAGES):
        segmentation = highdicom.seg.segread(file)
        _check_references(segmentation, series, where)
        geometry = highdicom.VolumeGeometry(series.geometry.affine, found.mask.shape, "PATIENT")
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
    references = find_references(dataset)
    if references and series.uid not in references:
        raise DataError(
            codes.MASK_MISMATCH,
            "the mask refers to another series than the one beside it",
            where=where,
            fix="put each mask to its own series",
        )


def _fill_contours(contours: Sequence[npt.NDArray[np.float64]], series: Series, where: str) -> Mask:
    """Return the voxels whose centres are inside an odd number of contours.

    Args:
        contours: corners of each, [k, 3] in mm
        series: series on which they were drawn
        where: description of the file, for error messages

    Raises:
        DataError: E342 if a contour is in no slice
    """
    slices, rows, columns = series.geometry.shape
    # where a line from the left enters or leaves a contour; the last column is outside the image
    crossings = np.zeros((slices, rows, columns + 1), np.uint8)
    for contour in contours:
        k = round(series.geometry.find_slices(contour).mean())
        if not 0 <= k < slices:
            raise DataError(
                codes.MASK_MISMATCH,
                "has contours where the series has no slice",
                where=where,
                fix="give the whole series",
            )
        row, column = series.geometry.find_pixels(contour, k).T
        next_row, next_column = np.roll(row, -1), np.roll(column, -1)
        lines = np.arange(rows)[:, None]
        line, edge = np.nonzero((row <= lines) != (next_row <= lines))
        slope = (next_column - column)[edge] / (next_row - row)[edge]
        at = np.ceil(column[edge] + (line - row[edge]) * slope).clip(0, columns).astype(int)
        np.add.at(crossings[k], (line, at), 1)
    inside: Mask = np.cumsum(crossings, axis=2, dtype=np.uint8)[..., :columns] % 2 == 1
    return inside
