"""The positions of a volume's voxels in patient coordinates.

Positions are in mm, in DICOM's LPS coordinates: towards the patient's left, back and head. An
affine [4, 4] converts voxel indices to positions.
"""

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

Affine = npt.NDArray[np.float64]
Array = npt.NDArray[Any]
Shape = tuple[int, ...]
Vector = tuple[float, ...]

POSITION_TOLERANCE = 0.05  # of a voxel; headers round their positions
INDEX_AFFINE: Affine = np.eye(4)[[2, 1, 0, 3]]
"""The affine of axial slices with one unit per voxel, which pictures are given."""


@dataclass(frozen=True)
class Geometry:
    """The voxel positions of a volume [slices, rows, columns] made of parallel slices.

    Each slice has a separate position. Unlike an affine, this is exact for unevenly spaced slices.

    Attributes:
        row_step, column_step: offset in mm from a voxel to its neighbour in the next row or column
        corners: centre of the first voxel of each slice in mm, in the order of their positions
        thicknesses: extent of each slice along the normal in mm, halfway to both neighbours
    """

    shape: Shape
    row_step: Vector
    column_step: Vector
    corners: tuple[Vector, ...]
    thicknesses: Vector

    @classmethod
    def from_affine(cls, affine: Affine, shape: Shape) -> Geometry:
        """Return the geometry of evenly spaced slices."""
        step, row_step, column_step, corner = affine[:3].T
        area = np.linalg.norm(np.cross(row_step, column_step))
        return cls(
            tuple(map(int, shape)),
            tuple(row_step.tolist()),
            tuple(column_step.tolist()),
            tuple(tuple((corner + k * step).tolist()) for k in range(shape[0])),
            (float(abs(np.linalg.det(affine[:3, :3])) / area),) * shape[0],
        )

    @classmethod
    def from_corners(cls, corners: Array, steps: Array, shape: Shape) -> Geometry:
        """Return the geometry of two or more sorted slices.

        Args:
            corners: [slices, 3] in mm
            steps: `row_step` and `column_step`, [2, 3] in mm
        """
        row_step, column_step = map(tuple, steps.tolist())
        stack = cls(shape, row_step, column_step, tuple(map(tuple, corners.tolist())), ())
        return replace(stack, thicknesses=tuple(np.gradient(stack.positions).tolist()))

    @property
    def normal(self) -> Array:
        """The unit vector perpendicular to the slices, pointing from the first to the last."""
        normal = np.cross(self.row_step, self.column_step)
        is_reversed = normal @ np.subtract(self.corners[-1], self.corners[0]) < 0
        return np.asarray(normal / np.linalg.norm(normal) * (-1 if is_reversed else 1))

    @property
    def positions(self) -> Array:
        """Position of each slice along `normal` in mm, ascending."""
        return np.asarray(np.array(self.corners) @ self.normal)

    @property
    def affine(self) -> Affine:
        """Affine through the first and the last slice. It is exact only if `is_evenly_spaced`."""
        first = np.array(self.corners[0])
        last = self.corners[-1]
        gaps = self.shape[0] - 1
        step = (last - first) / gaps if gaps else self.normal * self.thicknesses[0]
        affine = np.eye(4)
        affine[:3] = np.transpose([step, self.row_step, self.column_step, first])
        return affine

    @property
    def is_evenly_spaced(self) -> bool:
        """Whether the slices are evenly spaced, so that `affine` describes them exactly."""
        affine = self.affine
        indices = np.linalg.solve(affine[:3, :3], (self.corners - affine[:3, 3]).T)
        indices[0] -= np.arange(self.shape[0])
        return bool(np.abs(indices).max() <= POSITION_TOLERANCE)

    @property
    def is_tilted(self) -> bool:
        """Whether the grid is sheared by more than half a voxel, as with gantry tilt."""
        axes = self.affine[:3, :3]
        # Shear: the displacement in voxels along one axis at the far end of another axis.
        aside = np.abs(axes.T @ axes) / (axes**2).sum(0)[:, None] * np.subtract(self.shape, 1)
        np.fill_diagonal(aside, 0)
        return bool(aside.max() > 0.5)

    @property
    def voxel_ml(self) -> Array:
        """Volume of one voxel of each slice in ml, [slices]."""
        area = np.linalg.norm(np.cross(self.row_step, self.column_step))
        return np.asarray(np.multiply(self.thicknesses, area / 1000))

    def measure_volumes_ml(self, labels: Array, count: int) -> Array:
        """Return the volume in ml of the labels 0..`count` in a label map, [count + 1]."""
        voxels = [np.bincount(image.ravel(), minlength=count + 1) for image in labels]
        return np.asarray(self.voxel_ml @ np.array(voxels))

    def to_slice_coordinates(self, points: Array) -> Array:
        """Return the fractional slice index of points [N, 3] in mm, [N].

        The rounded index is the slice that contains the point. Outside the volume, the index is
        below -0.5 or above slices - 0.5, and is clamped to one slice beyond the ends.
        """
        positions = self.positions
        thicknesses = self.thicknesses
        padded = [positions[0] - thicknesses[0], *positions, positions[-1] + thicknesses[-1]]
        return np.asarray(np.interp(points @ self.normal, padded, np.arange(len(padded)) - 1))

    def to_pixel_coordinates(self, points: Array, k: int) -> Array:
        """Return the fractional row and column of points [N, 3] in mm in slice `k`, [N, 2]."""
        to_pixels = np.linalg.pinv([self.row_step, self.column_step])
        return np.asarray((points - self.corners[k]) @ to_pixels)

    def crop(self, box: tuple[slice, ...]) -> Geometry:
        """Return the geometry of the volume after cropping it to `box`."""
        slices, rows, columns = (range(n)[part] for n, part in zip(self.shape, box, strict=True))
        shift = np.array([rows.start, columns.start]) @ [self.row_step, self.column_step]
        return replace(
            self,
            shape=(len(slices), len(rows), len(columns)),
            corners=tuple(map(tuple, (self.corners[box[0]] + shift).tolist())),
            thicknesses=self.thicknesses[box[0]],
        )
