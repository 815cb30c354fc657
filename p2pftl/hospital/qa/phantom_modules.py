"""Classify a phantom image as water, CatPhan or ACR, and measure its inserts.

Geometry: CatPhan modules are discs of 150 mm in a housing of 200 mm; CTP404 has inserts of 12 mm at
58.5 mm from the centre. ACR module 1 has rods of 25 mm at 63 mm. Inserts are identified by the rank
of their HU values, which a wrong calibration does not change. Their positions are not used for
this, so the phantom may be rotated or mirrored.
"""

import math
from dataclasses import dataclass

import numpy as np
from scipy import ndimage

from p2pftl.scanner.qa.phantom_position import Mask, PhantomView, Pixels, fit_circle

CATPHAN_MODULE_MM = 75.0
INSERT_HU = 40.0  # minimum contrast of an insert
INSERT_MM2 = 20.0  # minimum area of an insert
WALL_HU = 30.0  # smallest contrast between a wall and the water
MIN_WALL_MM = 5.0  # a thinner bright rim can be the overshoot of a sharp kernel


@dataclass(frozen=True)
class PhantomInterior:
    """The structures found inside a phantom in one image.

    Attributes:
        outer_hu: median at 70 % of the radius of the water or the module, HU
        clear_mm: radius that is free of wall, air bubble and padding, mm
        has_wall: whether the phantom is a vessel, whose wall is denser than its content
        has_inserts: whether the phantom contains other materials
        has_housing: whether the phantom is a 150 mm disc in another material, like a CatPhan module
        has_water_shell: whether a denser core lies in water-equivalent plastic, like ACR module 2
    """

    outer_hu: float
    clear_mm: float
    has_wall: bool
    has_inserts: bool
    has_housing: bool
    has_water_shell: bool


def detect_phantom_structures(view: PhantomView) -> PhantomInterior:
    """Detect the wall, inserts and housing of a phantom.

    Rings, cupping and streaks must not count as inserts. Otherwise the images of a faulty scanner
    would be skipped instead of failing the check.
    """
    radius = view.position.radius_mm
    distance = view.distance
    core = float(np.nanmedian(view.hu[distance < radius / 2]))
    at, profile = _compute_radial_profile(view, max(1.0, view.pixel_mm))
    smooth = ndimage.uniform_filter(np.nan_to_num(view.hu, nan=-1000), _count_pixels(view, 3))
    inner = _find_inner_radius(view, at, profile)
    # an air bubble lies at the top, against the wall
    top = np.arange(len(smooth))[:, None] < view.position.row - 0.6 * radius / view.pixel_mm
    air = top & (smooth < core - 300) & (distance < inner)
    bubble = ndimage.binary_propagation(air & (distance > inner - 3 - view.pixel_mm), mask=air)
    border = np.concatenate([distance[0], distance[-1], distance[:, 0], distance[:, -1]])
    clear = min(distance[bubble | np.isnan(view.hu)].min(initial=inner), border.min())
    # Inserts stand out from the radial profile, whereas rings and cupping are part of it. 1.48
    # converts the median absolute deviation into a standard deviation.
    inside = distance < clear - 3 - view.pixel_mm
    residual = np.abs(smooth - np.interp(distance, at, profile)) * inside
    noise = 1.48 * float(np.median(residual[inside])) if inside.any() else 0.0
    foreign = ndimage.binary_opening(
        residual > max(INSERT_HU, 5 * noise), np.ones((_count_pixels(view, 3),) * 2)
    )
    rim_hu = np.median(np.interp(np.linspace(inner, radius - 3, 9), at, profile))
    is_rim_denser = rim_hu > np.interp(0.72 * radius, at, profile)
    # A CatPhan has no further wall around its casing. Inside a vessel, such a step is an artefact.
    is_vessel = is_rim_denser and CATPHAN_MODULE_MM + 10 < inner <= radius - MIN_WALL_MM
    has_housing = not is_vessel and _has_housing(view, at, profile)
    outer_mm = 0.7 * (CATPHAN_MODULE_MM if has_housing else clear)
    return PhantomInterior(
        outer_hu=float(np.median(np.interp(outer_mm + np.arange(-5, 6), at, profile))),
        clear_mm=float(clear),
        has_wall=bool(inner < radius and is_rim_denser),
        has_inserts=_has_compact_part(foreign, view.pixel_mm),
        has_housing=has_housing,
        has_water_shell=_has_water_shell(at, profile, radius, core),
    )


