"""Readers for the masks of a DICOM series in RTSTRUCT and DICOM SEG files."""

import math
import sqlite3
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path

import numpy as np
import numpy.typing as npt
from pydicom import dcmread
from pydicom.dataset import Dataset
from pydicom.errors import InvalidDicomError

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.dicom.dicom_file import MULTI_FRAME_FILE_CAP, open_dicom_file, read_elements
from p2pftl.data.volumes.accounts import VoxelOutcome
from p2pftl.data.volumes.dicom_series import identify_dicom_file
from p2pftl.data.volumes.geometry import Array, Geometry
from p2pftl.data.volumes.mask_choice import MaskAnnotation, MaskSelector
from p2pftl.data.volumes.nifti import SIDE_CAP, require_volume_readers
from p2pftl.data.volumes.regions import Mask, Region, intersect_boxes, join_boxes, measure_box
from p2pftl.data.volumes.structures import FoundStructures

TOLERANCE = 0.1  # allowed misalignment of a contour or frame, in voxels
XOR = "CLOSEDPLANAR_XOR"
_NAME_TAGS = {"StructureSetROISequence": "ROIName", "SegmentSequence": "SegmentLabel"}
# Exceptions that pydicom and highdicom raise for damaged files. Their messages can contain header
# text.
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

Points = npt.NDArray[np.float64]
"""[k, 3]: fractional slice, row and column index of each point."""


def list_structure_names(path: Path, where: str) -> list[str]:
    """Return the names of the regions of an RTSTRUCT, or of the segments of a SEG file.

    Raises:
        DataError: E3xx if the file is unreadable, E343 if it names no structure
    """
    header = read_elements(path, where, *_NAME_TAGS, "PixelPaddingValue")
    background = header.unpack_binary("PixelPaddingValue", "H") or 0
    names = [
        own.get_text(name)
        for tag, name in _NAME_TAGS.items()
        for own in header.get_sequence_items(tag)
        if own.unpack_binary("SegmentNumber", "H") != background  # only a LABELMAP has one
    ]
    if not names:
        problem = "the RTSTRUCT or SEG file names no structure, so it seems to be damaged"
        raise DataError(codes.MISSING_MASK, problem, where=where, fix="export the masks again")
    return names


def read_contours(
    path: Path, geometry: Geometry, found: FoundStructures, choice: MaskSelector
) -> None:
    """Rasterise the regions of an RTSTRUCT file and add them to `found`.

    A region without a closed contour counts as unknown.

    Raises:
        DataError: E342 if the contours do not fit the volume, E343 if the file is damaged
    """
    with open_dicom_file(path, found.where, MULTI_FRAME_FILE_CAP) as file, suppress(*DAMAGES):
        dataset = dcmread(file, force=True)
        regions = dataset.StructureSetROISequence
        drawings = {int(roi.ROINumber): MaskAnnotation.from_item(roi) for roi in regions}
        for roi in dataset.ROIContourSequence:
            structures = choice.select_structures(drawing := drawings[int(roi.ReferencedROINumber)])
            if structures and (
                planes := _group_contours_by_plane(roi, geometry, structures, found)
            ):
                found.add_mask(structures, _fill_planes(planes, structures, found))
                choice.mark_annotation_used(drawing)
        return
    raise DataError(
        codes.MISSING_MASK,
        "the RTSTRUCT contours are damaged",
        where=found.where,
        fix="export the contours again",
    )


def read_segments(
    path: Path, geometry: Geometry, found: FoundStructures, choice: MaskSelector
) -> None:
    """Add the segments of a DICOM SEG file to `found`. Fractional segments are thresholded at 0.5.

    Raises:
        DataError: E342 if the segments do not fit the volume, E343 if the file is damaged
    """
    require_volume_readers()
    import highdicom

    with (
        open_dicom_file(path, found.where, MULTI_FRAME_FILE_CAP) as file,
        suppress(*DAMAGES),
        closing_segmentation(highdicom.seg.segread(file)) as dataset,
    ):
        drawings = {
            int(number): MaskAnnotation.from_item(dataset.get_segment_description(number))
            for number in dataset.segment_numbers
            if number != (dataset.get("PixelPaddingValue") or 0)
        }
        # Map each segment that is used to the structures that it belongs to.
        wanted = {
            number: names
            for number, drawing in drawings.items()
            if (names := choice.select_structures(drawing))
        }
        if not wanted:
            return
        parts: dict[int, list[Region]] = {number: [] for number in wanted}
        faint = dict.fromkeys(wanted, 0)
        for frame in range(1, dataset.number_of_frames + 1):
            for number, (mask, below) in _read_frame(dataset, frame, list(wanted)).items():
                faint[number] += below
                if mask.any():
                    parts[number].append(_place_frame(dataset, frame, mask, geometry, found.where))
        for number, names in wanted.items():
            found.add_mask(names, parts[number], faint[number])
            choice.mark_annotation_used(drawings[number])
        return
    raise DataError(
        codes.MISSING_MASK,
        "the DICOM SEG segments are damaged",
        where=found.where,
        fix="export the segments again",
    )


