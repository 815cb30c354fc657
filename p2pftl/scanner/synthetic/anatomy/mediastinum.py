"""Organs between the lungs: great vessels, airways, oesophagus and heart."""

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from p2pftl.scanner.synthetic.anatomy.build import BodyMeasurements
from p2pftl.scanner.synthetic.anatomy.shapes import (
    Canvas,
    Plane,
    ellipse_distance,
    interpolate_along_z,
    smooth_union,
)
from p2pftl.scanner.synthetic.anatomy.wall import TissueTextures

# Tissue values in HU.
EPICARDIAL_FAT = -92.0
MYOCARDIUM = 50.0
AIRWAY_WALL = 10.0
AIRWAY_LUMEN = -988.0


@dataclass(frozen=True)
class TubularOrgan:
    """An organ with an elliptical cross section at every level.

    Attributes:
        rows: (u, x, y, half width, half depth) at some levels `u` from lung apex (0) to base (1),
            in mm for a patient of average size. Between them it is interpolated; above the first
            and below the last there is no organ.
        angle: rotation of the ellipse in radians
        from_spine: whether y is relative to the vertebral bodies, not to the centre of the chest
    """

    rows: tuple[tuple[float, float, float, float, float], ...]
    angle: float = 0.0
    from_spine: bool = False

    def cross_section(
        self, build: BodyMeasurements, u: float
    ) -> tuple[float, float, float, float] | None:
        """Return the organ's (x, y, half width, half depth) in mm at level `u`, or None."""
        levels = [row[0] for row in self.rows]
        if not levels[0] <= u <= levels[-1]:
            return None
        x, y, a, b = (
            interpolate_along_z(u, levels, [row[i] for row in self.rows]) * build.scale
            for i in (1, 2, 3, 4)
        )
        return x, y + (build.spine_y if self.from_spine else 0), a, b