def measure_ctp404(view: PhantomView) -> dict[str, float] | None:
    """Return the HU of each insert of a CatPhan CTP404 module, or None for another phantom.

    CatPhan 503, 504, 600 and 604 are supported.
    """
    values = _measure_ring(view, ring_mm=58.5, insert_mm=6.1, roi_mm=4.0, step=15)
    if values is None:
        return None
    values = np.sort(values)
    contrast = values - np.median(values)
    air = values[contrast < -700]
    light = values[(contrast >= -700) & (contrast < -45)]
    dense = values[contrast > 90]
    if len(air) > 3 or len(light) not in (3, 4) or len(dense) not in (2, 4):
        return None
    dense_names = ("bone_20", "delrin", "bone_50", "teflon")
    inserts = {
        "air": air.mean(),
        **dict(zip(("pmp", "ldpe", "polystyrene", "water"), light, strict=False)),
        "acrylic": values[contrast <= 90].max(),
        **dict(zip(dense_names if len(dense) == 4 else dense_names[1::2], dense, strict=True)),
    }
    return {name: float(value) for name, value in inserts.items()}


def measure_acr_module(view: PhantomView) -> dict[str, float] | None:
    """Return the HU of each insert of ACR module 1, or None for another phantom."""
    values = _measure_ring(view, ring_mm=63.0, insert_mm=12.5, roi_mm=8.0, step=45)  # 200 mm2
    if values is None:
        return None
    rods = values[::2]
    between = values[1::2]
    order = np.argsort(rods)
    air, polyethylene, acrylic, bone = rods[order]
    background = np.median(between)
    if not (polyethylene + 40 < background < acrylic - 40 and bone > background + 400):
        return None
    # the water insert lies between polyethylene and acrylic
    first, second = sorted(order[1:3])
    water = between[first if second - first == 1 else second]
    names = ("air", "polyethylene", "water", "acrylic", "bone")
    return dict(zip(names, map(float, (air, polyethylene, water, acrylic, bone)), strict=True))


def _measure_ring(
    view: PhantomView, ring_mm: float, insert_mm: float, roi_mm: float, step: int
) -> Pixels | None:
    """Measure the mean HU at regular angles around a phantom's ring of material samples.

    The first value is that of the air insert.

    The ring is fitted to the inserts, because the outline of the phantom may be out of view.

    Args:
        step: degrees between two regions

    Returns:
        None if the image has no such ring, or a part of it is not in the field of view.
    """
    centres = _find_inserts(view, ring_mm, insert_mm)
    if len(centres) < 3:
        return None
    row, column, radius = fit_circle(centres)
    if abs(radius * view.pixel_mm - ring_mm) > 2.5:
        return None
    first = math.atan2(centres[0, 0] - row, centres[0, 1] - column)
    y, x = np.ogrid[: view.hu.shape[0], : view.hu.shape[1]]
    reach = max(min(roi_mm, insert_mm - 2 * view.pixel_mm) / view.pixel_mm, 1)  # clear of the blur
    values = []
    for angle in first + np.radians(np.arange(0, 360, step)):
        down = y - row - radius * math.sin(angle)
        right = x - column - radius * math.cos(angle)
        region = view.hu[down**2 + right**2 < reach**2]
        values.append(region.mean() if len(region) else math.nan)
    return np.array(values) if np.isfinite(values).all() and values[0] < -800 else None


