"""Binary masks of structures, stored as one bit per voxel of their bounding box."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations

import numpy as np
import numpy.typing as npt

from p2pftl.data.volumes.geometry import Array, Shape
from p2pftl.data.volumes.grid import allocate_array

Box = tuple[slice, ...]
Mask = npt.NDArray[np.bool_]

RIM = 2  # voxels
SAMPLED_SLICES = 16


@dataclass(frozen=True, eq=False)
class Region:
    """A bit-packed binary mask within a volume.

    Unlike the labels of a label map, regions can overlap.

    Attributes:
        box: bounding box of the voxels, which is empty for an empty region
        bits: uint8, `numpy.packbits` of the mask within the box; maybe memory-mapped
    """

    box: Box
    bits: Array

    @classmethod
    def from_mask(cls, mask: Mask, start: Sequence[int] = (0, 0, 0)) -> Region:
        """Return the region of a mask [D, H, W] whose first voxel has the index `start`."""
        box = find_mask_bounds(mask)
        return cls(_shift_box(box, start), np.packbits(mask[box]))

    @cached_property
    def size(self) -> int:
        """The number of voxels in the region."""
        return int(np.count_nonzero(np.unpackbits(self.bits)))

    def to_mask(self, box: Box | None = None) -> Mask:
        """Return the region as a boolean mask over `box`, by default its bounding box."""
        shape = measure_box(self.box)
        own = np.unpackbits(self.bits, count=math.prod(shape)).view(np.bool_).reshape(shape)
        if box is None:
            return own
        mask = np.zeros(measure_box(box), np.bool_)
        common = intersect_boxes(box, self.box)
        mask[_locate_box(common, box)] = own[_locate_box(common, self.box)]
        return mask

    def clip(self, shape: Shape) -> Region:
        """Return the region clipped to a volume of the given shape."""
        box = intersect_boxes(self.box, tuple(slice(0, side) for side in shape))
        if box == self.box:
            return self
        return Region.from_mask(self.to_mask(box), [part.start for part in box])


def sample_intensities(voxels: Array, region: Region) -> tuple[Array, Array]:
    """Return the values in a region that is not empty, and those in a thin rim around it.

    The rim lies within the slices. It is empty if the region fills them.
    """
    from scipy.ndimage import maximum_filter

    sides = zip(region.box[1:], voxels.shape[1:], strict=True)
    plane = [slice(max(side.start - RIM, 0), min(side.stop + RIM, size)) for side, size in sides]
    box = (region.box[0], *plane)
    mask = region.to_mask(box)
    slices = np.flatnonzero(mask.any((1, 2)))
    slices = slices[:: math.ceil(len(slices) / SAMPLED_SLICES)]
    inside = mask[slices]
    rim = maximum_filter(inside, (1, 2 * RIM + 1, 2 * RIM + 1)) & ~inside
    values = voxels[box][slices]
    return values[inside], values[rim]


def find_mask_bounds(mask: Array) -> Box:
    """Return the bounding box of the non-zero values of an array [D, H, W]."""
    plane = np.asarray(mask.any(0))
    found = [np.flatnonzero(axis) for axis in (mask.any((1, 2)), plane.any(1), plane.any(0))]
    return tuple(slice(int(at[0]), int(at[-1]) + 1) if len(at) else slice(0, 0) for at in found)


def measure_box(box: Box) -> Shape:
    """Return the number of voxels along each side of a box."""
    return tuple(part.stop - part.start for part in box)


def join_boxes(boxes: Iterable[Box]) -> Box:
    """Return the smallest box that contains all non-empty `boxes`."""
    filled = [box for box in boxes if all(measure_box(box))] or [(slice(0, 0),) * 3]
    return tuple(
        slice(min(part.start for part in parts), max(part.stop for part in parts))
        for parts in zip(*filled, strict=True)
    )


def join_regions(regions: Sequence[Region]) -> Region:
    """Return the union of the regions."""
    if len(regions) == 1:
        return regions[0]
    box = join_boxes(region.box for region in regions)
    mask = np.zeros(measure_box(box), np.bool_)
    for region in regions:
        if region.size:
            mask[_locate_box(region.box, box)] |= region.to_mask()
    return Region(box, np.packbits(mask))


def split_label_map(labels: Array, values: Iterable[int]) -> dict[int, Region]:
    """Extract one region per value in `values` from a label map [D, H, W]."""
    from scipy.ndimage import find_objects  # slow to import

    values = list(values)
    box = find_mask_bounds(labels)
    part = labels[box]
    start = [side.start for side in box]
    boxes = find_objects(part, 255) if part.dtype == np.uint8 and part.size else None
    regions = {}
    for value in values:
        # For uint8 maps, `find_objects` has found all boxes in one pass, so each value is searched
        # only within its box.
        inner = (boxes and boxes[value - 1]) or _locate_box(box, box)
        corner = [side.start for side in _shift_box(inner, start)]
        regions[value] = Region.from_mask(part[inner] == value, corner)
    return regions


def build_label_map(regions: Mapping[int, Region], shape: Shape) -> Array:
    """Combine numbered regions into a uint8 label map, memory-mapped if it is large.

    Where regions overlap, the smaller region gets the voxel, so that a lesion is not hidden by its
    organ. For equal sizes, the higher number wins.
    """
    labels = allocate_array(shape, np.uint8)
    for number in _order_by_size(regions):
        labels[regions[number].box][regions[number].to_mask()] = number
    return labels


def count_overlaps(regions: Mapping[int, Region]) -> Iterator[tuple[int, int, int]]:
    """Yield (larger region, smaller region, shared voxels) for each overlapping pair."""
    for outer, inner in combinations(_order_by_size(regions), 2):
        box = intersect_boxes(regions[outer].box, regions[inner].box)
        if all(measure_box(box)):
            count = np.count_nonzero(regions[outer].to_mask(box) & regions[inner].to_mask(box))
            if count:
                yield outer, inner, int(count)


def _order_by_size(regions: Mapping[int, Region]) -> list[int]:
    return sorted(regions, key=lambda number: (-regions[number].size, number))


def intersect_boxes(first: Box, second: Box) -> Box:
    """Return the intersection of two boxes."""
    return tuple(
        slice(start := max(a.start, b.start), max(start, min(a.stop, b.stop)))
        for a, b in zip(first, second, strict=True)
    )


def _shift_box(box: Box, steps: Iterable[int]) -> Box:
    return tuple(
        slice(part.start + int(step), part.stop + int(step))
        for part, step in zip(box, steps, strict=True)
    )


def _locate_box(inner: Box, outer: Box) -> Box:
    """Return the box `inner` in coordinates relative to the box `outer`."""
    return _shift_box(inner, (-part.start for part in outer))
