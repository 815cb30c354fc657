"""Training patches of CT volumes, most of them around a structure."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn.functional import affine_grid, grid_sample

from p2pftl.core.intervals import Floats, Integers
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.learning.device_memory import upload
from p2pftl.learning.tasks.interfaces import Batch, RowIndices

Corner = tuple[int, ...]


@dataclass(frozen=True)
class PatchTargets:
    """The segmentation targets for a batch of patches.

    Attributes:
        masks: [B, ...] int64: 0 background, k for structure k, 255 where nobody has drawn
        contoured: [B, structures] bool: whether a structure was contoured in the patch's volume
    """

    masks: Tensor
    contoured: Tensor


@dataclass(frozen=True)
class RawPatches:
    """The stored voxels around each patch of a batch, to be resampled on the network's device.

    Attributes:
        images: CT numbers, [B, 1 + 2 context, ..., h, w] int16
        masks: [B, ..., h, w] uint8
        transforms: [B, 2, 3], from a patch's pixel (y, x, 1) to its position in `images`; None if
            `images` are the patches themselves
        plane: height and width of a patch
        ct_window: centre and width in HU
    """

    images: Tensor
    masks: Tensor
    transforms: Floats | None
    plane: tuple[int, ...]
    contoured: Tensor
    ct_window: tuple[float, float]

    def finish(self, device: torch.device) -> Batch:
        """Rotate and zoom the patches, and scale their values, on `device`."""
        images = upload(self.images, device)
        masks = upload(self.masks, device)
        if self.transforms is not None:
            grid = _make_grid(self.transforms, self.plane, images.shape[-2:], device)
            images = _resample(images, grid, "bilinear")
            masks = _resample(masks, grid, "nearest")
        targets = PatchTargets(masks.long(), self.contoured)
        return Batch(scale_to_window(images, self.ct_window), targets)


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
) -> RawPatches:
    """Draw `count` random patches of each volume in `rows`, and copy the voxels that they need.

    Args:
        window: sides of a patch; two for slices, three for volumes
        focus: probability that a patch contains a given voxel of a random contoured structure
        flip: whether to mirror half of the patches left to right
        context: neighbouring slices on each side that are further channels
        rotation, zoom: largest angle in degrees, and largest scale factor, within the slices
    """
    box = (1,) * (3 - len(window)) + window
    aspect = cohort.spacing_mm[2] / cohort.spacing_mm[1]
    sources: list[int] = np.repeat(rows, count).tolist()
    corners = np.zeros((len(sources), 3), np.int64)
    transforms = np.zeros((len(sources), 2, 3)) if rotation or zoom > 1 else None
    sizes = np.array([cohort.volumes[row].shape[1:] for row in sources], np.int64)
    mirrored = []
    for number, row in enumerate(sources):
        corners[number] = _draw_corner(cohort, row, box, focus, generator)
        if transforms is not None:
            matrix = _draw_transform(rotation, zoom, aspect, generator)
            centre = (np.minimum(box[1:], sizes[number]) - 1) / 2
            transforms[number] = np.c_[matrix, corners[number, 1:] + centre - matrix @ centre]
        if flip and generator.random() < 0.5:
            mirrored.append(number)
    region = window
    if transforms is not None:
        corners[:, 1:], plane = _find_regions(transforms, box[1:], sizes)
        transforms[..., 2] -= corners[:, 1:]
        region = window[:-2] + plane
    places = list(zip(sources, map(tuple, corners.tolist()), strict=True))
    images = [extract_input_patch(cohort.volumes[row], at, region, context) for row, at in places]
    masks = [extract_input_patch(cohort.masks[row], at, region)[0] for row, at in places]
    if transforms is None:
        for number in mirrored:
            images[number] = images[number][..., ::-1]
            masks[number] = masks[number][..., ::-1]
    else:
        transforms[mirrored] @= np.array([[1, 0, 0], [0, -1, box[2] - 1], [0, 0, 1]])
    return RawPatches(
        torch.from_numpy(np.stack(images)),
        torch.from_numpy(np.stack(masks)),
        transforms,
        box[1:],
        torch.from_numpy(cohort.contoured[sources]),
        cohort.window,
    )


def scale_to_window(hu: Tensor, window: tuple[float, float]) -> Tensor:
    """Scale HU values so that the CT window (centre, width) spans 0 to 1, and clip the rest."""
    centre, width = window
    return hu.to(torch.float32, copy=True).sub_(centre - width / 2).div_(width).clamp_(0, 1)


def extract_input_patch[Scalar: np.generic](
    volume: npt.NDArray[Scalar], corner: Corner, window: tuple[int, ...], context: int = 0
) -> npt.NDArray[Scalar]:
    """Extract one input patch [1 + 2 context, ...] from a volume.

    Args:
        volume: CT numbers or labels, [D, H, W]
        corner: first voxel of the patch
        window: sides of the patch; two for slices, three for volumes
        context: neighbouring slices on each side that are further channels; beyond the volume, its
            last slice is repeated
    """
    box = (1,) * (3 - len(window)) + window
    if not context:
        return extract_subvolume(volume, corner, box).reshape(1, *window)
    slices = np.clip(np.arange(-context, context + 1) + corner[0], 0, len(volume) - 1)
    return np.stack(
        [extract_subvolume(volume, (int(z), *corner[1:]), box).reshape(window) for z in slices]
    )


def extract_subvolume[Scalar: np.generic](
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


def _find_regions(
    transforms: Floats, plane: tuple[int, ...], sizes: Integers
) -> tuple[Integers, tuple[int, ...]]:
    """Return the first pixels [B, 2] and the common size of the regions that patches are read from.

    Args:
        transforms: [B, 2, 3], from a patch's pixel (y, x, 1) to its position in its slice
        sizes: height and width of each patch's slice, [B, 2]
    """
    vertices = np.array(list(product((0, plane[0] - 1), (0, plane[1] - 1), (1,))))
    positions = transforms @ vertices.T
    first = np.floor(positions.min(2)).astype(np.int64)
    last = np.ceil(positions.max(2)).astype(np.int64)
    sides = np.minimum(last - first + 1, sizes).max(0)
    return first.clip(0, np.maximum(sizes - sides, 0)), tuple(sides.tolist())


def _make_grid(
    transforms: Floats, plane: tuple[int, ...], region: Sequence[int], device: torch.device
) -> Tensor:
    """Return the position of each pixel in its region, [B, H, W, 2] as `grid_sample` takes it."""
    # torch's coordinates are in the order (x, y), and run from -1 to 1 in patch and region.
    patch_radii = (np.array(plane) - 1) / 2
    region_radii = np.maximum(np.array(region) - 1, 1) / 2
    linear = transforms[..., :2] * patch_radii / region_radii[:, None]
    shifts = transforms @ [*patch_radii, 1] / region_radii - 1
    theta = np.dstack((linear[:, ::-1, ::-1], shifts[:, ::-1]))
    size = [len(theta), 1, *plane]
    return affine_grid(upload(theta, device), size, align_corners=True)


def _resample(regions: Tensor, grid: Tensor, mode: str) -> Tensor:
    """Resample the slices of integer regions [B, ..., h, w], repeating the pixels at their border.

    In float64, the rounded values are the same on every device.
    """
    slices = regions.reshape(len(regions), -1, *regions.shape[-2:]).double()
    values = grid_sample(slices, grid, mode, "border", align_corners=True).round_()
    return values.to(regions.dtype).reshape(*regions.shape[:-2], *grid.shape[1:3])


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
        corner = [int(generator.integers(0, end + 1)) for end in last]
        drawn = np.flatnonzero(counts.any(0))
        if len(drawn) and not counts[:, corner[0] : corner[0] + box[0]].any():
            corner[0] = min(int(generator.choice(drawn)), last[0])  # else nothing would be learnt
        return tuple(corner)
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