AORTIC_ROOT = TubularOrgan(
    (
        (0.28, -6, -28, 4, 4),
        (0.32, -5, -30, 16, 16),
        (0.55, -2, -30, 16.5, 16.5),
        (0.64, 4, -28, 15, 15),
        (0.67, 6, -27, 4, 4),
    )
)
DESCENDING_AORTA = TubularOrgan(
    (
        (0.32, 24, -22, 4, 4),
        (0.35, 24, -22, 12.3, 12.3),
        (0.8, 21, -23, 12, 12),
        (1.1, 12, -25, 11, 11),
    ),
    from_spine=True,
)
SUPERIOR_CAVA = TubularOrgan(
    (
        (0.0, -30, -18, 8, 8),
        (0.24, -23, -20, 9, 10),
        (0.45, -24, -16, 9.5, 8.5),
        (0.62, -24, -12, 9.5, 9),
        (0.64, -24, -12, 4, 4),
    )
)
PULMONARY_TRUNK = TubularOrgan(
    ((0.42, 20, -30, 6, 6), (0.46, 20, -27, 15, 15), (0.58, 16, -34, 15, 14), (0.62, 14, -38, 6, 6))
)
GREAT_VESSELS = (
    DESCENDING_AORTA,
    AORTIC_ROOT,
    # brachiocephalic trunk
    TubularOrgan(((0.0, -14, -12, 6, 6), (0.26, -8, -8, 7, 6.5), (0.30, -4, -8, 6, 6))),
    # left carotid artery
    TubularOrgan(((0.0, 15, -6, 4.5, 4.5), (0.28, 9, -3, 5, 5))),
    # left subclavian artery
    TubularOrgan(((0.0, 27, 10, 5, 5), (0.28, 21, 6, 5.5, 5.5))),
    SUPERIOR_CAVA,
    # left brachiocephalic vein
    TubularOrgan(
        (
            (0.18, 24, -28, 6, 5),
            (0.21, 14, -28, 17, 6),
            (0.27, -4, -27, 16, 6),
            (0.29, -14, -26, 6, 5),
        ),
        0.25,
    ),
    # azygos vein
    TubularOrgan(
        ((0.34, -9, -21, 3, 3), (0.40, -9, -21, 4, 4), (1.1, -7, -19, 3.4, 3.4)), from_spine=True
    ),
    PULMONARY_TRUNK,
    # left pulmonary artery
    TubularOrgan(
        ((0.40, 32, -4, 5, 6), (0.43, 31, -4, 13, 17), (0.50, 30, 0, 12, 14), (0.53, 30, 2, 4, 5)),
        -0.4,
    ),
    # right pulmonary artery
    TubularOrgan(
        (
            (0.44, -10, -5, 12, 3),
            (0.47, -14, -4, 30, 8.5),
            (0.53, -16, -3, 28, 8),
            (0.56, -20, -2, 10, 3),
        ),
        -0.12,
    ),
    # inferior vena cava
    TubularOrgan(((0.84, -22, 2, 8, 6), (0.88, -24, 4, 13, 10), (1.1, -24, 8, 13, 11))),
)
# right of the descending aorta, then in front of it to the left
OESOPHAGUS = TubularOrgan(
    ((0.0, 5, -30, 7, 5), (0.5, 3, -25, 7.5, 5.5), (0.8, 4, -36, 8, 6), (1.0, 17, -44, 9, 7)),
    from_spine=True,
)
AORTIC_ARCH = (
    TubularOrgan(
        (
            (0.255, 10, -6, 12, 5),
            (0.285, 10, -6, 34, 14),
            (0.33, 10, -6, 34, 13),
            (0.36, 10, -6, 12, 4),
        ),
        0.75,
    ),
    TubularOrgan(
        (
            (0.26, 24, 22, 5, 6),
            (0.29, 24, 22, 13, 16),
            (0.38, 24, 26, 13, 15),
            (0.41, 24, 30, 12, 12),
        )
    ),
)
HEART_CHAMBERS = (
    # left atrium
    TubularOrgan(
        ((0.50, 8, 4, 12, 5), (0.54, 8, 4, 27, 14), (0.66, 10, 6, 27, 14), (0.72, 12, 8, 10, 5)),
        0.1,
    ),
    # right atrium
    TubularOrgan(
        (
            (0.54, -20, -16, 8, 10),
            (0.60, -21, -15, 17, 22),
            (0.82, -21, -13, 17, 23),
            (0.90, -20, -8, 8, 10),
        ),
        0.2,
    ),
    # right ventricle
    TubularOrgan(
        (
            (0.58, 4, -46, 12, 6),
            (0.66, 6, -45, 28, 13),
            (0.90, 10, -46, 32, 14),
            (0.98, 14, -46, 14, 6),
        ),
        0.32,
    ),
    # left ventricle
    TubularOrgan(
        (
            (0.62, 30, -16, 10, 6),
            (0.70, 36, -17, 28, 15),
            (0.88, 42, -22, 28, 15),
            (0.96, 46, -28, 10, 6),
        ),
        0.62,
    ),
)
CORONARY_GROOVES = (
    TubularOrgan(((0.56, -16, -44, 7, 5), (0.95, -14, -44, 8, 6)), 0.5),  # right coronary
    TubularOrgan(((0.58, 40, 2, 6, 4), (0.9, 42, 4, 7, 4)), 0.5),  # left circumflex
    TubularOrgan(((0.56, 34, -50, 7, 3), (0.95, 44, -58, 8, 4)), 0.5),  # between the ventricles
)
TRACHEA = TubularOrgan(
    ((-0.1, -1, 14, 9.3, 8.4), (0.40, -1, 14, 9.3, 8.4), (0.425, -1, 14.5, 13, 7.6))
)
MAIN_BRONCHI = (
    TubularOrgan(
        (
            (0.425, -9, 15, 7.7, 6.8),
            (0.50, -24, 13, 7.5, 6.6),
            (0.53, -29, 12, 7, 6),
            (0.60, -31, 12, 5, 5),
        ),
        -0.2,
    ),
    TubularOrgan(
        (
            (0.425, 9, 15, 7.5, 6.6),
            (0.50, 22, 16, 7, 6),
            (0.55, 31, 14, 6.4, 5.4),
            (0.60, 34, 14, 4.6, 4.6),
        ),
        0.2,
    ),
)


