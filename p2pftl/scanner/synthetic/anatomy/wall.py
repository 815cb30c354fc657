"""The chest wall: skin, fat, muscles, ribs, spine, sternum and scapulae, and the patient table."""

import math
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from p2pftl.scanner.synthetic.anatomy.build import BodyMeasurements
from p2pftl.scanner.synthetic.anatomy.outlines import outline_cavity, sternum_y
from p2pftl.scanner.synthetic.anatomy.shapes import (
    Canvas,
    Plane,
    ellipse_distance,
    interpolate_along_z,
    smooth_union,
    superellipse_distance,
)

# HU
TABLE = -350.0
SKIN = -20.0
FAT = -105.0
MUSCLE = 54.0
INTERCOSTAL = 8.0
CARTILAGE = 100.0
VERTEBRAE_PER_LUNG = 9.5
RIBS_IN_A_SLICE = 7


@dataclass(frozen=True)
class TissueTextures:
    """Random textures of one slice, [n, n] each.

    Attributes:
        patches: patches of some centimetres
        relief: slow variation
    """

    grain: Plane
    patches: Plane
    relief: Plane


def paint_chest_wall(
    canvas: Canvas, build: BodyMeasurements, u: float, tissue: TissueTextures, inner: Plane
) -> None:
    """Paint the patient table and the skin, fat, muscles and bones around the chest cavity.

    Args:
        u: level from lung apex (0) to base (1)
    """
    _paint_table(canvas, build)
    skin = _outline_skin(canvas, build, u)
    canvas.fill_shape(skin, FAT + 9 * tissue.grain)
    canvas.fill_shape(np.maximum(skin, -(skin + 2.2)), SKIN)
    _paint_muscles(canvas, build, u, tissue, inner, skin)
    canvas.fill_shape(inner - 8.5, INTERCOSTAL + 8 * tissue.grain)
    canvas.fill_shape(np.maximum(inner - 2.5, -(inner - 0.2)), -40.0)
    canvas.fill_shape(inner, FAT + 10 + 9 * tissue.grain)
    # Bone marrow loses density between the ages of 45 and 90.
    marrow = (1 - 0.45 * min(max((build.age - 45) / 45, 0), 1)) * 200 + 45 * tissue.grain
    marrow = marrow * build.bone
    _paint_ribs(canvas, build, u, marrow, skin)
    _paint_vertebra(canvas, build, u, marrow, tissue)
    _paint_sternum(canvas, build, u, marrow)
    _paint_scapulae(canvas, build, u, marrow, tissue, np.maximum(skin + 4, 9 - inner))


def _paint_table(canvas: Canvas, build: BodyMeasurements) -> None:
    x = canvas.straight_x
    y = canvas.straight_y
    cradle = np.abs(ellipse_distance(x, y, 0, build.body_depth + 15 - 400, 430, 406)) - 2.2
    cradle = np.maximum(cradle, np.abs(x) - 205)
    canvas.fill_shape(np.where(y > 20, cradle, 99), TABLE)


def _outline_skin(canvas: Canvas, build: BodyMeasurements, u: float) -> Plane:
    """Return the outline of the body, with breasts and shoulders."""
    x = canvas.x
    y = canvas.y
    s = build.scale
    width = build.body_width * interpolate_along_z(u, (0, 0.1, 0.3, 1), (0.86, 0.95, 1, 1))
    body = superellipse_distance(x, y, 0, 11, width, build.body_depth, 2.35)
    if build.sex == "F":
        size = interpolate_along_z(u, (0.3, 0.55, 0.75, 0.95), (0, 1, 1, 0))
        cy = -0.8 * build.body_depth
        depth = (8 + 0.7 * build.fat_mm) * size + 14
        for side in (-1, 1):
            breast = ellipse_distance(x, y, side * 78 * s, cy, 62 * s, depth, side * 0.35)
            body = smooth_union(body, breast, 18)
    if u < 0.2:
        for side in (-1, 1):
            shoulder = ellipse_distance(x, y, side * 0.82 * build.body_width, 6, 62, 58)
            shoulder = shoulder + interpolate_along_z(u, (0.1, 0.2), (0, 40))
            body = smooth_union(body, shoulder, 20)
    return body


