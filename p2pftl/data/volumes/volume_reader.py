"""Read a volume from a file or a DICOM series, and check its values and its geometry."""

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import ClassVar

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.data.cache.decode_cache import PixelDecoder
from p2pftl.data.cohort import Window
from p2pftl.data.dicom.slice_file import open_slices
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.findings import NotASliceError, SkipReason
from p2pftl.data.near_copies import compute_signature
from p2pftl.data.patients import hash_pixels
from p2pftl.data.slice_geometry import PADDING_HU
from p2pftl.data.stored_scan import Rescanner, StoredScan
from p2pftl.data.volumes.dicom_series import read_series
from p2pftl.data.volumes.formats import count_voxels, is_volume_file, read_volume_file
from p2pftl.data.volumes.geometry import INDEX_AFFINE, Affine, Array, Geometry
from p2pftl.data.volumes.grid import allocate_array, find_foreground_box
from p2pftl.data.volumes.itk_files import list_detached_files
from p2pftl.data.volumes.normalisation import normalise_intensities
from p2pftl.data.volumes.pictures import ArrayRow, convert_to_grey, read_picture, round_grey_values
from p2pftl.data.volumes.scales import (
    ADVICE_WITHOUT_HU,
    NORMALISED,
    OTHER,
    SHIFTED,
    guess_intensity_scale,
)
from p2pftl.data.volumes.signature import compute_volume_signature

# Peak memory of decoding: measured 4.4 for int16, and 19.6 for a volume and a mask of float64.
BYTES_PER_VOXEL = 20
MAX_NORMALISED = 32  # z-scores and most masks stay within this of 0, and no CT does
# Plausible range of a volume's longest side.
MIN_EXTENT_MM = 3.0
MAX_EXTENT_MM = 3000.0
_UNEVEN = SkipReason(codes.IMAGE_CONVERTED, "resampled: their slices are unevenly spaced")
_TILTED = SkipReason(codes.IMAGE_CONVERTED, "resampled: their slices are tilted (a sheared grid)")
_NOT_FINITE = SkipReason(codes.IMPLAUSIBLE_HU, "filled: NaN and infinite values are background")


@dataclass(frozen=True)
class VolumeFiles:
    """The file paths of one volume and its masks.

    This object is sent to the twins, so it holds no header values.

    Attributes:
        file: path of the volume file or picture, or None for a DICOM series
        slices: file and frame of each DICOM slice, in order of position
        channel: index of the volume to read if the file has several
        masks: format of each mask file: "volume file", "picture", "RTSTRUCT" or "SEG"
        structures: names of the structures to use, or empty for all
        mask_places: for each mask, the position of its file or folder in the user's list
        mask_names: for each mask of a picture, the structure that its path names, or ""
        row: the place of a picture in an .npz file
        mask_values: each value of the label maps with its names, if the table lists them
        undrawn: the value of the voxels that nobody has drawn, "skipped" or ""; see `undrawn`
    """

    where: str
    file: Path | None = field(default=None, repr=False)
    slices: tuple[tuple[Path, int], ...] = field(default=(), repr=False)
    channel: int | None = None
    masks: Mapping[Path, str] = field(default_factory=dict, repr=False)
    structures: tuple[str, ...] = ()
    mask_places: tuple[int, ...] = ()
    mask_names: tuple[str, ...] = field(default=(), repr=False)
    row: ArrayRow | None = None
    mask_values: tuple[tuple[int, str], ...] = ()
    undrawn: str = ""

    @property
    def is_picture(self) -> bool:
        """Whether the volume has grey values and pixels, instead of HU and mm."""
        return self.file is not None and not is_volume_file(self.file)

    @property
    def paths(self) -> list[Path]:
        return [self.file] if self.file else [*dict.fromkeys(path for path, _ in self.slices)]

    def read_first_header(self) -> SliceHeader:
        """Read the header of the first slice of a series."""
        path, frame = self.slices[0]
        with open_slices(path, self.where) as (headers, _):
            return headers[frame]


class VolumeDecoder[Facts](PixelDecoder[VolumeFiles, Facts]):
    """Base of decoders that read a volume and its masks."""

    task: ClassVar[str] = "volumes"

    def list_files(self, item: VolumeFiles) -> Sequence[Path]:
        files = [*item.paths, *item.masks]
        return [*files, *(voxels for file in files for voxels in list_detached_files(file))]

    def describe_item(self, item: VolumeFiles) -> str:
        frames = [frame for _, frame in item.slices]
        return repr(
            (
                frames,
                item.channel,
                item.structures,
                item.mask_places,
                item.mask_names,
                item.row,
                item.mask_values,
                item.undrawn,
            )
        )

    def estimate_memory(self, item: VolumeFiles) -> int:
        """Estimate the peak bytes from the volume's header, because files compress unevenly."""
        with suppress(DataError):  # `decode` reports the fault
            if item.slices:
                header = item.read_first_header()
                return BYTES_PER_VOXEL * len(item.slices) * header.rows * header.columns
            if not item.is_picture:
                return BYTES_PER_VOXEL * count_voxels(item.paths[0], item.where)
        return 0