def paint_mediastinum(
    canvas: Canvas, build: BodyMeasurements, u: float, tissue: TissueTextures, heart: Plane
) -> None:
    """Paint vessels, oesophagus, heart and airways at level `u`, from apex (0) to base (1)."""
    blood = build.blood_hu + 5 * tissue.grain
    _paint_connective_tissue(canvas, tissue)
    for vessel in GREAT_VESSELS:
        _paint_tube(canvas, build, u, vessel, blood)
    _paint_tube(canvas, build, u, OESOPHAGUS, 34 + 5 * tissue.grain)
    _paint_arch(canvas, build, u, blood)
    _paint_heart(canvas, build, u, tissue, blood, heart)
    # Paint all airway walls before any lumen, so that no wall cuts through a junction.
    for airway in (TRACHEA, *MAIN_BRONCHI):
        section = airway.cross_section(build, u)
        if section:
            x, y, a, b = section
            canvas.paint_ellipse(x, y, a + 1.5, b + 1.5, AIRWAY_WALL, airway.angle)
    for airway in (TRACHEA, *MAIN_BRONCHI):
        _paint_tube(canvas, build, u, airway, AIRWAY_LUMEN)


def _outline_tubes(
    canvas: Canvas, build: BodyMeasurements, u: float, tubes: Iterable[TubularOrgan]
) -> list[Plane]:
    """Return a signed distance map in mm for each tubular organ present at level `u`."""
    return [
        ellipse_distance(canvas.x, canvas.y, *section, tube.angle)
        for tube in tubes
        if (section := tube.cross_section(build, u))
    ]


def _paint_tube(
    canvas: Canvas, build: BodyMeasurements, u: float, tube: TubularOrgan, hu: float | Plane
) -> None:
    section = tube.cross_section(build, u)
    if section:
        canvas.paint_ellipse(*section, hu, tube.angle)


def _paint_connective_tissue(canvas: Canvas, tissue: TissueTextures) -> None:
    """Paint small lymph nodes and connective tissue into the fat between the lungs."""
    is_fat = np.abs(canvas.hu + 95) < 45
    canvas.alpha_blend(np.clip(tissue.grain - 1.1, 0, 0.7) * is_fat, 25.0)


def _paint_arch(canvas: Canvas, build: BodyMeasurements, u: float, blood: Plane) -> None:
    if parts := _outline_tubes(canvas, build, u, AORTIC_ARCH):
        canvas.fill_shape(
            parts[0] if len(parts) == 1 else smooth_union(parts[0], parts[1], 5), blood
        )


def _paint_heart(
    canvas: Canvas,
    build: BodyMeasurements,
    u: float,
    tissue: TissueTextures,
    blood: Plane,
    outline: Plane,
) -> None:
    if u < 0.45:
        return
    canvas.fill_shape(outline + 1.2, EPICARDIAL_FAT + 6 * tissue.grain)
    muscle = outline + 4.5
    for groove in _outline_tubes(canvas, build, u, CORONARY_GROOVES):
        muscle = np.maximum(muscle, -groove)
    canvas.fill_shape(muscle, MYOCARDIUM + 5 * tissue.grain + 50 * build.contrast_enhancement)
    for chamber in _outline_tubes(canvas, build, u, HEART_CHAMBERS):
        canvas.fill_shape(np.maximum(chamber + 1.5 * tissue.relief, outline + 8), blood)
    if u < 0.67:  # the great vessels start in the upper part of the heart
        for vessel in (AORTIC_ROOT, SUPERIOR_CAVA, PULMONARY_TRUNK):
            _paint_tube(canvas, build, u, vessel, blood)