def _paint_muscles(
    canvas: Canvas,
    build: BodyMeasurements,
    u: float,
    tissue: TissueTextures,
    inner: Plane,
    skin: Plane,
) -> None:
    x = canvas.x
    y = canvas.y
    s = build.scale
    depth = np.clip(canvas.straight_y / build.chest_depth, -0.5, 1)
    lateral = 6 * np.abs(canvas.straight_x) / build.chest_width
    thickness = 10 + build.muscle_mm * (0.7 + 0.5 * depth) + lateral
    muscle = inner - thickness
    for side in (-1, 1):
        cy = build.spine_y + 40 * s
        erector_spinae = ellipse_distance(x, y, side * 30 * s, cy, 32 * s, 20 * s)
        muscle = smooth_union(muscle, erector_spinae, 8)
        if u < 0.5:
            cy = sternum_y(build, u) + 2 * s
            b = interpolate_along_z(u, (0.3, 0.5), (13, 3))
            pectoral = ellipse_distance(x, y, side * 72 * s, cy, 58 * s, b, side * 0.3)
            muscle = smooth_union(muscle, pectoral, 6)
    muscle = np.maximum(muscle, skin + min(6.0, build.fat_mm))
    # fat between the layers of muscle
    first_gap = np.abs(inner - 14 - 2.5 * tissue.relief)
    second_gap = np.abs(inner - 24 - 4 * tissue.relief)
    distance = np.minimum(first_gap, second_gap) / max(1.1, 0.6 * canvas.pixel)
    fat = np.exp(-(distance**2)) * np.clip(0.6 + 0.8 * tissue.patches, 0, 1)
    streaks = np.clip(tissue.grain - 1.0, 0, 1.5)
    canvas.fill_shape(muscle, MUSCLE + 7 * tissue.grain - 75 * fat - 16 * streaks)


def _paint_bone(
    canvas: Canvas,
    where: tuple[slice, slice],
    outline: Plane,
    cortex: float,
    marrow: float | Plane,
    shell: float,
) -> None:
    """Paint a bone: marrow inside a cortex of `shell` mm.

    Args:
        cortex: HU of the cortex
        marrow: HU of the marrow, a number or an image [n, n]
    """
    canvas.fill_shape_in_region(where, outline, cortex)
    inside = marrow[where] if isinstance(marrow, np.ndarray) else marrow
    canvas.fill_shape_in_region(where, outline + shell, inside)


def _paint_ribs(
    canvas: Canvas, build: BodyMeasurements, u: float, marrow: Plane, skin: Plane
) -> None:
    """Paint the ribs, which run obliquely.

    An axial slice cuts several ribs. From one slice to the next below, the section of a rib moves
    from the spine around the chest to the sternum.
    """
    s = build.scale
    step = 0.06
    for side in (-1, 1):
        ribs_above = u * VERTEBRAE_PER_LUNG + build.rib_phase + 0.13 * side
        progress = (np.arange(RIBS_IN_A_SLICE) + ribs_above % 1.0) / RIBS_IN_A_SLICE
        angles = np.radians(104 - 196 * progress)  # from the spine (0) to the sternum (1)
        angles = np.concatenate([angles - step, angles, angles + step])
        before, centre, after = _project_on_cavity(build, side, angles, u).reshape(3, -1, 2)
        for i, part in enumerate(progress):
            (cx, cy) = centre[i]
            tangent = after[i] - before[i]
            if abs(cx) < (25 if cy > 0 else 30) * s:
                continue
            rib = math.floor(ribs_above) - i  # number of the rib, the same at every level
            variation = 0.85 + 0.3 * ((rib * 37 + 11) % 10) / 10
            half = (15 + 7 * math.sin(math.pi * part)) * s * variation
            where = canvas.get_pixel_region(cx, cy, half + 9)  # type: ignore[arg-type]
            angle = math.atan2(tangent[1], tangent[0])
            outline = ellipse_distance(
                canvas.x[where], canvas.y[where], float(cx), float(cy), half, 4.4 * s, angle
            )
            outline = np.maximum(outline, skin[where] + 4)
            if cy < -0.62 * build.chest_depth:
                _paint_bone(canvas, where, outline, CARTILAGE + 20, CARTILAGE, 1.7)
            else:
                _paint_bone(canvas, where, outline, 690 * build.bone, marrow, 1.7)


def _project_on_cavity(
    build: BodyMeasurements, side: int, angles: npt.NDArray[np.float64], u: float
) -> Plane:
    """Return the [N, 2] points just outside the chest cavity in the directions `angles`.

    An angle of 0 is lateral, positive angles are towards the back.
    """
    radius = np.linspace(30, 230, 201, dtype=np.float32)
    x = side * np.cos(angles).astype(np.float32)
    y = np.sin(angles).astype(np.float32)
    outside = outline_cavity(build, x[:, None] * radius, y[:, None] * radius, u) > 0
    distance = radius[np.argmax(outside, 1)] + 5
    return np.stack([x * distance, y * distance], 1)


