"""Resample volumes between their original voxels and the network's regular grid.

CT slices can be tilted or unevenly spaced, but a network needs a regular grid. `choose_grid` keeps
one plane of the grid parallel to the slices. Resampling can therefore work slice by slice, and a
large volume need not be in memory. Images are interpolated linearly, and label maps by nearest
neighbour.

Example: 100 axial slices of 1.5 mm, with 300 x 300 pixels of 1 mm, span 150 x 300 x 300 mm. At a
spacing of 3 mm the grid has 50 x 100 x 100 voxels and the same centre.
"""

import math
import tempfile
from dataclasses import dataclass
from functools import lru_cache
from itertools import permutations, product

import numpy as np
from numpy.typing import DTypeLike

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.data.cache.entry_file import create_temporary_memmap
from p2pftl.data.slice_geometry import PADDING_HU
from p2pftl.data.volumes.geometry import Affine, Array, Geometry, Shape, Vector

# Larger arrays are memory-mapped from a temporary file, so that the system can page them out.
MEMORY_CAP = 64 * 2**20  # bytes
_MAX_SUBDIVISION = 4  # grid planes per typical slice; one very thin slice must not inflate the grid
_DIGITS = 6  # decimals kept of an index, so that float noise cannot break a tie between voxels


@dataclass(frozen=True)
class Grid:
    """A regular voxel grid over a crop of a volume.

    The axes point to the patient's head, back and left.

    Attributes:
        affine: rows of the affine [4, 4] from grid indices to mm
        limits: start and stop of the crop along each axis of the volume
    """

    shape: Shape
    affine: tuple[Vector, ...]
    limits: tuple[tuple[int, ...], ...]

    @property
    def crop_box(self) -> tuple[slice, ...]:
        """The part of the volume that the grid covers."""
        return tuple(slice(*limit) for limit in self.limits)


def choose_grid(geometry: Geometry, box: tuple[slice, ...], spacing: Vector | None) -> Grid:
    """Build a regular grid that covers the crop `box` of a volume, see `find_foreground_box`.

    One plane of the grid is parallel to the slices, so that an oblique scan is not rotated. The
    shear of tilted slices is undone.

    Args:
        spacing: voxel spacing of the grid in mm, or None to use the pixel size and the thickness of
            the thin slices
    """
    part = geometry.crop(box)
    normal = part.normal
    steps = np.array([part.row_step, part.column_step])
    across = steps[1] / np.linalg.norm(steps[1])
    axes = np.array([normal, np.cross(normal, across), across])
    # Order and flip the axes so that they point most nearly to the head, back and left.
    order = max(permutations(range(3)), key=lambda o: np.abs(axes[o, (2, 1, 0)]).sum())
    axes = axes[list(order)] * np.where(axes[order, (2, 1, 0)] < 0, -1, 1)[:, None]
    if spacing is None:
        thin = max(min(part.thicknesses), np.median(part.thicknesses) / _MAX_SUBDIVISION)
        spacing = tuple(np.array([thin, *np.linalg.norm(steps, axis=1)])[list(order)])
    # Find the extent along these axes from the eight corners of each slice.
    outline = np.array(list(product(*((-0.5, size - 0.5) for size in part.shape[1:])))) @ steps
    faces = [part.corners + np.outer(part.thicknesses, side * normal) for side in (-0.5, 0.5)]
    points = (np.concatenate(faces)[:, None] + outline).reshape(-1, 3) @ axes.T
    low = points.min(0)
    high = points.max(0)
    shape = np.maximum(1, np.rint(np.round((high - low) / spacing, _DIGITS))).astype(int)
    # Centre the grid on that extent.
    affine = np.eye(4)
    affine[:3, :3] = axes.T * spacing
    affine[:3, 3] = (low + high - (shape - 1) * spacing) / 2 @ axes
    limits = tuple(side.indices(size)[:2] for side, size in zip(box, geometry.shape, strict=True))
    return Grid(tuple(shape.tolist()), tuple(map(tuple, affine.tolist())), limits)


