"""Training patches of CT volumes, most of them around a structure."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TypeVar

import numpy as np
import numpy.typing as npt
import torch
from scipy.ndimage import affine_transform
from torch import Tensor

from p2pftl.core.intervals import Floats
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.learning.tasks.interfaces import Batch, RowIndices

Corner = tuple[int, ...]
Scalar = TypeVar("Scalar", bound=np.generic)


@dataclass(frozen=True)
class PatchTargets:
    """The segmentation targets for a batch of patches.

    Attributes:
        masks: [B, ...] int64: 0 background, k for structure k
        contoured: [B, structures] bool: whether a structure was contoured in the patch's volume
    """

    masks: Tensor
    contoured: Tensor


def sample_patches(
    cohort: VolumeCohort,
    rows: RowIndices,
    window: tuple[int, ...],
    count: int,
    focus: float,
    flip: bool,
    generator: np.random.Generator,
    context: int = 0,
    rotation: float = 0.0,
    zoom: float = 1.0,
) -> Batch:
    """Return `count` random patches of each volume in `rows`.

    Args:
        window: sides of a patch; two for slices, three for volumes
        focus: probability that a patch contains a given voxel of a random contoured structure
        flip: whether to mirror half of the patches left to right
        context: neighbouring slices on each side that are further channels
        rotation, zoom: largest angle in degrees, and largest scale factor, within the slices
    """
    box = (1,) * (3 - len(window)) + window
    aspect = cohort.spacing_mm[2] / cohort.spacing_mm[1]
    images = []
    masks = []
    for row in rows:
        volume = cohort.volumes[row]
        mask = cohort.masks[row]
        for _ in range(count):
            corner = _draw_corner(cohort, row, box, focus, generator)
            if rotation or zoom > 1:
                matrix = _draw_transform(rotation, zoom, aspect, generator)
                image = _extract_transformed(volume, corner, box, matrix, order=1, context=context)
                image = image.reshape(-1, *window)
                target = _extract_transformed(mask, corner, box, matrix, order=0)
            else:
                image = extract_input_patch(volume, corner, window, context)
                target = extract_subvolume(mask, corner, box)
            if flip and generator.random() < 0.5:
                image = image[..., ::-1]
                target = target[..., ::-1]
            images.append(image)
            masks.append(target.reshape(window))
    contoured = np.repeat(cohort.contoured[rows], count, 0)
    return Batch(
        scale_to_window(np.stack(images), cohort.window),
        PatchTargets(
            torch.from_numpy(np.stack(masks).astype(np.int64)), torch.from_numpy(contoured)
        ),
    )


def scale_to_window(hu: npt.NDArray[np.int16], window: tuple[float, float]) -> Tensor:
    """Scale HU values so that the CT window (centre, width) spans 0 to 1, and clip the rest."""
    centre, width = window
    values = (hu.astype(np.float32) - np.float32(centre - width / 2)) / np.float32(width)
    return torch.from_numpy(np.clip(values, 0, 1, out=values))


def extract_input_patch(
    volume: npt.NDArray[np.int16], corner: Corner, window: tuple[int, ...], context: int = 0
) -> npt.NDArray[np.int16]:
    """Extract one input patch [1 + 2 context, ...] from a volume.

    Args:
        volume: CT numbers, [D, H, W]
        corner: first voxel of the patch
        window: sides of the patch; two for slices, three for volumes
        context: neighbouring slices on each side that are further channels; beyond the volume, its
            last slice is repeated
    """
    box = (1,) * (3 - len(window)) + window
    slices = np.clip(np.arange(-context, context + 1) + corner[0], 0, len(volume) - 1)
    return np.stack(
        [extract_subvolume(volume, (int(z), *corner[1:]), box).reshape(window) for z in slices]
    )


def extract_subvolume(
    volume: npt.NDArray[Scalar], corner: Corner, box: Corner
) -> npt.NDArray[Scalar]:
    """Return a part of a volume; beyond the border, the last voxel is repeated."""
    limits = zip(corner, box, volume.shape, strict=True)
    part = volume[tuple(slice(start, min(start + side, size)) for start, side, size in limits)]
    missing = [(0, side - size) for side, size in zip(box, part.shape, strict=True)]
    return np.pad(part, missing, mode="edge") if any(after for _, after in missing) else part


def _draw_transform(
    rotation: float, zoom: float, aspect: float, generator: np.random.Generator
) -> Floats:
    """Return the matrix [2, 2] of a random rotation and scaling.

    Args:
        aspect: the width of a pixel divided by its height
    """
    angle = math.radians(generator.uniform(-rotation, rotation))
    scale = math.pow(zoom, generator.uniform(-1, 1))
    cosine = scale * math.cos(angle)
    sine = scale * math.sin(angle)
    return np.array([[cosine, -sine * aspect], [sine / aspect, cosine]])


def _extract_transformed(
    volume: npt.NDArray[Scalar],
    corner: Corner,
    box: Corner,
    matrix: Floats,
    order: int,
    context: int = 0,
) -> npt.NDArray[Scalar]:
    """Return a part of a volume whose slices are transformed about the part's centre.

    Args:
        order: 0 for the nearest voxel, 1 for linear interpolation
        context: further slices on each side of the part
    """
    centre = (np.minimum(box[1:], volume.shape[1:]) - 1) / 2
    offset = corner[1:] + centre - matrix @ centre
    slices = np.clip(np.arange(-context, box[0] + context) + corner[0], 0, len(volume) - 1)
    return np.stack(
        [
            affine_transform(volume[z], matrix, offset, box[1:], order=order, mode="nearest")
            for z in slices
        ]
    )


def _draw_corner(
    cohort: VolumeCohort, row: int, box: Corner, focus: float, generator: np.random.Generator
) -> Corner:
    """Return the first voxel of a random box within a volume.

    Args:
        focus: probability that the box contains a random voxel of a random structure
    """
    mask = cohort.masks[row]
    counts = cohort.count_voxels_by_slice(row)
    present = np.flatnonzero(cohort.contoured[row] & counts[1:].any(1)) + 1
    last = [max(size - side, 0) for size, side in zip(mask.shape, box, strict=True)]
    if not len(present) or generator.random() >= focus:
        return tuple(int(generator.integers(0, end + 1)) for end in last)
    structure = int(present[generator.integers(len(present))])
    # Search only the slice that holds the drawn voxel.
    ends = counts[structure].cumsum()
    number = generator.integers(ends[-1])
    z = int(ends.searchsorted(number, "right"))
    voxel = (z, *np.argwhere(mask[z] == structure)[number - ends[z]])
    return tuple(
        int(np.clip(position - generator.integers(0, side), 0, end))
        for position, side, end in zip(voxel, box, last, strict=True)
    )