@contextmanager
def closing_segmentation[SegmentationT: Dataset](
    segmentation: SegmentationT,
) -> Iterator[SegmentationT]:
    """Close the database of a highdicom `Segmentation` at the end of the `with` block.

    highdicom indexes the frames in an SQLite database, and has no method that closes it. Since
    Python 3.13, a connection that is left to the garbage collector causes a ResourceWarning.
    """
    try:
        yield segmentation
    finally:
        for value in vars(segmentation).values():
            if isinstance(value, sqlite3.Connection):
                value.close()


def check_mask_references_series(path: Path, image: Path, where: str) -> None:
    """Raise E342 if an RTSTRUCT or SEG does not refer to the series of `image`.

    If the mask names no series, the frames of reference are compared instead.
    """
    own = read_elements(image, where, "SeriesInstanceUID", "FrameOfReferenceUID")
    named = identify_dicom_file(path).references
    uid = own.get_text("SeriesInstanceUID")
    if not named:
        mask = read_elements(path, where, "FrameOfReferenceUID", "StructureSetROISequence")
        regions = mask.get_sequence_items("StructureSetROISequence")
        frames = {region.get_text("ReferencedFrameOfReferenceUID") for region in regions}
        named = frozenset({*frames, mask.get_text("FrameOfReferenceUID")} - {""})
        uid = own.get_text("FrameOfReferenceUID")
    if named and uid and uid not in named:
        problem = "the mask refers to another series than the CT series of its case"
        fix = "pair each mask with the series that it was drawn on"
        raise DataError(codes.MASK_MISMATCH, problem, where=where, fix=fix)


def _find_indices(points: Array, geometry: Geometry) -> Points:
    """Convert points [k, 3] in mm to fractional (slice, row, column) indices.

    Rows and columns refer to the slice nearest to the points.
    """
    slices = geometry.to_slice_coordinates(points)
    k = np.clip(math.floor(slices.mean() + 0.49), 0, geometry.shape[0] - 1)
    return np.column_stack([slices, geometry.to_pixel_coordinates(points, k)])


def _find_slice(position: float, slices: int, where: str) -> int:
    """Round a fractional slice index to the nearest slice, with near-ties going down.

    Raises:
        DataError: E342 if the position is beyond the series
    """
    if not -0.51 < position < slices - 0.49:
        raise DataError(
            codes.MASK_MISMATCH,
            "a mask lies at a position where the series has no slice",
            where=where,
            fix="give the whole series",
        )
    return max(0, math.floor(position + 0.49))


def _group_contours_by_plane(
    roi: Dataset, geometry: Geometry, structures: Sequence[str], found: FoundStructures
) -> dict[float, list[tuple[Points, bool]]]:
    """Group the closed contours of an RTSTRUCT region by slice position.

    Raises:
        ValueError: if a contour is not finite, or far larger than any image
    """
    planes: dict[float, list[tuple[Points, bool]]] = defaultdict(list)
    for contour in roi.get("ContourSequence") or ():
        kind = contour.ContourGeometricType
        points = _find_indices(np.array(contour.ContourData, np.float64).reshape(-1, 3), geometry)
        # Only closed contours parallel to the slices enclose an area.
        if kind not in ("CLOSED_PLANAR", XOR) or np.ptp(points[:, 0]) > 0.5:
            found.count_outcome(VoxelOutcome.NO_AREA, structures)
            continue
        if not np.ptp(points, axis=0).max() <= 2 * SIDE_CAP:
            raise ValueError("a contour is not finite, or is far larger than any image")
        position = float(points[:, 0].mean())
        found.count_outcome(
            VoxelOutcome.BETWEEN, structures, abs(position - round(position)) > TOLERANCE
        )
        plane = next((own for own in planes if abs(own - position) < TOLERANCE), position)
        planes[plane].append((points, kind == XOR))
    return planes


def _fill_planes(
    planes: dict[float, list[tuple[Points, bool]]],
    structures: Sequence[str],
    found: FoundStructures,
) -> list[Region]:
    """Rasterise the contours of each plane into the nearest slice.

    A contour that encloses no voxel centre gets the nearest voxel. Otherwise a small nodule would
    be missing from the evaluation.
    """
    parts = []
    for position, contours in planes.items():
        k = _find_slice(position, found.shape[0], found.where)
        areas = [(_fill_contour(points, k), is_xor) for points, is_xor in contours]
        parts.append(_combine_areas(areas, structures, found))
        for (points, _), (area, _) in zip(contours, areas, strict=True):
            if not area.size:
                found.count_outcome(VoxelOutcome.TINY, structures)
                centre = np.rint(points[:, 1:].mean(0))
                parts.append(Region.from_mask(np.ones((1, 1, 1), np.bool_), (k, *centre)))
    boxes = sorted((part.box for part in parts if part.size), key=lambda box: box[0].start)
    # Detect skipped slices between areas directly above each other, which are unlikely to be
    # two separate lesions.
    skips = (
        below[0].stop < above[0].start and all(measure_box(intersect_boxes(below[1:], above[1:])))
        for below, above in pairwise(boxes)
    )
    found.count_outcome(VoxelOutcome.SPARSE, structures, any(skips))
    return parts


