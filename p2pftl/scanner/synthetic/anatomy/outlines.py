"""Outlines of chest cavity, mediastinum, heart and diaphragm as signed distances in mm.

The functions take points x, y in mm and their level `u` from lung apex (0) to base (1): a float for
a slice, or an array with one level per point. So vessels and lesions are placed in the same shapes
that are painted.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np

from p2pftl.scanner.synthetic.anatomy.build import BodyMeasurements
from p2pftl.scanner.synthetic.anatomy.shapes import (
    Level,
    Plane,
    ellipse_distance,
    interpolate_along_z,
    smooth_union,
    superellipse_distance,
)

Structure = Literal["lungs", "lesions", "heart", "liver", "spleen"]
# Where structures overlap, a later one covers an earlier one.
STRUCTURES: tuple[Structure, ...] = ("lungs", "lesions", "heart", "liver", "spleen")

CAVITY_LEVELS = (0.0, 0.06, 0.2, 0.45, 0.75, 1.0)
CAVITY_WIDTH = (0.42, 0.60, 0.83, 0.97, 1.0, 0.98)
CAVITY_DEPTH = (0.55, 0.68, 0.85, 0.97, 1.0, 1.02)
# levels at which the domes of the diaphragm begin and the heart ends
RIGHT_DOME = 0.77
LEFT_DOME = 0.83
HEART_FLOOR = 0.91
FAR = 300.0  # mm; larger than any distance in an image


@dataclass(frozen=True)
class OrganOutlines:
    """Signed distance maps of the chest organs, in mm and negative inside."""

    cavity: Plane
    heart: Plane
    mediastinum: Plane
    diaphragm: Plane

    @property
    def lung_distance(self) -> Plane:
        """Signed distance to the lungs: the cavity minus pleura, mediastinum and abdomen."""
        return np.maximum(np.maximum(self.cavity + 2, -self.mediastinum), -self.diaphragm)


def outline_organs(build: BodyMeasurements, x: Plane, y: Plane, u: Level) -> OrganOutlines:
    """Compute the signed distance from each point to each chest organ."""
    heart = outline_heart(build, x, y, u)
    return OrganOutlines(
        cavity=outline_cavity(build, x, y, u),
        # the heart rests on the diaphragm; fat, not lung, fills the angle between them
        heart=heart + interpolate_along_z(u - HEART_FLOOR, (-0.08, -0.02, 0), (0, 12, FAR)),
        mediastinum=outline_mediastinum(build, x, y, u, heart),
        diaphragm=np.minimum(outline_right_dome(build, x, y, u), outline_left_dome(build, x, y, u)),
    )


def outline_cavity(build: BodyMeasurements, x: Plane, y: Plane, u: Level) -> Plane:
    """Return the signed distance to the chest cavity, a rounded box with two rear bulges."""
    s = build.scale
    taper = interpolate_along_z(u, CAVITY_LEVELS, CAVITY_WIDTH)
    depth = build.chest_depth * interpolate_along_z(u, CAVITY_LEVELS, CAVITY_DEPTH)
    chest = superellipse_distance(x, y, 0, 2 * s, build.chest_width * taper, depth, 2.3)
    cy = 50 * s * taper * build.aspect
    a = 60 * s * taper
    b = 57 * s * taper * build.aspect
    for side in (-1, 1):
        gutter = ellipse_distance(x, y, side * 62 * s * taper, cy, a, b)
        chest = smooth_union(chest, gutter, 14)
    return chest


def sternum_y(build: BodyMeasurements, u: Level) -> Level:
    """Return the y coordinate of the inner surface of the sternum in mm."""
    return 4 * build.scale - build.chest_depth * interpolate_along_z(u, CAVITY_LEVELS, CAVITY_DEPTH)


def outline_heart(build: BodyMeasurements, x: Plane, y: Plane, u: Level) -> Plane:
    """Return the signed distance to the heart.

    The shape starts at the level of the valves and has no lower end. `outline_organs` closes it.
    """
    s = build.scale * build.heart
    size = interpolate_along_z(
        u, (0.46, 0.52, 0.6, 0.75, 0.95, 1.0), (0.45, 0.70, 0.88, 1.0, 0.97, 0.92)
    )
    cx = interpolate_along_z(u, (0.48, 0.7, 1), (5, 18, 27)) * s
    cy = interpolate_along_z(u, (0.48, 0.7, 1), (-24, -28, -36)) * s
    a = interpolate_along_z(u, (0.48, 0.7, 1), (46, 58, 60)) * s * size
    left = ellipse_distance(x, y, cx, cy, a, 36 * s * size, 0.62)
    cx = interpolate_along_z(u, (0.48, 0.8, 1), (-14, -19, -16)) * s
    right = ellipse_distance(x, y, cx, -18 * s, 24 * s * size, 33 * s * size, 0.25)
    shape: Plane = smooth_union(left, right, 12 * s) + interpolate_along_z(
        u, (0.43, 0.47), (FAR, 0)
    )
    return shape


def outline_mediastinum(
    build: BodyMeasurements, x: Plane, y: Plane, u: Level, heart: Plane
) -> Plane:
    """Return the signed distance to the mediastinum: spine, great vessels, hila and heart."""
    s = build.scale
    spine = build.spine_y
    shape = ellipse_distance(x, y, 0, spine + 8, 23 * s, 30 * s)
    width = interpolate_along_z(u, (0, 0.2, 0.35, 0.6, 1), (36, 36, 33, 23, 17)) * s
    centre = ellipse_distance(x, y, 2 * s, 8 * s, width, 52 * s)
    shape = smooth_union(shape, centre, 12 * s)
    width = interpolate_along_z(u, (0, 0.15, 0.3, 0.45, 0.6, 1), (40, 26, 14, 8, 7, 11)) * s
    front = ellipse_distance(x, y, -3 * s, -62 * s, width, 42 * s)
    shape = smooth_union(shape, front, 10 * s)
    size = interpolate_along_z(u, (0.22, 0.27, 0.36, 0.41), (0.3, 1, 1, 0.3)) * s
    aortic_arch = ellipse_distance(x, y, 22 * s, 14 * s, 24 * size, 30 * size, -0.5)
    shape = smooth_union(shape, aortic_arch, 10 * s)
    descending_aorta = ellipse_distance(x, y, 25 * s, spine - 22 * s, 16 * s, 16 * s)
    shape = smooth_union(shape, descending_aorta, 8 * s)
    size = interpolate_along_z(u, (0.34, 0.43, 0.56, 0.72), (0.05, 1, 1, 0.05)) * s
    right_hilum = ellipse_distance(x, y, -36 * s, 6 * s, 20 * size, 17 * size)
    shape = smooth_union(shape, right_hilum, 16 * s)
    left_hilum = ellipse_distance(x, y, 38 * s, 8 * s, 18 * size, 16 * size)
    shape = smooth_union(shape, left_hilum, 16 * s)
    return smooth_union(shape, heart, 7 * s)


def outline_right_dome(build: BodyMeasurements, x: Plane, y: Plane, u: Level) -> Plane:
    """Return the signed distance to the dome of the diaphragm above the liver."""
    right_lobe = outline_dome(build, x, y, u, RIGHT_DOME, (-64, 0, 72, 86))
    left_lobe = outline_dome(build, x, y, u, HEART_FLOOR - 0.07, (5, -50, 72, 40))
    return smooth_union(right_lobe, left_lobe, 20)


def outline_left_dome(build: BodyMeasurements, x: Plane, y: Plane, u: Level) -> Plane:
    """Return the signed distance to the dome of the diaphragm above stomach and spleen."""
    return outline_dome(build, x, y, u, LEFT_DOME, (68, 16, 66, 84))


def outline_dome(
    build: BodyMeasurements,
    x: Plane,
    y: Plane,
    u: Level,
    top: float,
    base: tuple[float, float, float, float],
) -> Plane:
    """Return the signed distance to a paraboloid dome with its apex at level `top`.

    `base` is its section at level 1: (x, y, half width, half depth) in mm in an average patient.
    """
    if isinstance(u, float) and u <= top:
        return np.full_like(x, FAR)
    cx, cy, a, b = (mm * build.scale for mm in base)
    size = interpolate_along_z(u, (top, 1), (0, 1)) ** 0.5
    shape = ellipse_distance(x, y, cx, cy, a * size + 0.5, b * size + 0.5)
    return np.where(u > top, shape, np.float32(FAR))