def _find_inserts(view: PhantomView, ring_mm: float, insert_mm: float) -> Pixels:
    """Return the [n, 2] centres (row, column) of round inserts near a ring, lowest HU first."""
    band = np.abs(view.distance - ring_mm) < insert_mm + 20
    background = np.nanmedian(view.hu[view.distance < ring_mm + insert_mm])
    contrast = np.nan_to_num(view.hu - background)
    smooth = ndimage.uniform_filter(contrast, _count_pixels(view, 3))
    labels, _ = ndimage.label((np.abs(smooth) > 60) & band)
    found = []
    for number, box in enumerate(ndimage.find_objects(labels), 1):
        part = labels[box] == number
        radius = math.sqrt(part.sum() / math.pi) * view.pixel_mm
        is_round = part.sum() > 0.6 * max(part.shape) ** 2
        if is_round and 0.7 * insert_mm < radius < insert_mm + 2 + 2 * view.pixel_mm:
            rows, columns = np.nonzero(part)
            centre = rows.mean() + box[0].start, columns.mean() + box[1].start
            found.append((smooth[box][part].mean(), *centre))
    return np.array(sorted(found)).reshape(-1, 3)[:, 1:]


def _compute_radial_profile(view: PhantomView, step: float) -> tuple[Pixels, Pixels]:
    """Return distances from the phantom's centre in mm, and the median HU at each distance."""
    inside = (view.distance < view.position.radius_mm) & np.isfinite(view.hu)
    bins = (view.distance[inside] / step).astype(np.int64)
    used = np.unique(bins)
    at = (used.astype(np.float64) + 0.5) * step
    return at, np.asarray(ndimage.median(view.hu[inside], bins, used))


def _find_inner_radius(view: PhantomView, at: Pixels, profile: Pixels) -> float:
    """Return the phantom's inner radius in mm, or its outer radius if it has no wall."""
    radius = view.position.radius_mm
    outermost = radius - 2 * max(1.0, view.pixel_mm) - 1  # beyond it the air blurs in
    differs = np.abs(profile - np.interp(0.72 * radius, at, profile)) > WALL_HU
    layers, count = ndimage.label(differs & (at > 0.72 * radius) & (at <= outermost))
    wall = at[layers == count]
    return float(wall.min()) if count and wall.max() > outermost - 5 else radius


def _has_water_shell(at: Pixels, profile: Pixels, radius: float, core_hu: float) -> bool:
    """Return whether a radial HU profile steps down from a flat core to a flat shell near 0 HU.

    The step is 90 HU in ACR module 2, and less in a slice that lies partly in the next module.
    """
    if not 95 < radius < 105 or at.max() < radius - 4:
        return False
    body = np.interp(radius - np.arange(14, 22), at, profile)
    shell = np.interp(radius - np.arange(4, 9), at, profile)
    step = np.median(body) - np.median(shell)
    unevenness = max(abs(np.median(body) - core_hu), np.ptp(shell))
    # At low voltages the shell is denser than water. Only a clear step then identifies the module.
    max_shell_hu = 30 if step > 45 else 15
    return bool(abs(np.median(shell)) < max_shell_hu and step > max(5.0, 2 * unevenness))


def _has_housing(view: PhantomView, at: Pixels, profile: Pixels) -> bool:
    """Return whether a radial HU profile shows the outer casing of a CatPhan phantom.

    The casing appears as a step at the module's edge, rather than as a slope.
    """
    smallest_mm = 90 if view.free_rim.any() else 82  # the field of view may cut off the casing
    if not smallest_mm < view.position.radius_mm < 115 or at.max() < smallest_mm - 2:
        return False
    bands = [profile[np.abs(at - CATPHAN_MODULE_MM - mm) <= 4] for mm in (-20, -7, 7)]
    far, near, outer = (float(np.median(band)) for band in bands)
    scatter = max(float(np.ptp(band)) for band in bands[1:])
    return abs(outer - near) > max(4.0, 3 * abs(near - far), scatter)


def _has_compact_part(mask: Mask, pixel_mm: float) -> bool:
    """Return whether a mask contains a blob that could be a material sample in a phantom."""
    labels, _ = ndimage.label(mask)
    for number, box in enumerate(ndimage.find_objects(labels), 1):
        part = labels[box] == number
        area = int(part.sum())
        if area * pixel_mm**2 >= INSERT_MM2 and area > 0.3 * max(part.shape) ** 2:
            return True
    return False


def _count_pixels(view: PhantomView, mm: float) -> int:
    return max(1, math.floor(mm / view.pixel_mm + 0.5))