@dataclass(frozen=True)
class VolumeMetadata:
    """The geometry, intensity scale and warnings found while reading one volume.

    Attributes:
        scale: the guessed intensity scale, one of `scales.SCALES`, or `scales.NORMALISED`
        fingerprints: hashes for detecting duplicates, one per DICOM slice or other file
        signature: see `compute_volume_signature`, for detecting near copies
        reasons: warnings about the whole volume
        slice_reasons: warnings about DICOM slices, with one entry per affected slice
        grey_range: lowest and highest stored value of a picture, or None for a CT volume
    """

    geometry: Geometry
    scale: str
    fingerprints: tuple[bytes, ...] = field(repr=False)
    signature: bytes = field(repr=False)
    reasons: tuple[SkipReason, ...]
    slice_reasons: tuple[SkipReason, ...]
    grey_range: tuple[int, int] | None = None

    @property
    def checksum(self) -> bytes:
        """A hash of the volume's voxel values and geometry."""
        return hashlib.sha256(repr((self.fingerprints, self.geometry)).encode()).digest()


def read_volume(files: VolumeFiles, *, normalise: bool = False) -> tuple[Array, VolumeMetadata]:
    """Read a volume in HU, or a picture in grey values, on its original voxel grid.

    `VolumeFinder.check_volumes` reports the warnings in the returned metadata.

    Args:
        normalise: whether to convert values of any scale to grey levels, see `normalisation`. The
            fingerprints remain those of the stored values, by which a live site knows its cases.

    Returns:
        [slices, rows, columns] int16 HU, memory-mapped if large, and the volume's metadata

    Raises:
        DataError: E3xx; E320 for values that cannot be HU, E341 for an implausible physical size
    """
    if files.is_picture:
        return _read_picture_as_volume(files, normalise)
    reasons: list[SkipReason] = []
    slice_reasons: list[SkipReason] = []
    if files.file:
        voxels, affine, reasons = read_volume_file(files.file, files.where, files.channel)
        geometry = Geometry.from_affine(affine, voxels.shape)
        hu, largest, changes = _convert_to_hu(voxels, files.where)
        reasons += changes
        if largest < MAX_NORMALISED and not normalise:
            raise _make_not_hu_error(files.where)
        values = normalise_intensities(voxels, files.where) if normalise else hu
        # Volumes that were rounded to 0, or clipped, would pass for copies of each other.
        fingerprints = [_hash_upright(hu if MAX_NORMALISED <= largest < 2**15 else values, affine)]
    else:
        hu, geometry, fingerprints, slice_reasons = read_series(files.slices, files.where)
        if not fingerprints:
            raise NotASliceError(
                codes.CONSTANT_IMAGE, "the whole series is blank", where=files.where
            )
        values = normalise_intensities(hu, files.where) if normalise else hu
    _check_extent(geometry, files.where)
    if not geometry.is_evenly_spaced:
        reasons.append(_UNEVEN)
    if geometry.is_tilted:
        reasons.append(_TILTED)
    return values, VolumeMetadata(
        geometry,
        NORMALISED if normalise else guess_intensity_scale(hu),
        tuple(fingerprints),
        compute_volume_signature(values, geometry.affine),
        tuple(reasons),
        tuple(slice_reasons),
    )


def _read_picture_as_volume(files: VolumeFiles, normalise: bool) -> tuple[Array, VolumeMetadata]:
    pixels, reasons = read_picture(files.paths[0], files.row, files.where)
    if normalise:
        values = grey = normalise_intensities(convert_to_grey(pixels), files.where)
        with suppress(DataError):  # values that cannot be rounded have no other fingerprint
            grey = round_grey_values(pixels, files.where)
    else:
        values = grey = round_grey_values(pixels, files.where)
    if not np.isfinite(pixels).all():
        reasons.append(_NOT_FINITE)
    limits = int(grey.min()), int(grey.max())
    # A live site must recognise a picture that the source `images` has read before.
    stored = grey.squeeze().astype(np.uint8 if limits[0] >= 0 and limits[1] <= 255 else np.int32)
    signature = compute_signature(stored) if len(grey) == 1 else compute_volume_signature(grey)
    geometry = Geometry.from_affine(INDEX_AFFINE, grey.shape)
    fingerprints = (hash_pixels(stored),)
    return values, VolumeMetadata(geometry, OTHER, fingerprints, signature, (*reasons,), (), limits)