def _combine_areas(
    areas: Sequence[tuple[Region, bool]], structures: Sequence[str], found: FoundStructures
) -> Region:
    """Combine the filled contours of one plane into a single region.

    A contour inside another is a hole, and so is the overlap of XOR contours (DICOM PS3.3,
    C.8.8.6). Other contours are merged. A contour that is stored twice does not cancel itself.
    """
    box = join_boxes(area.box for area, _ in areas)
    filled = np.zeros(measure_box(box), np.bool_)
    seen = set()
    for area, is_xor in sorted(areas, key=lambda pair: -pair[0].size):
        if (key := (repr(area.box), area.bits.tobytes())) in seen:
            for outcome in (VoxelOutcome.IN_FILE, VoxelOutcome.REPEATED):
                found.count_outcome(outcome, structures, area.size)
            continue
        seen.add(key)
        inside = area.to_mask(box)
        is_crossing = not is_xor and 0 < np.count_nonzero(filled & inside) < area.size
        found.count_outcome(VoxelOutcome.CROSSING, structures, is_crossing)
        filled = filled | inside if is_crossing else filled ^ inside
    return Region.from_mask(filled, [side.start for side in box])


def _fill_contour(points: Points, k: int) -> Region:
    """Return the voxels of slice `k` whose centres lie inside a contour.

    The result is not clipped to the image.
    """
    top, left = np.floor(points[:, 1:].min(0)).astype(int)
    row, column = (points[:, 1:] - (top, left)).T
    next_row = np.roll(row, -1)
    next_column = np.roll(column, -1)
    # Even-odd rule: mark where each pixel row crosses an edge of the contour. A pixel is inside if
    # an odd number of crossings lies to its left.
    crossings = np.zeros((int(row.max()) + 1, int(column.max()) + 3), np.uint8)
    lines = np.arange(len(crossings))[:, None]
    line, edge = np.nonzero((row <= lines) != (next_row <= lines))
    slope = (next_column - column)[edge] / (next_row - row)[edge]
    at = np.ceil(column[edge] + (line - row[edge]) * slope).astype(int)
    np.add.at(crossings, (line, at), 1)
    inside = np.cumsum(crossings, axis=1, dtype=np.uint8) % 2 == 1
    return Region.from_mask(inside[None], (k, top, left))


def _read_frame(dataset: Dataset, frame: int, wanted: Sequence[int]) -> dict[int, tuple[Mask, int]]:
    """Decode a DICOM SEG frame into masks, counting the pixels lost to thresholding."""
    if dataset.SegmentationType == "LABELMAP":
        pixels = dataset.get_stored_frame(frame)
        return {number: (pixels == number, 0) for number in wanted}
    groups = dataset.PerFrameFunctionalGroupsSequence[frame - 1]
    if "SegmentIdentificationSequence" not in groups:
        groups = dataset.SharedFunctionalGroupsSequence[0]
    number = int(groups.SegmentIdentificationSequence[0].ReferencedSegmentNumber)
    if number not in wanted:
        return {}
    pixels = dataset.get_stored_frame(frame)
    highest = dataset.MaximumFractionalValue if dataset.SegmentationType == "FRACTIONAL" else 1
    mask = pixels >= highest / 2
    return {number: (mask, int(np.count_nonzero(pixels) - np.count_nonzero(mask)))}


def _place_frame(
    dataset: Dataset, frame: int, mask: Mask, geometry: Geometry, where: str
) -> Region:
    """Align the mask [rows, columns] of a SEG frame with the voxel grid of the series.

    Raises:
        DataError: E342 unless the frame's pixels coincide with a slice's pixels. The frame may be
            flipped, transposed or of a different size.
    """
    from highdicom.spatial import PixelToReferenceTransformer

    rows, columns = mask.shape
    to_mm = PixelToReferenceTransformer.for_image(dataset, frame_number=frame)
    # Locate three corners of the frame in the series, which gives its position and direction.
    corners = _find_indices(to_mm(np.array([[0, 0], [0, rows], [columns, 0]])), geometry)
    k = _find_slice(corners[0, 0], geometry.shape[0], where)
    whole = np.rint(corners).astype(int)
    sides = whole[1:] - whole[0]  # down the frame, and across it
    if sides[0, 2]:
        mask = mask.T
        sides = sides[::-1]
    fits = np.array_equal(np.abs(sides), [[0, mask.shape[0], 0], [0, 0, mask.shape[1]]])
    if not fits or np.abs(corners - whole).max() > TOLERANCE:
        raise DataError(
            codes.MASK_MISMATCH,
            "the DICOM SEG segments are not on the voxel grid of the series",
            where=where,
            fix="export the segments on the voxel grid of the series",
        )
    # Flip the axes along which the frame runs backwards.
    down = sides[0, 1]
    across = sides[1, 2]
    start = whole[0, 1:] + np.minimum((down + 1, across + 1), 0)
    return Region.from_mask(mask[None, :: np.sign(down), :: np.sign(across)], (k, *start))