def find_foreground_box(volume: Array, lowest: float) -> tuple[slice, ...]:
    """Return the bounding box of the voxels above `lowest`, or the whole volume if none is.

    The volume is processed slice by slice, so that large arrays need not be in memory.
    """
    inside = [np.zeros(size, np.bool_) for size in volume.shape]
    for k, image in enumerate(volume):
        counts = image > lowest
        inside[0][k] = counts.any()
        inside[1] |= counts.any(1)
        inside[2] |= counts.any(0)
    limits = [np.flatnonzero(axis) for axis in inside]
    return tuple(slice(found[0], found[-1] + 1) if len(found) else slice(None) for found in limits)


def reorient(array: Array, affine: Affine, grid: Affine, shape: Shape) -> Array | None:
    """Transpose and flip `array` to match another grid, or return None if that is impossible."""
    matrix = np.linalg.solve(grid, affine)  # index in `array` -> index on the grid
    steps = np.rint(matrix[:3, :3]).astype(int)
    # Each axis of the array must map to exactly one axis of the grid.
    if not (np.abs(steps).sum(0) == 1).all() or not (np.abs(steps).sum(1) == 1).all():
        return None
    # The first and last voxels must land on the matching corners of the grid.
    corners = np.array([[0, 0, 0], np.subtract(array.shape, 1)])
    found = corners @ matrix[:3, :3].T + matrix[:3, 3]
    order = np.abs(steps).argmax(1)
    signs = steps.sum(1)
    last = np.subtract(shape, 1)
    expected = np.stack([np.where(signs > 0, 0, last), np.where(signs > 0, last, 0)])
    if np.abs(found - expected).max() > 0.1 or array.transpose(order).shape != tuple(shape):
        return None
    return array.transpose(order)[tuple(slice(None, None, int(sign)) for sign in signs)]


def pad_to_grid(array: Array, affine: Affine, grid: Affine, shape: Shape) -> tuple[Array, Affine]:
    """Pad a cropped mask with zeros to the extent of a grid, and return it with its affine."""
    corners = np.array([[0, 0, 0, 1], [*np.subtract(shape, 1), 1]]).T
    indices = np.rint(np.linalg.solve(affine, grid @ corners)[:3]).astype(int)
    widths = np.transpose([-indices.min(1), indices.max(1) + 1 - array.shape])
    if widths.min() < 0 or sorted(widths.sum(1) + array.shape) != sorted(shape):
        return array, affine  # not a part of the grid, as `reorient` will find
    moved = affine.copy()
    moved[:, 3] = affine @ [*indices.min(1), 1]
    return np.pad(array, widths), moved


def resample_image(hu: Array, geometry: Geometry, grid: Grid) -> Array:
    """Resample a volume to a grid by linear interpolation, filling unscanned areas with air.

    Returns:
        int16 HU (int32 if `hu` is) in the shape of the grid, memory-mapped if large
    """
    image = allocate_array(grid.shape, np.int32 if hu.dtype == np.int32 else np.int16)
    source = geometry.crop(grid.crop_box)
    planes, target = _view_as_slices(image, grid, source)
    hu = hu[grid.crop_box]
    scanned = np.ones(source.shape[1:], np.uint8)

    @lru_cache(maxsize=2)
    def interpolate(j: int) -> Array:  # all planes of the grid have the same pixels
        inside = _sample_slice(scanned, source, j, target, 0, mode="grid-constant")
        return np.where(inside, _sample_slice(hu[j], source, j, target, 0, order=1), PADDING_HU)

    for k, position in enumerate(_match_slices(source, target)):
        before = interpolate(math.floor(position))
        weight = position % 1
        planes[k] = np.rint(before + weight * (interpolate(math.ceil(position)) - before))
    return image