def find_network_box(voxels: Array, files: VolumeFiles, window: Window) -> tuple[slice, ...]:
    """Return the part that is segmented: a whole picture, or a CT without its black borders."""
    return find_foreground_box(voxels, -np.inf if files.is_picture else window[0] - window[1] / 2)


def describe_volume_scan(files: VolumeFiles, facts: VolumeMetadata) -> StoredScan:
    """Return the settings of a volume's axial slices, by its geometry and its first header.

    Raises:
        ScenarioError: E336 if the voxels are not CT numbers
    """
    if facts.scale == NORMALISED or (facts.scale == OTHER and files.file):
        problem = "volumes whose values are not CT numbers cannot be rescanned"
        raise ScenarioError(
            codes.NEEDS_HU_AND_SPACING, problem, fix="give the CT in HU, with a fixed window"
        )
    steps = np.linalg.norm(facts.geometry.affine[:3, :3], axis=0).tolist()
    slice_mm = steps.pop(_find_table_axis(facts.geometry))
    scan = StoredScan(slice_mm=slice_mm)
    if files.slices:
        scan = files.read_first_header().scan
    return replace(scan, spacing=(steps[0], steps[1]))


def rescan_volume(
    hu: Array, files: VolumeFiles, facts: VolumeMetadata, rescan: Rescanner | None
) -> Array:
    """Rescan each axial slice of the result of `read_volume`, unless `rescan` is None."""
    if rescan is None:
        return hu
    scan = describe_volume_scan(files, facts)
    shift = -PADDING_HU if facts.scale == SHIFTED else 0
    axis = _find_table_axis(facts.geometry)
    result = allocate_array(hu.shape, np.int16)
    for old, new in zip(np.moveaxis(hu, axis, 0), np.moveaxis(result, axis, 0), strict=True):
        new[:] = np.rint(rescan.apply(old.astype(np.float32) - shift, scan)) + shift
    return result


def _find_table_axis(geometry: Geometry) -> int:
    """Return the axis of a volume that runs most nearly from feet to head."""
    axes = geometry.affine[:3, :3]
    return int(np.argmax(np.abs(axes[2]) / np.linalg.norm(axes, axis=0)))


def _convert_to_hu(voxels: Array, where: str) -> tuple[Array, float, list[SkipReason]]:
    """Round the values of a volume file to int16, slice by slice.

    Returns:
        The rounded values, the largest absolute value before rounding, and warnings

    Raises:
        DataError: E332, a NotASliceError, if all values are equal
    """
    hu = allocate_array(voxels.shape, np.int16)
    low = np.inf
    high = -np.inf
    is_filled = False
    for k, image in enumerate(voxels):
        values = image.astype(np.float32)
        finite = np.isfinite(image)
        low = values.min(initial=low, where=finite)
        high = values.max(initial=high, where=finite)
        is_filled |= not finite.all()
        hu[k] = np.where(finite, np.rint(values.clip(-(2**15), 2**15 - 1)), PADDING_HU)
    if high <= low:
        raise NotASliceError(
            codes.CONSTANT_IMAGE,
            "every voxel has the same value, so the volume is blank",
            where=where,
        )
    return hu, max(-low, high), [_NOT_FINITE] if is_filled else []


def _make_not_hu_error(where: str) -> DataError:
    problem = (
        f"the voxel values cannot be HU, as all are within {MAX_NORMALISED} of 0"
        " (scaled to 0..1, z-scored or a mask?)"
    )
    fix = f"give a CT in HU, as it was before any normalisation; {ADVICE_WITHOUT_HU}"
    return DataError(codes.NOT_HOUNSFIELD, problem, where=where, fix=fix)


def _hash_upright(hu: Array, affine: Affine) -> bytes:
    """Hash a volume's voxels in a canonical orientation, to detect reoriented copies."""
    from nibabel.orientations import apply_orientation, io_orientation

    checksum = hashlib.sha256()
    upright = apply_orientation(hu, io_orientation(affine))  # type: ignore[no-untyped-call]
    for image in upright.T:
        checksum.update(np.ascontiguousarray(image).data)
    return checksum.digest()


def _check_extent(geometry: Geometry, where: str) -> None:
    """Raise E341 if a volume's physical size is implausible, which suggests a wrong unit."""
    extent = (np.linalg.norm(geometry.affine[:3, :3], axis=0) * geometry.shape).max()
    if not MIN_EXTENT_MM <= extent <= MAX_EXTENT_MM:
        raise DataError(
            codes.INVALID_VOLUME,
            "the volume's longest side is implausible, so the unit of length is wrong: "
            f"{extent:.3g} mm",
            where=where,
            fix="correct the voxel sizes, or xyzt_units of a NIfTI file",
        )
