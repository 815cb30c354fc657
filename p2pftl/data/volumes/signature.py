"""Reduce a volume to one image of its texture, for the search in `near_copies`."""

import numpy as np

from p2pftl.data.near_copies import SIGNATURE_BYTES, compute_signature
from p2pftl.data.volumes.geometry import Affine, Array

_SIDE = 64  # voxels of the cube to which the body is resampled
_HALF_WIDTH = 2.0  # of the cube, in standard deviations of the positions of the body's voxels
_AIR_HU = -1024  # lower values only pad the field of view
_BLUR_VOXELS = 1.5


def compute_volume_signature(voxels: Array, affine: Affine | None = None) -> bytes:
    """Compute a 3D volume's fingerprint for near-duplicate search.

    The fingerprint does not depend on size, spacing and intensity scale.

    The volume is cropped to the body, because different heads look alike in a wide field of view.
    Its texture is then averaged over the axial slices, so that the slice thickness does not matter.

    Args:
        voxels: [slices, rows, columns], possibly memory-mapped
        affine: maps voxel indices to LPS positions. Without it, the slices are taken to be axial.
    """
    threshold = _find_body_threshold(voxels)
    profiles = _count_body_voxels(voxels, threshold)
    if not profiles[0].any():
        return bytes(SIGNATURE_BYTES)
    slices, rows, columns = map(_make_crop_matrix, profiles)
    cropped = [rows @ image.astype(np.float32).clip(_AIR_HU) @ columns.T for image in voxels]
    cube = np.tensordot(slices, cropped, 1)
    if affine is not None:
        cube = _orient_axially(cube, affine)
    # Outlines are similar in all patients, so limit their contrast to that of the tissue.
    blur = _make_gaussian_matrix(np.arange(_SIDE), _SIDE, _BLUR_VOXELS)
    texture = cube - blur @ cube @ blur.T
    limit = np.median(np.abs(texture[cube >= np.median(cube)]))
    return compute_signature(texture.clip(-limit, limit).mean(axis=0))


def _find_body_threshold(voxels: Array) -> float:
    """Find the intensity threshold that separates the body from the background in a volume.

    This is the isodata threshold, halfway between the means of body and background.
    """
    every_few = tuple(slice(None, None, max(1, side // _SIDE)) for side in voxels.shape)
    values = voxels[every_few].astype(np.float64).clip(_AIR_HU)
    threshold = values.mean()
    if np.ptp(values):
        for _ in range(5):
            is_body = values > threshold
            threshold = (values[is_body].mean() + values[~is_body].mean()) / 2
    return float(threshold)


def _count_body_voxels(voxels: Array, threshold: float) -> tuple[Array, Array, Array]:
    """Count the voxels above `threshold` in each slice, each row and each column."""
    by_slice = []
    by_pixel: Array = np.zeros(voxels.shape[1:], np.int32)
    for image in voxels:
        is_body = image > threshold
        by_slice.append(np.count_nonzero(is_body))
        by_pixel += is_body
    return np.array(by_slice), by_pixel.sum(axis=1), by_pixel.sum(axis=0)


def _make_crop_matrix(counts: Array) -> Array:
    """Build the matrix that crops one axis of a volume to the body and resamples it.

    Unlike a bounding box, the mean and standard deviation hardly change with noise or resampling.

    `counts` [N] holds the body voxels at each index. The matrix has the shape [_SIDE, N].
    """
    indices = np.arange(len(counts))
    centre = np.average(indices, weights=counts)
    deviation = np.sqrt(np.average((indices - centre) ** 2, weights=counts))
    places = centre + deviation * np.linspace(-_HALF_WIDTH, _HALF_WIDTH, _SIDE)
    sigma = max(places[1] - places[0], 1) / 2
    return _make_gaussian_matrix(places.clip(0, indices[-1]), len(counts), sigma)


def _make_gaussian_matrix(places: Array, length: int, sigma: float) -> Array:
    """Build a matrix that resamples a 1D signal with Gaussian smoothing.

    The matrix [P, length] gives the Gaussian means around the fractional indices `places`.
    """
    distances = np.subtract.outer(places, np.arange(length)) / sigma
    weights = np.exp(-0.5 * distances**2).round(6)  # subnormal numbers would slow the products
    return np.asarray(weights / weights.sum(axis=1, keepdims=True), np.float32)


def _orient_axially(cube: Array, affine: Affine) -> Array:
    """Reorient a volume so that its axes point to the patient's head, back and left."""
    from nibabel.orientations import apply_orientation, io_orientation

    upright = apply_orientation(cube, io_orientation(affine))  # type: ignore[no-untyped-call]
    return np.ascontiguousarray(upright.T)
