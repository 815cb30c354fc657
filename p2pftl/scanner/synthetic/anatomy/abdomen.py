"""The upper abdomen: liver, stomach and spleen.

The organs are placed as in Gray's Anatomy (42nd ed.). The left lobe of the liver crosses the
midline below the heart, the stomach is under the left dome of the diaphragm, and the spleen lies
behind the stomach against the ribs.
"""

from dataclasses import dataclass

import numpy as np

from p2pftl.scanner.synthetic.anatomy.build import BodyMeasurements
from p2pftl.scanner.synthetic.anatomy.outlines import (
    FAR,
    LEFT_DOME,
    RIGHT_DOME,
    OrganOutlines,
    outline_dome,
    outline_left_dome,
    outline_right_dome,
)
from p2pftl.scanner.synthetic.anatomy.shapes import Canvas, Plane, ellipse_distance, smooth_union
from p2pftl.scanner.synthetic.anatomy.wall import TissueTextures

# Tissue values in HU.
LIVER = 57.0
SPLEEN = 47.0
STOMACH_WALL = 38.0
STOMACH_FLUID = 10.0
STOMACH_GAS = -990.0


@dataclass(frozen=True)
class UpperAbdomen:
    """Signed distances to the organs of one slice, in mm."""

    liver: Plane
    stomach: Plane
    spleen: Plane


def outline_upper_abdomen(
    build: BodyMeasurements, x: Plane, y: Plane, u: float, chest: OrganOutlines
) -> UpperAbdomen:
    """Compute the outlines of the liver, stomach and spleen in one axial slice."""
    if u <= RIGHT_DOME:
        return UpperAbdomen(*[np.full_like(x, FAR)] * 3)
    s = build.scale
    # spine, aorta, oesophagus and azygos vein lie behind the crura of the diaphragm
    crura = ellipse_distance(x, y, 7 * s, build.spine_y - 4 * s, 36 * s, 42 * s)
    vena_cava = ellipse_distance(x, y, -24 * s, 6 * s, 13 * s, 11 * s)
    room = np.maximum.reduce([chest.cavity + 3, 2 - chest.heart, -crura, -vena_cava])
    liver = np.maximum(outline_right_dome(build, x, y, u) + 1.5, room)
    fundus = outline_dome(build, x, y, u, LEFT_DOME + 0.02, (58, -4, 38, 42))
    stomach = np.maximum.reduce([fundus, room, 3 - liver])
    hilum = smooth_union(ellipse_distance(x, y, 46 * s, -14 * s, 62 * s, 56 * s), y + 5 * s, 14)
    spleen = -smooth_union(-outline_left_dome(build, x, y, u) - 2, hilum, 14)
    return UpperAbdomen(liver, stomach, np.maximum(spleen, room))


def paint_upper_abdomen(
    canvas: Canvas, build: BodyMeasurements, tissue: TissueTextures, organs: UpperAbdomen
) -> None:
    """Paint the liver, spleen and stomach, with the stomach gas in front as when supine."""
    added = 40 * build.contrast_enhancement + 5 * tissue.grain
    canvas.fill_shape(organs.liver, LIVER + added)
    canvas.fill_shape(organs.spleen, SPLEEN + added)
    canvas.fill_shape(organs.stomach, STOMACH_WALL + added)
    canvas.fill_shape(organs.stomach + 5, STOMACH_FLUID + 5 * tissue.grain)
    canvas.fill_shape(
        np.maximum(organs.stomach + 5, canvas.straight_y + 14 * build.scale), STOMACH_GAS
    )
