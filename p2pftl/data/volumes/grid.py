"""Voxel grids in space, and resampling from one to another.

An affine [4, 4] converts voxel indices to mm in the coordinates of DICOM: to the patient's left, to
the back, and to the head.
"""

from __future__ import annotations

import math
import tempfile
from itertools import permutations
from typing import Any

import numpy as np
import numpy.typing as npt

Affine = npt.NDArray[np.float64]
Array = npt.NDArray[Any]
Shape = tuple[int, ...]

# larger arrays lie in a file without a name, so that the system can take them out of memory
MEMORY_CAP = 64 * 2**20  # bytes


def choose_grid(
    affine: Affine, shape: Shape, spacing: tuple[float, float, float]
) -> tuple[Affine, Shape]:
    """Return affine and shape of a grid over the same volume, whose axes go up, back and left.

    The axes stay parallel to those of the given grid, so that a tilted scan is not rotated.

    Args:
        spacing: distance of the voxels of the new grid along its axes in mm
    """
    lengths = np.linalg.norm(affine[:3, :3], axis=0)
    directions = affine[:3, :3] / lengths
    # the axis of the given grid that is nearest to head, back and left
    nearest = max(
        permutations(range(3)),
        key=lambda order: sum(abs(directions[2 - i, axis]) for i, axis in enumerate(order)),
    )
    grid, sizes = np.eye(4), []
    for i, axis in enumerate(nearest):
        sizes.append(max(1, round(shape[axis] * lengths[axis] / spacing[i])))
        grid[:3, i] = directions[:, axis] * np.sign(directions[2 - i, axis]) * spacing[i]
    centre = affine[:3, :3] @ _centre(shape) + affine[:3, 3]
    grid[:3, 3] = centre - grid[:3, :3] @ _centre(sizes)
    return grid, tuple(sizes)


def find_box(volume: Array, mask: Array, lowest: float) -> tuple[slice, ...]:
    """Return the smallest box with all voxels above `lowest` or in the mask; all if none is.

    It works slice by slice, so that large arrays need not be in memory.
    """
    inside = [np.zeros(size, np.bool_) for size in volume.shape]
    for k, (image, labels) in enumerate(zip(volume, mask, strict=True)):
        counts = (image > lowest) | (labels > 0)
        inside[0][k] = counts.any()
        inside[1] |= counts.any(1)
        inside[2] |= counts.any(0)
    limits = [np.flatnonzero(axis) for axis in inside]
    return tuple(slice(found[0], found[-1] + 1) if len(found) else slice(None) for found in limits)


def shift_affine(affine: Affine, box: tuple[slice, ...]) -> Affine:
    """Return the affine of the part `box` of an array."""
    shifted = affine.copy()
    shifted[:3, 3] += affine[:3, :3] @ [part.start or 0 for part in box]
    return shifted


def reorient(array: Array, affine: Affine, grid: Affine, shape: Shape) -> Array | None:
    """Return a view of `array` on another grid, None if the grids do not have the same voxels."""
    matrix = np.linalg.solve(grid, affine)  # index in `array` -> index on the grid
    steps = np.rint(matrix[:3, :3]).astype(int)
    if not (np.abs(steps).sum(0) == 1).all() or not (np.abs(steps).sum(1) == 1).all():
        return None
    corners = np.array([[0, 0, 0], np.subtract(array.shape, 1)])
    found = corners @ matrix[:3, :3].T + matrix[:3, 3]
    order = np.abs(steps).argmax(1)
    signs = steps.sum(1)
    last = np.subtract(shape, 1)
    expected = np.stack([np.where(signs > 0, 0, last), np.where(signs > 0, last, 0)])
    if np.abs(found - expected).max() > 0.1 or array.transpose(order).shape != tuple(shape):
        return None
    return array.transpose(order)[tuple(slice(None, None, int(sign)) for sign in signs)]


def resample(array: Array, affine: Affine, grid: Affine, shape: Shape, dtype: Any) -> Array:
    """Resample an array to a grid of `choose_grid`: images linearly, masks by the nearest voxel.

    It works slice by slice, so that large arrays need not be in memory.

    Args:
        array: values on the grid of `affine`
        grid: affine of the result
        shape: shape of the result
        dtype: dtype of the result: int16 for an image, uint8 for a mask

    Returns:
        An array, memory-mapped if it is large
    """
    matrix = np.linalg.solve(affine, grid)  # index in the result -> index in `array`
    order = np.abs(matrix[:3, :3]).argmax(0)  # the axes of both are parallel
    array = array.transpose(order)
    slices, rows, columns = (
        np.clip(matrix[axis, i] * np.arange(shape[i]) + matrix[axis, 3], 0, array.shape[i] - 1)
        for i, axis in enumerate(order)
    )
    result = allocate(shape, dtype)
    if dtype == np.uint8:
        nearest = np.ix_(np.rint(rows).astype(int), np.rint(columns).astype(int))
        for k, position in enumerate(np.rint(slices).astype(int)):
            result[k] = array[position][nearest]
        return result
    for k, position in enumerate(slices):
        image = _interpolate(array, np.array([position]))[0]
        image = _interpolate(_interpolate(image, rows).T, columns).T
        result[k] = np.rint(image)
    return result


def _interpolate(array: Array, positions: npt.NDArray[np.float64]) -> Array:
    """Interpolate linearly along the first axis, at positions from 0 to its last index."""
    before = positions.astype(int)
    after = np.minimum(before + 1, len(array) - 1)
    weight = (positions - before).astype(np.float32).reshape(-1, *[1] * (array.ndim - 1))
    interpolated: Array = array[before] * (1 - weight) + array[after] * weight
    return interpolated


def copy_centred(array: Array, target: Array) -> None:
    """Copy the middle of `array` to the middle of `target`, as much as fits along each axis."""
    common = np.minimum(array.shape, target.shape)

    def select_middle(shape: Shape) -> tuple[slice, ...]:
        starts = (shape - common) // 2
        return tuple(map(slice, starts, starts + common))

    target[select_middle(target.shape)] = array[select_middle(array.shape)]


def allocate(shape: Shape, dtype: Any) -> Array:
    """Return an array of zeros, memory-mapped if it is large."""
    if math.prod(shape) * np.dtype(dtype).itemsize <= MEMORY_CAP:
        return np.zeros(shape, dtype)
    with tempfile.TemporaryFile() as file:  # the mapping outlives the file, which has no name
        return np.memmap(file, dtype, "w+", shape=tuple(shape))


def _centre(shape: Any) -> Any:
    return (np.asarray(shape) - 1) / 2
