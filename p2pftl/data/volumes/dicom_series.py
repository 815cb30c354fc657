"""Reader for DICOM series as volumes."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import ClassVar

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cache.decode_cache import DecodedItem, FileDecoder, ListedFile
from p2pftl.data.dicom.decoders import fingerprint_slice
from p2pftl.data.dicom.dicom_file import read_elements
from p2pftl.data.dicom.elements import DicomElements
from p2pftl.data.dicom.pixels import read_hounsfield
from p2pftl.data.dicom.slice_file import open_slices
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.findings import NotASliceError, SkipReason
from p2pftl.data.slice_geometry import PADDING_HU
from p2pftl.data.volumes.geometry import Array, Geometry
from p2pftl.data.volumes.grid import allocate_array

MIN_GAP_MM = 0.01
# Gaps as multiples of the typical slice distance. One missing slice gives a warning, and two in a
# row give an error.
WIDE_GAP = 1.5
MAX_GAP = 2.5
MAX_COSINE_DIFFERENCE = 1e-3

KIND_TAGS = (
    "Modality",
    "SeriesInstanceUID",
    "ReferencedSeriesSequence",
    "ReferencedFrameOfReferenceSequence",
)
_BLANK = SkipReason(
    codes.CONSTANT_IMAGE, "filled: every pixel has the same value, and is shown as air"
)
_AFTER_GAP = SkipReason(
    codes.INCONSISTENT_SERIES, "follow a gap where a slice seems to be missing; it is interpolated"
)


@dataclass(frozen=True)
class FileKind:
    """A file's type (NIfTI or a DICOM modality) and the DICOM series that it belongs to.

    Attributes:
        name: "volume file", or the modality of a DICOM file, or "" for any other file
        references: SeriesInstanceUIDs to which an RTSTRUCT or SEG refers
    """

    name: str = ""
    series: str = field(default="", repr=False)
    references: frozenset[str] = field(default=frozenset(), repr=False)


@dataclass(frozen=True)
class KindDecoder(FileDecoder[FileKind]):
    """Decoder that identifies a DICOM file that has no usable CT slice, such as a mask."""

    types: ClassVar[tuple[type, ...]] = (FileKind,)

    def decode(self, item: ListedFile) -> DecodedItem[FileKind]:
        return DecodedItem(identify_dicom_file(item.path))


def identify_dicom_file(path: Path) -> FileKind:
    """Return a DICOM file's modality, series and referenced series, without reading pixels."""
    with suppress(DataError):
        header = read_elements(path, "", *KIND_TAGS)
        modality = header.get_text("Modality")
        series = header.get_text("SeriesInstanceUID")
        return FileKind(modality, series, find_referenced_series_uids(header))
    return FileKind()


def read_series(
    slices: Sequence[tuple[Path, int]], where: str
) -> tuple[Array, Geometry, list[bytes], list[SkipReason]]:
    """Read a volume from DICOM slices, given as (file, frame) in order of position.

    Blank slices are filled with air.

    Returns:
        [slices, rows, columns] int16 HU, memory-mapped if large; their geometry; the fingerprint of
        each slice that is not blank; and warnings about changed or suspicious slices.

    Raises:
        DataError: E310..E323; E341 if the slices no longer form a volume
    """
    headers: list[SliceHeader] = []
    fingerprints = []
    reasons = list[SkipReason]()
    for path, places in groupby(slices, key=itemgetter(0)):
        with open_slices(path, where) as (present, data):
            for _, frame in places:
                if frame >= len(present):
                    raise make_files_changed_error(where)
                headers.append(header := present[frame])
                # The first slice determines the shape of the volume.
                if len(headers) == 1:
                    hu = allocate_array((len(slices), *_measure_shape(header)), np.int16)
                elif _measure_shape(header) != hu.shape[1:]:
                    raise make_files_changed_error(where)
                try:
                    image, changes = read_hounsfield(header, data, where)
                except NotASliceError:
                    hu[len(headers) - 1] = PADDING_HU
                    reasons.append(_BLANK)
                    continue
                hu[len(headers) - 1] = np.rint(image)
                reasons += changes
                fingerprints.append(fingerprint_slice(image, header, path))
    if explain_invalid_series(headers):
        raise make_files_changed_error(where)
    reasons += [_AFTER_GAP] * int((_measure_gaps(headers) > WIDE_GAP).sum())
    return hu, _compute_geometry(headers), fingerprints, reasons


