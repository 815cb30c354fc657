"""Place the boxes of CT slices in the patient, and link those that show the same finding.

`predict` joins boxes into findings by this rule, and so does the evaluation of whole scans.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import numpy.typing as npt

from p2pftl.data.slice_geometry import compute_letterbox_placement

if TYPE_CHECKING:
    from p2pftl.data.dicom.slice_header import SliceHeader

MAX_STEP = 1.5  # in slice thicknesses; slices that are further apart have a gap between them

_Floats = npt.NDArray[np.float64]
_Integers = npt.NDArray[np.int64]


@dataclass(frozen=True, repr=False)
class SlicePlacement:
    """The position of an image in its series, in DICOM patient coordinates (LPS, mm).

    Attributes:
        series: a hash that the slices of one series share
        position: along the slice normal
        thickness: 0 if unknown
        origin: the top left corner of the image
        steps: the movement from one column to the next, and from one row to the next
    """

    series: bytes
    position: float
    thickness: float
    origin: tuple[float, ...]
    steps: tuple[tuple[float, ...], ...]

    @classmethod
    def from_header(cls, header: SliceHeader, size: int | None = None) -> SlicePlacement | None:
        """Read a CT slice's position in the patient from its DICOM header.

        The result is None if the header lacks the position or the spacing.

        Args:
            size: side of the resampled image in pixels, or None for the stored image
        """
        if header.position is None or not (header.corner and header.orientation and header.spacing):
            return None
        steps = np.reshape(header.orientation, (2, 3)) * np.array(header.spacing)[::-1, None]
        origin = header.corner - steps.sum(0) / 2  # DICOM gives the centre of the first pixel
        if size:
            # Find three corners of the resampled image in the stored image.
            top, left, rows, columns = compute_letterbox_placement(header.extent, size)
            shares = (np.array([(0, 0), (size, 0), (0, size)]) - (left, top)) / (columns, rows)
            stored = header.reorientation.restore_boxes(np.tile(shares, 2).astype(np.float32))
            corners = origin + (stored[:, :2] * (header.columns, header.rows)) @ steps
            origin = corners[0]
            steps = (corners[1:] - origin) / size
        return cls(
            hashlib.sha256(repr((header.patient, header.study, header.series)).encode()).digest(),
            header.position,
            header.thickness or 0.0,
            tuple(origin.tolist()),
            tuple(map(tuple, steps.tolist())),
        )


class SeriesBoxes(NamedTuple):
    """The bounding boxes of one CT series in 3D patient coordinates.

    There are n boxes. Lengths are in mm.

    Attributes:
        centres, normals: [n, 3], the centre of each box and the normal of its slice
        diameters: the mean of each box's width and height
        kinds: the class of each box
        slices: the index of each box's slice
        ranks: the rank of the slice's position in the series
    """

    centres: _Floats
    normals: _Floats
    diameters: _Floats
    thicknesses: _Floats
    kinds: _Integers
    slices: _Integers
    ranks: _Integers

    @classmethod
    def from_slices(
        cls, placements: Sequence[SlicePlacement], boxes: Sequence[np.ndarray]
    ) -> SeriesBoxes:
        """Convert the 2D bounding boxes of a CT series' slices to 3D patient coordinates.

        The boxes keep their order.

        Args:
            boxes: for each slice, rows that begin with four edges in pixels and end with the class
        """
        slices = np.repeat(np.arange(len(boxes)), [*map(len, boxes)])
        rows = np.concatenate(boxes).astype(np.float64)
        corners = rows[:, :4].reshape(-1, 2, 2)
        origins = np.array([one.origin for one in placements])[slices]
        steps = np.array([one.steps for one in placements])[slices]
        normals = np.cross(steps[:, 0], steps[:, 1])
        return cls(
            centres=origins + np.einsum("na,nax->nx", corners.mean(1), steps),
            normals=normals / np.linalg.norm(normals, axis=1, keepdims=True),
            diameters=((corners[:, 1] - corners[:, 0]) * np.linalg.norm(steps, axis=2)).mean(1),
            thicknesses=np.array([one.thickness for one in placements])[slices],
            kinds=rows[:, -1].astype(np.int64),
            slices=slices,
            ranks=np.unique([one.position for one in placements], return_inverse=True)[1][slices],
        )

    def link_boxes_across_slices(self) -> _Integers:
        """Find the pairs of bounding boxes that show the same lesion in different CT slices.

        In the slice plane, the centres must be within the larger radius. Along the slice axis, the
        other box may be in the adjacent slice or within that radius, so that one missed slice does
        not split a finding. Across a gap, the next slice may be up to one diameter away.

        Returns:
            The indices of the linked boxes, [k, 2].
        """
        from scipy.spatial import KDTree

        if not len(self.centres):
            return np.empty((0, 2), np.int64)
        search_radii = 1.5 * self.diameters + MAX_STEP * self.thicknesses
        nearby = KDTree(self.centres).query_ball_point(self.centres, search_radii)
        first = np.repeat(np.arange(len(nearby)), [*map(len, nearby)])
        second = np.concatenate(nearby)
        offsets = self.centres[first] - self.centres[second]
        along = (offsets * self.normals[first]).sum(1)
        within = np.linalg.norm(offsets - along[:, None] * self.normals[first], axis=1)
        radii = np.maximum(self.diameters[first], self.diameters[second]) / 2
        is_next = np.abs(self.ranks[first] - self.ranks[second]) == 1
        thicknesses = np.where(self.thicknesses[first] > 0, self.thicknesses[first], radii)
        reach = np.maximum(np.where(is_next, 2 * radii, radii), MAX_STEP * thicknesses)
        is_linked = (within <= radii) & (np.abs(along) <= reach)
        is_linked &= self.kinds[first] == self.kinds[second]
        is_linked &= self.slices[first] != self.slices[second]
        return np.column_stack((first[is_linked], second[is_linked]))

    def group_into_findings(self) -> list[list[int]]:
        """Group the 2D bounding boxes of a CT series into 3D findings, such as nodules.

        Returns:
            The indices of the boxes of each finding, a connected group of linked boxes.
        """
        from scipy.cluster.hierarchy import DisjointSet

        groups = DisjointSet(range(len(self.centres)))
        for first, second in self.link_boxes_across_slices().tolist():
            groups.merge(first, second)
        return [sorted(group) for group in groups.subsets()]

    def compute_centre(self, group: list[int]) -> _Floats:
        """Compute the 3D centre of a finding from its bounding boxes.

        The boxes are weighted by their squared diameter. The result has the shape [3].
        """
        weights = self.diameters[group] ** 2
        return np.asarray(weights @ self.centres[group] / weights.sum())
