"""Find the voxels of a case that nobody has drawn, which count neither in training nor in a score.

A table's column `undrawn` names them: by their value in the masks, as nnU-Net's label `ignore`
does, or as the slices that the masks skip.
"""

import math
from collections.abc import Collection

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.volumes.geometry import Geometry, Shape
from p2pftl.data.volumes.regions import Mask, Region, join_regions, measure_box

UNDRAWN = 255
"""The label of such voxels on the training grid."""
SKIPPED = "skipped"
MAX_RUN = 2  # neighbouring slices that are drawn, in a mask that skips the others
MIN_WIDTH = 5  # in slice thicknesses; a wider structure would show in the neighbouring slices too


def parse_undrawn(cell: str, where: str) -> str:
    """Return a cell of the column `undrawn` as "", `SKIPPED` or a whole number, or raise E334."""
    text = cell.lower()
    if text in ("", SKIPPED) or (text.removeprefix("-").isdecimal() and int(text)):
        return text
    problem = "the undrawn voxels are named neither by a value of the masks nor as skipped slices"
    fix = f"write a value such as 255, or {SKIPPED}"
    raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)


def fills_slices(region: Region, shape: Shape) -> bool:
    """Return whether a region fills some slices of a volume, as no anatomical structure does."""
    sides = measure_box(region.box)
    is_part = region.size < math.prod(shape)
    return (
        is_part
        and min(shape) > 1
        and any(
            all(sides[axis] == shape[axis] for axis in plane) and region.to_mask().all(plane).any()
            for plane in ((1, 2), (0, 2), (0, 1))
        )
    )


def find_skipping_axis(regions: Collection[Region], geometry: Geometry) -> int | None:
    """Return the axis across which the structures are clearly drawn on only some slices."""
    drawn = join_regions([*regions])
    if not drawn.size or min(geometry.shape) == 1:
        return None
    mask = drawn.to_mask()
    spacing = np.linalg.norm(geometry.affine[:3, :3], axis=0)
    for axis in range(3):
        planes = np.moveaxis(mask, axis, 0)
        if not _has_short_runs(planes):
            continue
        shown = planes[planes.any((1, 2))]
        width = np.sqrt(shown.sum((1, 2)).max() * np.delete(spacing, axis).prod())
        after_gap = np.diff(np.flatnonzero(planes.any((1, 2)))) > 1
        continues = (shown[1:] & shown[:-1]).any((1, 2))
        if (after_gap & continues).any() or (
            len(planes) == 1 and width > MIN_WIDTH * spacing[axis]
        ):
            return axis
    return None


def find_skipped_slices(regions: Collection[Region], geometry: Geometry) -> Region:
    """Return the slices without a structure, or no voxel if the structures are drawn throughout."""
    drawn = join_regions([*regions])
    axis = find_skipping_axis([drawn], geometry)
    if axis is None and not (drawn.size and _has_short_runs(drawn.to_mask())):
        return join_regions([])
    skipped = np.ones(geometry.shape, np.bool_)
    planes = np.moveaxis(drawn.to_mask(), axis or 0, 0).any((1, 2))
    np.moveaxis(skipped, axis or 0, 0)[drawn.box[axis or 0]][planes] = False
    return Region.from_mask(skipped)


def _has_short_runs(planes: Mask) -> bool:
    """Return whether most drawn planes lie in runs of at most `MAX_RUN` between empty ones."""
    edges = np.flatnonzero(np.diff(planes.any((1, 2)), prepend=False, append=False))
    runs = edges[1::2] - edges[::2]
    return bool(2 * runs[runs <= MAX_RUN].sum() > runs.sum())