def _measure_shape(header: SliceHeader) -> tuple[int, int]:
    """Return the rows and columns of a slice in the standard orientation."""
    if header.reorientation.transpose:
        return header.columns, header.rows
    return header.rows, header.columns


def make_files_changed_error(where: str) -> DataError:
    """Build the error for a volume whose files have changed since they were listed."""
    problem = "the volume's files have changed since the start of the run"
    return DataError(codes.INVALID_VOLUME, problem, where=where, fix="run again")


def _compute_geometry(slices: Sequence[SliceHeader]) -> Geometry:
    """Return the geometry of sorted slices in the standard orientation."""
    first = slices[0]
    assert first.orientation
    assert first.spacing
    corners = np.array([header.corner for header in slices], np.float64)
    steps = np.reshape(first.orientation, (2, 3))[::-1] * np.reshape(first.spacing, (2, 1))
    # Apply the transposition and flips that `read_hounsfield` applies to the pixels.
    orientation = first.reorientation
    shape = _measure_shape(first)
    if orientation.transpose:
        steps = steps[::-1]
    flips = (orientation.flip_rows, orientation.flip_columns)
    for step, size, flip in zip(steps, shape, flips, strict=True):
        if flip:
            corners += (size - 1) * step
            step *= -1
    return Geometry.from_corners(corners, steps, (len(slices), *shape))


def _measure_gaps(slices: Sequence[SliceHeader]) -> Array:
    """Return the gaps between sorted slices relative to the local spacing, [slices - 1].

    The local spacing is the median of the five nearest gaps, or the larger thickness of the two
    slices if that is greater. A change from thin to thick slices therefore does not look like a
    missing slice.
    """
    gaps = np.diff(_compute_geometry(slices).positions)
    nearest = sliding_window_view(np.pad(gaps, 2, constant_values=gaps.min()), 5)
    thicknesses = sliding_window_view([header.thickness or 0.0 for header in slices], 2)
    return np.asarray(gaps / np.maximum(np.median(nearest, axis=1), thicknesses.max(1)))


def explain_invalid_series(slices: Sequence[SliceHeader]) -> str:
    """Return the reason why sorted slices do not form a volume, or "" if they do."""
    if len(slices) < 2:
        return "the series has a single slice"
    if not all(header.orientation and header.spacing and header.corner for header in slices):
        return "some slices have no position, orientation or pixel spacing"
    if len({(header.rows, header.columns, header.spacing) for header in slices}) > 1:
        return "the slices have different sizes or pixel spacings"
    cosines = np.array([header.orientation for header in slices])
    if np.ptp(cosines, axis=0).max() > MAX_COSINE_DIFFERENCE:
        return "the slices have different orientations"
    if np.diff(_compute_geometry(slices).positions).min() < MIN_GAP_MM:
        return "several slices lie at the same position"
    if _measure_gaps(slices).max() > MAX_GAP:
        return "several slices in a row are missing"
    return ""


def find_referenced_series_uids(header: DicomElements) -> frozenset[str]:
    """Return the SeriesInstanceUIDs to which an RTSTRUCT or SEG refers."""
    items = [*header.get_sequence_items("ReferencedSeriesSequence")]  # SEG
    for frame in header.get_sequence_items("ReferencedFrameOfReferenceSequence"):  # RTSTRUCT
        for study in frame.get_sequence_items("RTReferencedStudySequence"):
            items += study.get_sequence_items("RTReferencedSeriesSequence")
    return frozenset(item.get_text("SeriesInstanceUID") for item in items) - {""}