def resample_labels(labels: Array, geometry: Geometry, grid: Grid) -> Array:
    """Resample a label map from a volume's voxels to a grid, by nearest neighbour.

    Returns:
        An array of the same dtype in the shape of the grid, memory-mapped if large
    """
    result = allocate_array(grid.shape, labels.dtype)
    source = geometry.crop(grid.crop_box)
    planes, target = _view_as_slices(result, grid, source)
    _copy_nearest(labels[grid.crop_box], source, planes, target, "grid-constant")
    return result


def restore_labels(labels: Array, grid: Grid, geometry: Geometry) -> Array:
    """Resample a label map from a grid back to the volume's voxels, by nearest neighbour.

    Returns:
        An array of the same dtype in the shape of the volume, 0 outside `grid.box`; memory-mapped
        if large
    """
    result = allocate_array(geometry.shape, labels.dtype)
    target = geometry.crop(grid.crop_box)
    planes, source = _view_as_slices(labels, grid, target)
    _copy_nearest(planes, source, result[grid.crop_box], target, "nearest")
    return result


def _view_as_slices(array: Array, grid: Grid, like: Geometry) -> tuple[Array, Geometry]:
    """Transpose a volume so that it is sliced along the same axis as a reference volume."""
    affine = np.array(grid.affine)
    first = int(np.abs(like.normal @ affine[:3, :3]).argmax())
    order = [first, *(axis for axis in range(3) if axis != first)]
    view = array.transpose(order)
    return view, Geometry.from_affine(affine[:, [*order, 3]], view.shape)


def _match_slices(source: Geometry, target: Geometry) -> list[float]:
    """Return the position of each target slice as a fractional slice index of the source."""
    indices = source.to_slice_coordinates(np.array(target.corners)).round(_DIGITS)
    return list(indices.clip(0, source.shape[0] - 1).tolist())


def _copy_nearest(labels: Array, source: Geometry, out: Array, target: Geometry, mode: str) -> None:
    """Resample `labels` into the zeroed array `out` by nearest neighbour, slice by slice."""
    for k, position in enumerate(_match_slices(source, target)):
        j = int(position + 0.5)
        if labels[j].any():
            out[k] = _sample_slice(labels[j], source, j, target, k, mode=mode)


def _sample_slice(
    image: Array,
    source: Geometry,
    j: int,
    target: Geometry,
    k: int,
    order: int = 0,
    mode: str = "nearest",
) -> Array:
    """Resample slice `j` of `source` onto the pixels of slice `k` of `target`.

    `order` and `mode` are passed to `scipy.ndimage.affine_transform`.
    """
    from scipy import ndimage

    points = np.array([(0, 0, 0), target.row_step, target.column_step]) + target.corners[k]
    pixels = source.to_pixel_coordinates(points, j)
    matrix = (pixels[1:] - pixels[0]).T.round(_DIGITS)
    offset = pixels[0].round(_DIGITS)
    dtype = np.float32 if order else image.dtype
    return np.asarray(
        ndimage.affine_transform(image, matrix, offset, target.shape[1:], dtype, order, mode)
    )


def copy_centred(array: Array, target: Array) -> None:
    """Copy `array` into the centre of `target`, cropping any axis that does not fit."""
    common = np.minimum(array.shape, target.shape)

    def select_middle(shape: Shape) -> tuple[slice, ...]:
        starts = (shape - common) // 2
        return tuple(map(slice, starts, starts + common, strict=True))

    target[select_middle(target.shape)] = array[select_middle(array.shape)]


def allocate_array(shape: Shape, dtype: DTypeLike) -> Array:
    """Return a working array of zeros, memory-mapped from a temporary file if it is large.

    Raises:
        UsageError: E509 if the disk is full. This is not a DataError, so that `broken: skip` does
            not mistake it for a bad file.
    """
    if math.prod(shape) * np.dtype(dtype).itemsize <= MEMORY_CAP:
        return np.zeros(shape, dtype)
    try:
        return create_temporary_memmap(shape, dtype)
    except OSError:
        problem = "not enough temporary disk space for a large volume"
        fix = "free some space, or set TMPDIR"
        raise UsageError(codes.DISK_FULL, problem, where=tempfile.gettempdir(), fix=fix) from None
