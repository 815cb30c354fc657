"""Measure the voxels and structures of a segmentation case, to choose settings from them.

This is a small version of nnU-Net's dataset fingerprint (Isensee et al. 2021,
https://doi.org/10.1038/s41592-020-01008-z). Axes are in the order of the training grid: slices,
rows, columns. Lengths are in mm, or in pixels for pictures.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import permutations

import numpy as np
from PIL import Image

from p2pftl.core.intervals import Floats
from p2pftl.data.volumes.geometry import Array
from p2pftl.data.volumes.regions import Region, sample_intensities
from p2pftl.data.volumes.volume_reader import VolumeMetadata

_PERCENTILES = np.arange(0.5, 100)
_THUMBNAIL = (8, 8)


@dataclass(frozen=True)
class StructureFingerprint:
    """The intensities and the shape of one structure in one case.

    Attributes:
        values, rim_values: 100 evenly spaced percentiles inside and around the structure
        slices: number of slices that show the structure
        area: mean cross-section in those slices
        width: 4 area / perimeter, which is the side of a square, and small for thin shapes
        thumbnail: [8, 8], where in the slices the structure lies
    """

    values: Floats
    rim_values: Floats
    slices: int
    area: float
    width: float
    thumbnail: Floats


@dataclass(frozen=True)
class CaseFingerprint:
    """The voxel size, the intensities and the structures of one case.

    Attributes:
        scale: the guessed intensity scale, one of `scales.SCALES`
        profiles: for each axis, the highest value in each plane across that axis
        thumbnail: [8, 8], the mean of the slices
    """

    spacing: Floats
    scale: str
    profiles: tuple[Array, ...]
    thumbnail: Floats
    structures: Mapping[str, StructureFingerprint]

    def measure_extent(self, black: float) -> Floats:
        """Return the side lengths [3] without the borders whose values are at most `black`."""
        visible = [np.flatnonzero(profile > black) for profile in self.profiles]
        return self.spacing * [np.ptp(planes) + 1 if len(planes) else 1 for planes in visible]


def measure_case(
    voxels: Array, volume: VolumeMetadata, regions: Mapping[str, Region]
) -> CaseFingerprint:
    """Measure a volume [D, H, W] and its structures, on their original voxels."""
    steps = volume.geometry.affine[:3, :3]
    lengths = np.linalg.norm(steps, axis=0)
    cosines = np.abs(steps / lengths)
    order = list(max(permutations(range(3)), key=lambda axes: cosines[(2, 1, 0), axes].sum()))
    plane = voxels.max(0)
    profiles = (voxels.max((1, 2)), plane.max(1), plane.max(0))
    structures = {
        name: _measure_structure(voxels, region, steps, order)
        for name, region in regions.items()
        if region.size
    }
    return CaseFingerprint(
        lengths[order],
        volume.scale,
        tuple(profiles[axis] for axis in order),
        _make_thumbnail(voxels.mean(order[0], keepdims=True), steps, order),
        structures,
    )


def _measure_structure(
    voxels: Array, region: Region, steps: Floats, order: list[int]
) -> StructureFingerprint:
    """Measure a region, given the voxels' steps [3, axes] and the axes in upright `order`."""
    mask = region.to_mask().transpose(order)
    _, height, width = np.linalg.norm(steps, axis=0)[order].tolist()
    total_area = region.size * height * width
    perimeter = sum(
        length * np.count_nonzero(np.diff(mask, axis=axis, prepend=False, append=False))
        for axis, length in ((1, width), (2, height))
    )
    slices = int(np.count_nonzero(mask.any((1, 2))))
    margins = np.array([(side.start, -side.stop) for side in region.box])
    margins[:, 1] += voxels.shape
    margins[order[0]] = 0
    shadow = np.pad(region.to_mask().any(order[0], keepdims=True), margins)
    inside, rim = sample_intensities(voxels, region)
    return StructureFingerprint(
        values=np.percentile(inside, _PERCENTILES),
        rim_values=np.percentile(rim if rim.size else inside, _PERCENTILES),
        slices=slices,
        area=total_area / slices,
        width=4 * total_area / perimeter,
        thumbnail=_make_thumbnail(shadow, steps, order),
    )


def _make_thumbnail(plane: Array, steps: Floats, order: list[int]) -> Floats:
    """Shrink a volume of one slice, and turn it upright, however its file is oriented."""
    image = Image.fromarray(plane.transpose(order)[0].astype(np.float32))
    reversed_axes = tuple(np.flatnonzero(steps[(1, 0), order[1:]] < 0).tolist())
    return np.flip(np.array(image.resize(_THUMBNAIL, Image.Resampling.BILINEAR)), reversed_axes)