def _paint_vertebra(
    canvas: Canvas, build: BodyMeasurements, u: float, marrow: Plane, tissue: TissueTextures
) -> None:
    """Paint the vertebra or disc at level `u`, with its arch, processes and spinal canal."""
    s = build.scale
    y0 = build.spine_y
    phase = (u * VERTEBRAE_PER_LUNG + build.rib_phase) % 1.0  # position in one vertebra and disc
    process = interpolate_along_z(phase, (0, 0.08, 0.5, 0.62, 0.92, 1), (1, 1, 1, 0, 0, 1))
    disc = interpolate_along_z(phase, (0.66, 0.74, 0.86, 0.94), (0, 1, 1, 0))
    where = canvas.get_pixel_region(0, y0 + 26 * s, 58 * s)
    x = canvas.x[where]
    y = canvas.y[where]
    arch = np.abs(ellipse_distance(x, y, 0, y0 + 25 * s, 15.5 * s, 13.5 * s)) - 3.6 * s
    arch = np.maximum(arch, -(y - (y0 + 12 * s)))
    spinous_process = ellipse_distance(x, y, 0, y0 + 46 * s, 3.6 * s, 10 * s)
    rear = np.minimum(arch, spinous_process)
    if process > 0.1:
        for side in (-1, 1):
            cx = side * 27 * s
            a = 15 * s * process
            b = 4.6 * s * process
            transverse_process = ellipse_distance(x, y, cx, y0 + 24 * s, a, b, side * 0.45)
            a = 11 * s * process
            b = 5 * s * process
            rib_head = ellipse_distance(x, y, cx, y0 + 10 * s, a, b, side * 0.5)
            rear = np.minimum(np.minimum(rear, transverse_process), rib_head)
    _paint_bone(canvas, where, rear, 640 * build.bone, 60 + marrow, 1.7)
    body = smooth_union(
        ellipse_distance(x, y, 0, y0, 18.5 * s, 15.5 * s),
        ellipse_distance(x, y, 0, y0 - 3, 16 * s, 14 * s),
        3,
    )
    cortex = (560 - 440 * disc) * build.bone
    _paint_bone(canvas, where, body, cortex, marrow + disc * (85 - marrow), 1.4)
    canvas.paint_ellipse(0, y0 + 25 * s, 10.5 * s, 9 * s, 22 + 3 * tissue.grain)  # spinal canal
    canvas.paint_ellipse(0, y0 + 25 * s, 6 * s, 5 * s, 38)  # cord


def _paint_sternum(canvas: Canvas, build: BodyMeasurements, u: float, marrow: Plane) -> None:
    s = build.scale
    front = sternum_y(build, u)
    if u > 0.06:
        width = interpolate_along_z(u, (0.06, 0.25, 0.4, 0.85, 1), (30, 24, 17, 15, 6)) * s
        where = canvas.get_pixel_region(0, front - 5, 36 * s)
        x = canvas.x[where]
        y = canvas.y[where]
        sternum = ellipse_distance(x, y, 0, front - 5, width, 6.2 * s)
        _paint_bone(canvas, where, sternum, 480 * build.bone, marrow - 30, 1.6)
    if u < 0.12:
        size = interpolate_along_z(u, (0, 0.09, 0.12), (1, 1, 0.2))
        for side in (-1, 1):  # clavicles
            cx = side * (52 + 200 * (0.06 - u)) * s
            cy = front - 6
            where = canvas.get_pixel_region(cx, cy, 44 * s)
            outline = ellipse_distance(
                canvas.x[where], canvas.y[where], cx, cy, 30 * s * size, 6 * s * size, -side * 0.5
            )
            _paint_bone(canvas, where, outline, 650 * build.bone, marrow, 1.8)


def _paint_scapulae(
    canvas: Canvas,
    build: BodyMeasurements,
    u: float,
    marrow: Plane,
    tissue: TissueTextures,
    room: Plane,
) -> None:
    """Paint the scapulae, their muscles and the humeral heads between ribs and skin."""
    size = interpolate_along_z(u, (0, 0.2, 0.5, 0.64), (1, 1, 0.75, 0.1))
    if size <= 0.15:
        return
    s = build.scale
    for side in (-1, 1):
        cx = side * 0.83 * (build.chest_width + 8)
        cy = 0.80 * build.chest_depth + 10
        angle = -side * 0.78
        where = canvas.get_pixel_region(cx, cy, 60 * s)
        x = canvas.x[where]
        y = canvas.y[where]
        muscle_hu = MUSCLE + 6 * tissue.grain[where]
        a = 40 * s * size
        b = 8 * s * size
        subscapularis = ellipse_distance(x, y, cx - side * 7, cy - 7, a, b, angle)
        canvas.fill_shape_in_region(where, np.maximum(subscapularis, room[where]), muscle_hu)
        a = 38 * s * size
        b = 9 * s * size
        infraspinatus = ellipse_distance(x, y, cx + side * 7, cy + 7, a, b, angle)
        canvas.fill_shape_in_region(where, np.maximum(infraspinatus, room[where]), muscle_hu)
        scapula = ellipse_distance(x, y, cx, cy, 44 * s * size, 3.4 * s, angle)
        if u < 0.3:
            a = 17 * s * interpolate_along_z(u, (0.2, 0.3), (1, 0.15))
            spine = ellipse_distance(x, y, cx + side * 14, cy + 9, a, 3 * s, side * 0.6)
            scapula = np.minimum(scapula, spine)
        scapula = np.maximum(scapula, room[where])
        _paint_bone(canvas, where, scapula, 620 * build.bone, 20 + marrow, 1.6)
        if u < 0.16:
            cx = side * (0.98 * build.chest_width + 28)
            where = canvas.get_pixel_region(cx, -2, 30 * s)
            humerus = ellipse_distance(canvas.x[where], canvas.y[where], cx, -2, 21 * s, 20 * s)
            humerus = humerus + interpolate_along_z(u, (0.1, 0.16), (0, 20))
            _paint_bone(
                canvas, where, np.maximum(humerus, room[where]), 520 * build.bone, marrow, 2
            )
