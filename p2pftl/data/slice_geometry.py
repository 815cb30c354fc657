"""Reorient a slice and its boxes to patient order, and fit them into a square."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pftl.data.files import resize_image

Image = npt.NDArray[np.float32]
PLANES = ("sagittal", "coronal", "axial")  # by the patient's axis that their normal follows


def find_plane(orientation: tuple[float, ...] | None) -> str:
    """Return the one of PLANES that is nearest to six direction cosines, "" without any."""
    if orientation is None:
        return ""
    a, b, c, d, e, f = orientation
    normal = abs(b * f - c * e), abs(c * d - a * f), abs(a * e - b * d)
    return PLANES[normal.index(max(normal))]


@dataclass(frozen=True)
class SliceOrientation:
    """The quarter turns and mirrorings that bring an axial slice into patient order.

    In that order columns go from the patient's right to left, and rows from front to back.

    Attributes:
        transpose: whether rows and columns change places, as for a patient on the side
        flip_rows, flip_columns: whether their order is reversed after that
    """

    transpose: bool = False
    flip_rows: bool = False
    flip_columns: bool = False

    @classmethod
    def from_orientation(cls, orientation: tuple[float, ...] | None) -> SliceOrientation:
        """Return the turn for ImageOrientationPatient (PS3.3 C.7.6.2.1.1); none unless axial."""
        if orientation is None or find_plane(orientation) != "axial":
            return cls()
        across = orientation[:3]
        down = orientation[3:]
        transpose = abs(across[1]) > abs(across[0])
        if transpose:
            across, down = down, across
        return cls(transpose, down[1] < 0, across[0] < 0)

    def turn_image(self, image: Image) -> Image:
        """Turn an image [rows, columns]."""
        image = image.T if self.transpose else image
        return image[:: -1 if self.flip_rows else 1, :: -1 if self.flip_columns else 1]

    def restore_image(self, image: npt.NDArray[Any]) -> npt.NDArray[Any]:
        """Undo `turn_image`."""
        image = image[:: -1 if self.flip_rows else 1, :: -1 if self.flip_columns else 1]
        return image.T if self.transpose else image

    def turn_boxes(self, boxes: Image) -> Image:
        """Turn boxes [N, 4]: left, top, right, bottom as shares of the image's sides."""
        boxes = boxes[:, [1, 0, 3, 2]] if self.transpose else boxes.copy()
        if self.flip_columns:
            boxes[:, [0, 2]] = 1 - boxes[:, [2, 0]]
        if self.flip_rows:
            boxes[:, [1, 3]] = 1 - boxes[:, [3, 1]]
        return boxes

    def restore_boxes(self, boxes: Image) -> Image:
        """Undo `turn_boxes`."""
        boxes = replace(self, transpose=False).turn_boxes(boxes)
        return boxes[:, [1, 0, 3, 2]] if self.transpose else boxes


def place_in_square(extent: tuple[float, float], size: int) -> tuple[int, int, int, int]:
    """Return top, left, rows and columns of an image in the middle of a square, not stretched.

    Args:
        extent: height and width of the image, in any unit
    """
    rows, columns = (max(1, round(size * side / max(extent))) for side in extent)
    return (size - rows) // 2, (size - columns) // 2, rows, columns


def fit_into_square(image: Image, extent: tuple[float, float], size: int, fill: float) -> Image:
    """Resample an image to [size, size] so that what is round stays round.

    Args:
        image: [rows, columns]
        extent: its height and width, in any unit
    """
    top, left, rows, columns = place_in_square(extent, size)
    square = np.full((size, size), fill, np.float32)
    square[top : top + rows, left : left + columns] = resize_image(image, rows, columns)
    return square
