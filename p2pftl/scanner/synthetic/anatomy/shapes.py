"""Shapes as signed distances in mm (negative inside), and the canvas on which they are painted."""

import math
from bisect import bisect_right
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np
import numpy.typing as npt

Plane = npt.NDArray[np.float32]
Level = Any  # position from lung apex (0) to base (1): a float, or an array with one per point

AIR_HU = -1000.0


def interpolate_along_z(u: Level, at: Sequence[float], values: Sequence[float]) -> Level:
    """Linearly interpolate a quantity along the body axis, like `np.interp`."""
    if isinstance(u, np.ndarray):
        return np.interp(u, at, values).astype(np.float32)
    # the same result as np.interp, which takes ten times as long for a single number
    above = bisect_right(at, u)
    if above in (0, len(at)):
        return float(values[max(above - 1, 0)])
    below = above - 1
    slope = (values[above] - values[below]) / (at[above] - at[below])
    return float(slope * (u - at[below]) + values[below])


def ellipse_distance(
    x: Plane, y: Plane, cx: Level, cy: Level, a: Level, b: Level, angle: float = 0.0
) -> Plane:
    """Return the first-order approximation of the distance to an ellipse.

    Args:
        x, y: points in mm
        cx, cy: centre in mm
        a, b: half axes in mm, along x and y before the rotation
        angle: rotation in radians
    """
    u = x - cx
    v = y - cy
    if angle:
        cos = math.cos(angle)
        sin = math.sin(angle)
        rotated_u = cos * u + sin * v
        v = cos * v - sin * u
        u = rotated_u
    u /= a
    v /= b
    radius = _vector_length(u, v) + np.float32(1e-6)
    u /= a
    v /= b
    distance: Plane = radius * (radius - 1)
    distance /= _vector_length(u, v) + np.float32(1e-9)
    return distance


def _vector_length(u: Plane, v: Plane) -> Plane:
    squared: Plane = u * u
    squared += v * v
    np.sqrt(squared, out=squared)
    return squared


def superellipse_distance(
    x: Plane, y: Plane, cx: Level, cy: Level, a: Level, b: Level, power: float
) -> Plane:
    """Return the approximate distance to a rounded box with half axes `a` and `b`.

    The larger `power` is, the sharper are the corners; 2 gives an ellipse.
    """
    radius = (np.abs((x - cx) / a) ** power + np.abs((y - cy) / b) ** power) ** (1 / power)
    distance: Plane = (radius - 1) * np.minimum(a, b).astype(np.float32)
    return distance


def smooth_union(first: Plane, second: Plane, radius: Level) -> Plane:
    """Return the union of two shapes, with the edge between them rounded over `radius` mm."""
    difference = second - first
    mix = (0.5 + 0.5 * difference / radius).clip(0, 1).astype(np.float32, copy=False)
    union: Plane = second - difference * mix
    union -= radius * mix * (1 - mix)
    return union


@lru_cache(maxsize=16)
def pixel_centres(n: int, fov_mm: float) -> Plane:
    """Return the centres of `n` pixels across `fov_mm`, with 0 in the middle."""
    centres: Plane = (((np.arange(n) + 0.5) / n - 0.5) * fov_mm).astype(np.float32)
    centres.setflags(write=False)
    return centres


def find_pixel_region(
    n: int, pixel_mm: float, x: float, y: float, reach: float
) -> tuple[slice, slice]:
    """Return the row and column slices of an [n, n] image within `reach` mm of (x, y)."""
    sides = (y - reach, y + reach, x - reach, x + reach)
    top, bottom, left, right = (max(round(mm / pixel_mm + n / 2), 0) for mm in sides)
    return slice(top, bottom), slice(left, right)


class Canvas:
    """A square axial image, on which tissues are painted one over the other.

    Attributes:
        n: side of the image in pixels
        pixel: side of a pixel in mm
        straight_x, straight_y: pixel centres in mm, [n, n], to the left and the back of the patient
        x, y: the same, distorted by `warp`, so that no outline is a perfect ellipse
        hu: the image, [n, n]
    """

    def __init__(self, n: int, fov_mm: float, warp: tuple[Plane, Plane]) -> None:
        line = pixel_centres(n, fov_mm)
        self.n = n
        self.pixel = fov_mm / n
        self.straight_x = np.broadcast_to(line[None], (n, n))
        self.straight_y = np.broadcast_to(line[:, None], (n, n))
        self.x: Plane = self.straight_x + warp[0]
        self.y: Plane = self.straight_y + warp[1]
        self.hu: Plane = np.full((n, n), AIR_HU, np.float32)

    def compute_pixel_coverage(self, distance: Plane) -> Plane:
        """Return the fraction of each pixel that is inside a shape."""
        share: Plane = (0.5 - distance / self.pixel).clip(0, 1)
        return share

    def fill_shape(self, distance: Plane, hu: float | Plane) -> None:
        """Paint the inside of a shape, given by its signed distance [n, n]."""
        self.alpha_blend(self.compute_pixel_coverage(distance), hu)

    def alpha_blend(self, share: Plane, hu: float | Plane) -> None:
        """Alpha-blend HU values into the image, using `share` as each pixel's opacity."""
        self.hu += share * (hu - self.hu)

    def get_pixel_region(self, cx: float, cy: float, reach: float) -> tuple[slice, slice]:
        """Return the rows and columns within `reach` mm of a point, to paint small organs fast."""
        return find_pixel_region(self.n, self.pixel, cx, cy, reach)

    def fill_shape_in_region(
        self, where: tuple[slice, slice], distance: Plane, hu: float | Plane
    ) -> None:
        """Paint a shape into a rectangular part of the image.

        Array arguments must have the size of that part.
        """
        part = self.hu[where]
        part += self.compute_pixel_coverage(distance) * (hu - part)

    def paint_ellipse(
        self, cx: float, cy: float, a: float, b: float, hu: float | Plane, angle: float = 0.0
    ) -> None:
        """Paint a filled ellipse with a constant HU value or with a full-size texture."""
        where = self.get_pixel_region(cx, cy, max(a, b) + 6 + self.pixel)
        if self.x[where].size:
            value = hu[where] if isinstance(hu, np.ndarray) else hu
            distance = ellipse_distance(self.x[where], self.y[where], cx, cy, a, b, angle)
            self.fill_shape_in_region(where, distance, value)
