"""The voxels of one structure, as one bit for each voxel of its bounding box."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations

import numpy as np
import numpy.typing as npt

from p2pftl.data.volumes.geometry import Array, Shape
from p2pftl.data.volumes.grid import allocate

Box = tuple[slice, ...]
Mask = npt.NDArray[np.bool_]


@dataclass(frozen=True, eq=False)
class Region:
    """Some voxels of a volume. Unlike the labels of a label map, regions can overlap.

    Attributes:
        box: smallest box around them; it has no voxels if the region has none
        bits: uint8, `numpy.packbits` of the mask within the box; maybe memory-mapped
    """

    box: Box
    bits: Array

    @classmethod
    def from_mask(cls, mask: Mask, start: Sequence[int] = (0, 0, 0)) -> Region:
        """Return the region of a mask [D, H, W] whose first voxel has the index `start`."""
        box = bound_mask(mask)
        return cls(_shift_box(box, start), np.packbits(mask[box]))

    @cached_property
    def size(self) -> int:
        """Number of voxels."""
        return int(np.count_nonzero(np.unpackbits(self.bits)))

    def unpack(self, box: Box | None = None) -> Mask:
        """Return the mask within `box`, by default the region's own."""
        shape = measure_box(self.box)
        own = np.unpackbits(self.bits, count=math.prod(shape)).view(np.bool_).reshape(shape)
        if box is None:
            return own
        mask = np.zeros(measure_box(box), np.bool_)
        common = intersect_boxes(box, self.box)
        mask[_locate_box(common, box)] = own[_locate_box(common, self.box)]
        return mask

    def clip(self, shape: Shape) -> Region:
        """Return the part that lies in a volume of this shape."""
        box = intersect_boxes(self.box, tuple(slice(0, side) for side in shape))
        if box == self.box:
            return self
        return Region.from_mask(self.unpack(box), [part.start for part in box])


def bound_mask(mask: Array) -> Box:
    """Return the smallest box around the values of [D, H, W] that are not 0."""
    plane = np.asarray(mask.any(0))
    found = [np.flatnonzero(axis) for axis in (mask.any((1, 2)), plane.any(1), plane.any(0))]
    return tuple(slice(int(at[0]), int(at[-1]) + 1) if len(at) else slice(0, 0) for at in found)


def measure_box(box: Box) -> Shape:
    """Return the number of voxels along each side of a box."""
    return tuple(part.stop - part.start for part in box)


def join_boxes(boxes: Iterable[Box]) -> Box:
    """Return the smallest box around the voxels of some boxes."""
    filled = [box for box in boxes if all(measure_box(box))] or [(slice(0, 0),) * 3]
    return tuple(
        slice(min(part.start for part in parts), max(part.stop for part in parts))
        for parts in zip(*filled, strict=True)
    )


def join_regions(regions: Sequence[Region]) -> Region:
    """Return the voxels that are in any of the regions."""
    if len(regions) == 1:
        return regions[0]
    box = join_boxes(region.box for region in regions)
    mask = np.zeros(measure_box(box), np.bool_)
    for region in regions:
        if region.size:
            mask[_locate_box(region.box, box)] |= region.unpack()
    return Region(box, np.packbits(mask))


def split_label_map(labels: Array, values: Iterable[int]) -> dict[int, Region]:
    """Return the region of each of some values in a label map [D, H, W]."""
    from scipy.ndimage import find_objects  # slow to import

    values = list(values)
    box = bound_mask(labels)
    part = labels[box]
    start = [side.start for side in box]
    boxes = find_objects(part, 255) if part.dtype == np.uint8 and part.size else None
    regions = {}
    for value in values:
        # in a map of bytes one pass finds all boxes, so that no value is looked for everywhere
        inner = (boxes and boxes[value - 1]) or _locate_box(box, box)
        corner = [side.start for side in _shift_box(inner, start)]
        regions[value] = Region.from_mask(part[inner] == value, corner)
    return regions


def paint_label_map(regions: Mapping[int, Region], shape: Shape) -> Array:
    """Return the uint8 label map of regions by their numbers, memory-mapped if it is large.

    Where regions overlap the smaller one gets the voxel, so that a lesion is not hidden by its
    organ; of two equal ones that with the higher number.
    """
    labels = allocate(shape, np.uint8)
    for number in _order_by_size(regions):
        labels[regions[number].box][regions[number].unpack()] = number
    return labels


def count_overlaps(regions: Mapping[int, Region]) -> Iterator[tuple[int, int, int]]:
    """Yield the pairs of regions that share voxels: the larger, the smaller, and how many."""
    for outer, inner in combinations(_order_by_size(regions), 2):
        box = intersect_boxes(regions[outer].box, regions[inner].box)
        if all(measure_box(box)):
            count = np.count_nonzero(regions[outer].unpack(box) & regions[inner].unpack(box))
            yield from [(outer, inner, int(count))] * bool(count)


def _order_by_size(regions: Mapping[int, Region]) -> list[int]:
    return sorted(regions, key=lambda number: (-regions[number].size, number))


def intersect_boxes(first: Box, second: Box) -> Box:
    """Return the box of the voxels that are in both boxes."""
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
    """Return where a box lies in an array that covers `outer`."""
    return _shift_box(inner, (-part.start for part in outer))
