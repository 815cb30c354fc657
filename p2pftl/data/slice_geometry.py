"""Bring a slice and its boxes into the standard orientation, and fit them into a square."""

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pftl.data.files import resize_image

Image = npt.NDArray[np.float32]
PLANES = ("sagittal", "coronal", "axial")  # indexed by the patient axis of the plane's normal
PADDING_HU = -1024  # value of unmeasured pixels, and the lower limit of all other pixels


def find_plane(orientation: tuple[float, ...] | None) -> str:
    """Return the anatomical plane nearest to six direction cosines, or "" if unknown."""
    if orientation is None:
        return ""
    a, b, c, d, e, f = orientation
    normal = abs(b * f - c * e), abs(c * d - a * f), abs(a * e - b * d)
    return PLANES[normal.index(max(normal))]


@dataclass(frozen=True)
class SliceOrientation:
    """The transposition and flips that bring an axial slice into the standard orientation.

    In the standard orientation, columns run from the patient's right to left, and rows from front
    to back.

    Attributes:
        transpose: whether rows and columns are swapped, as for a patient lying on the side
        flip_rows, flip_columns: whether rows or columns are reversed after the transposition
    """

    transpose: bool = False
    flip_rows: bool = False
    flip_columns: bool = False

    @classmethod
    def from_orientation(cls, orientation: tuple[float, ...] | None) -> SliceOrientation:
        """Derive the reorientation from ImageOrientationPatient (PS3.3 C.7.6.2.1.1).

        Slices that are not axial are left unchanged.
        """
        if orientation is None or find_plane(orientation) != "axial":
            return cls()
        across = orientation[:3]
        down = orientation[3:]
        transpose = abs(across[1]) > abs(across[0])
        if transpose:
            across, down = down, across
        return cls(transpose, down[1] < 0, across[0] < 0)

    def reorient_image(self, image: Image) -> Image:
        """Bring an image [rows, columns] into the standard orientation."""
        image = image.T if self.transpose else image
        return image[:: -1 if self.flip_rows else 1, :: -1 if self.flip_columns else 1]

    def restore_image(self, image: npt.NDArray[Any]) -> npt.NDArray[Any]:
        """Transform an image from the standard orientation back to its stored orientation."""
        image = image[:: -1 if self.flip_rows else 1, :: -1 if self.flip_columns else 1]
        return image.T if self.transpose else image

    def reorient_boxes(self, boxes: Image) -> Image:
        """Bring boxes [N, 4] into the standard orientation.

        A box is (left, top, right, bottom), in fractions of the image's sides.
        """
        boxes = boxes[:, [1, 0, 3, 2]] if self.transpose else boxes.copy()
        if self.flip_columns:
            boxes[:, [0, 2]] = 1 - boxes[:, [2, 0]]
        if self.flip_rows:
            boxes[:, [1, 3]] = 1 - boxes[:, [3, 1]]
        return boxes

    def restore_boxes(self, boxes: Image) -> Image:
        """Transform boxes from the standard orientation back to the stored orientation."""
        boxes = replace(self, transpose=False).reorient_boxes(boxes)
        return boxes[:, [1, 0, 3, 2]] if self.transpose else boxes


def compute_letterbox_placement(
    extent: tuple[float, float], size: int
) -> tuple[int, int, int, int]:
    """Return (top, left, rows, columns) of an image centred in a square without stretching.

    Args:
        extent: height and width of the image, in any unit
    """
    rows, columns = (max(1, round(size * side / max(extent))) for side in extent)
    return (size - rows) // 2, (size - columns) // 2, rows, columns


def fit_into_square(image: Image, extent: tuple[float, float], size: int, fill: float) -> Image:
    """Resample and pad an image to [size, size], preserving its aspect ratio.

    Args:
        image: [rows, columns]
        extent: height and width of the image, in any unit
    """
    top, left, rows, columns = compute_letterbox_placement(extent, size)
    square = np.full((size, size), fill, np.float32)
    square[top : top + rows, left : left + columns] = resize_image(image, rows, columns)
    return square
