"""Locate a round phantom in a real CT image.

The phantom may be off centre, lie on the couch, sit in a holder or extend beyond the field of view.
Its outline is therefore fitted robustly:

1. Cast 360 rays from the innermost point of the object to find points on its outline.
2. Fit circles to 100 random triples of points, and keep the circle with the most inliers (RANSAC).
   Points on the couch or holder are outliers. The seed is fixed, so the result is repeatable.
3. Refine the circle to sub-pixel accuracy, using only the rays where the rim borders on air.

Reference: Fischler and Bolles, "Random Sample Consensus", 1981,
https://doi.org/10.1145/358669.358692
"""

import math
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
from scipy import ndimage

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.dicom.padding import find_padding

Pixels = npt.NDArray[np.float64]
Mask = npt.NDArray[np.bool_]
MIN_RADIUS_MM = 60.0
EDGE_HU = -500.0
RAYS = 360
_ANGLES = np.arange(RAYS) * 2 * math.pi / RAYS
_DIRECTIONS = np.stack([np.sin(_ANGLES), np.cos(_ANGLES)], axis=1)  # down, right


@dataclass(frozen=True)
class PhantomPosition:
    """Centre of the phantom in the image, in pixels, and its outer radius."""

    row: float
    column: float
    radius_mm: float


@dataclass(frozen=True)
class PhantomView:
    """An image together with the location of the phantom in it.

    Attributes:
        hu: image [n, m], HU; NaN for padding
        position: the phantom, or the field of view if the phantom fills it
        distance: distance of each pixel from the centre [n, m], mm
        free_rim: pixels [n, m] in the directions in which the rim borders on air
    """

    hu: Pixels
    pixel_mm: float
    position: PhantomPosition
    distance: Pixels
    free_rim: Mask


def find_phantom(hu: npt.ArrayLike, pixel_mm: float) -> PhantomView:
    """Find the phantom in an image [n, m], HU, with pixels of `pixel_mm`.

    Raises:
        DataError: E338 if the image shows no round object of at least 120 mm
    """
    image = np.array(hu, dtype=np.float64)
    padding = find_padding(image)
    image[padding] = -1000
    smooth = ndimage.gaussian_filter(image, 1.0)
    body = ndimage.binary_fill_holes(smooth > EDGE_HU)
    circle = _fit_outline(body, padding, pixel_mm)
    if circle is None or circle[2] * pixel_mm < MIN_RADIUS_MM:
        raise make_phantom_error(
            "no phantom found: the image shows no round object of at least 120 mm"
        )
    image[padding] = smooth[padding] = np.nan
    circle, free = _refine_rim(smooth, circle, pixel_mm)
    y, x = np.ogrid[: image.shape[0], : image.shape[1]]
    down = y - circle[0]
    right = x - circle[1]
    ray = np.rint(np.arctan2(down, right) * RAYS / (2 * math.pi)).astype(np.int64) % RAYS
    position = PhantomPosition(float(circle[0]), float(circle[1]), float(circle[2] * pixel_mm))
    return PhantomView(image, pixel_mm, position, np.hypot(down, right) * pixel_mm, free[ray])


def make_phantom_error(reason: str) -> DataError:
    """Return error E338 with the reason why an image cannot be measured."""
    problem = f"not an image of a water phantom: {reason}"
    fix = "give the series of a water phantom, a CatPhan or an ACR phantom"
    return DataError(codes.UNKNOWN_PHANTOM, problem, fix=fix)


def _fit_outline(body: Mask, padding: Mask, pixel_mm: float) -> Pixels | None:
    """Fit a circle to the phantom's mask, or return None if the mask is not round.

    The circle is (row, column, radius) in pixels.
    """
    # Find the outline along rays from the innermost point.
    depth = ndimage.distance_transform_edt(np.pad(body, 1))[1:-1, 1:-1]
    start = np.array(np.unravel_index(depth.argmax(), depth.shape), dtype=np.float64)
    steps = np.arange(0, math.hypot(*body.shape), 0.5)
    inside = _sample_rays(body.astype(np.float64), start, steps, 0.0) > 0.5
    ends = steps[inside.argmin(axis=1)]
    points = start + ends[:, None] * _DIRECTIONS
    # Ignore the points where the field of view ends rather than the object.
    beyond = (points + 2 * _DIRECTIONS).T
    seen = ndimage.map_coordinates(padding, beyond, order=0, cval=1) == 0
    if seen.mean() < 0.15:  # the phantom fills the field of view
        return np.array([*start, depth.max()])
    points = points[seen]
    tolerance = 0.5 + 0.5 / pixel_mm
    # RANSAC: keep the circle with the most inliers, and refit it to them.
    triples = np.random.default_rng(0).integers(len(points), size=(100, 3))
    circles = [fit_circle(points[triple]) for triple in triples]
    agreeing = max(
        (_measure_distance_to_circle(points, circle) < tolerance for circle in circles), key=np.sum
    )
    circle = fit_circle(points[agreeing])
    # A holder can only add to the outline. Many points inside the circle mean another shape.
    dented = np.hypot(*(points - circle[:2]).T) < circle[2] - 3 * tolerance
    is_round = agreeing.mean() >= 0.4 and dented.mean() < 0.2
    return circle if is_round and circle[2] < 1.5 * depth.max() + 20 / pixel_mm else None


def _refine_rim(smooth: Pixels, circle: Pixels, pixel_mm: float) -> tuple[Pixels, Mask]:
    """Refine the phantom's circular outline, and mark the directions in which it borders air."""
    reach = max(4 / pixel_mm, 3)
    steps = circle[2] + np.arange(-reach, reach, 0.25)
    rays = _sample_rays(smooth, circle[:2], steps, np.nan)
    free = np.isfinite(rays).all(axis=1) & (rays[:, 0] > -300) & (rays[:, -1] < -950)
    # the edge lies where a sharp step has the same area
    share = (rays - rays[:, -1:]) / np.maximum(rays[:, :1] - rays[:, -1:], 1)
    radii = steps[0] + 0.25 * (share.sum(axis=1) - 0.5)
    points = circle[:2] + radii[:, None] * _DIRECTIONS
    for tolerance in (1.0, 0.5):
        free &= _measure_distance_to_circle(points, circle) < tolerance * max(1, 1 / pixel_mm)
        if free.mean() < 0.25:
            return circle, np.zeros(RAYS, dtype=bool)
        circle = fit_circle(points[free])
    return circle, ndimage.minimum_filter1d(free, 7, mode="wrap")


def _sample_rays(image: Pixels, start: Pixels, steps: Pixels, outside: float) -> Pixels:
    """Sample an image along rays from `start` (row, column), giving shape [RAYS, steps]."""
    places = start[:, None, None] + _DIRECTIONS.T[:, :, None] * steps
    return np.asarray(ndimage.map_coordinates(image, places, order=1, cval=outside))


def fit_circle(points: Pixels) -> Pixels:
    """Fit (row, column, radius) to points [n, 2] by linear least squares (Kasa 1976)."""
    terms = np.column_stack([2 * points, np.ones(len(points))])
    row, column, rest = np.linalg.lstsq(terms, (points**2).sum(axis=1), rcond=None)[0]
    return np.array([row, column, math.sqrt(max(rest + row**2 + column**2, 0))])


def _measure_distance_to_circle(points: Pixels, circle: Pixels) -> Pixels:
    return np.asarray(np.abs(np.hypot(*(points - circle[:2]).T) - circle[2]))
