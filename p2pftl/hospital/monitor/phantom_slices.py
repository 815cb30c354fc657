"""Decide which phantom or module each measured slice of a study belongs to.

A phantom is a stack of modules, and several modules look uniform in a single slice. The other
slices of the study therefore tell the make of the phantom, and where each module ends.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import Any

from p2pftl.hospital.qa.limits import WATER
from p2pftl.hospital.qa.phantom_ranges import ACR, ACR_MODULE_1, CATPHAN, CTP404, UNIFORM_MODULES

UNIFORM = "uniform"
OTHER = "other"
UNKNOWN_INSERTS = "inserts of a module that is not measured"
UNIFORM_MODULE_HU = 30.0  # the other modules of CatPhan and ACR phantom are further from water
SAME_MATERIAL_HU = 5.0
END_PLATE_HU = 12.0  # the effect of acrylic in a tenth of a slice
MAX_SCAN_SECONDS = 600.0
# Uniformity module -> the module with inserts, and the range of distances from its centre in mm.
# The four ACR modules are 40 mm long. The distance in a CatPhan depends on the model.
_MODULE_DISTANCES = {
    UNIFORM_MODULES[ACR]: (ACR_MODULE_1, 60.0, 100.0),
    UNIFORM_MODULES[CATPHAN]: (CTP404, 50.0, math.inf),
}
MeasuredSlice = Mapping[str, Any]
"""The result of `phantom_reading.measure_phantom_slice`."""


def assign_slices_to_phantom_modules(
    study: Sequence[MeasuredSlice],
) -> tuple[list[tuple[str, MeasuredSlice]], list[str]]:
    """Assign each slice of a QA study to the water phantom or to a test module of a phantom.

    Returns:
        Pairs of phantom name and slice, and the reason for each slice that was left out.
    """
    candidates: dict[tuple[str, str, str], list[MeasuredSlice]] = {}
    left_out = []
    for image in study:
        if phantom := _name_phantom(image, study):
            candidates.setdefault((phantom, *_identify_stack(image)), []).append(image)
        else:
            left_out.append(image.get("reason", "a module that is not measured"))
    assigned = []
    for (phantom, *_), images in candidates.items():
        stack = [other for other in study if _identify_stack(other) == _identify_stack(images[0])]
        kept = images
        if phantom in _MODULE_DISTANCES:
            kept = _select_one_material(phantom, _select_by_distance(phantom, kept, stack))
        elif phantom == WATER:
            kept = _drop_end_plates(kept)
        kept = _drop_border_slices(kept, stack)
        assigned += [(phantom, image) for image in kept]
        left_out += ["in or next to a neighbouring module"] * (len(images) - len(kept))
    return assigned, left_out


def measure_distance_from_water(hu: float, air_hu: float) -> float:
    """Measure how far a CT number is from that of water, in HU.

    A calibration offset shifts the air too, and does not count as a different material.

    `air_hu` is NaN if no air is in view.
    """
    if math.isnan(air_hu):
        return abs(hu)
    return min(abs(hu), abs(hu - air_hu - 1000))


def _identify_stack(image: MeasuredSlice) -> tuple[str, str]:
    return image["series"], repr(image["protocol"])


def _name_phantom(image: MeasuredSlice, study: Sequence[MeasuredSlice]) -> str | None:
    """Identify which kind of phantom an image shows, or return None if it is unsupported.

    A uniform image counts as a CatPhan or ACR module if the study shows that make of phantom.
    """
    if image["kind"] != UNIFORM:
        return None if image["kind"] == OTHER else str(image["kind"])
    same_phantom = [
        other
        for other in study
        if abs(other["diameter_mm"] - image["diameter_mm"]) < 10
        and (other["series"] == image["series"] or not image["wall"])
    ]
    makes = {other["make"] for other in same_phantom if other["make"]}
    if not makes:
        is_solid = image["whole"] and not image["wall"]
        has_modules = any(other.get("reason") == UNKNOWN_INSERTS for other in same_phantom)
        return None if is_solid and has_modules else WATER
    # In a non-uniform image, only the centre or only the periphery may be near water.
    levels = (image["values"]["mean"], image["outer_hu"])
    distance = min(measure_distance_from_water(hu, image["values"]["air"]) for hu in levels)
    if distance >= UNIFORM_MODULE_HU:
        return None
    own_makes = {other["make"] for other in same_phantom if other["series"] == image["series"]}
    return UNIFORM_MODULES[ACR if ACR in (own_makes & makes or makes) else CATPHAN]


def _select_by_distance(
    module: str, images: list[MeasuredSlice], stack: Sequence[MeasuredSlice]
) -> list[MeasuredSlice]:
    """Select the slices that lie where a phantom's uniformity module is expected.

    The module has a known distance from the inserts. If those were not scanned, all slices are
    kept.
    """
    landmark, nearest, furthest = _MODULE_DISTANCES[module]
    positions = [other.get("z") for other in stack if other["kind"] == landmark]
    if not positions or not _has_positions(stack):
        return images
    origin = statistics.median(z for z in positions if z is not None)
    return [image for image in images if nearest <= abs(image["z"] - origin) <= furthest]


def _has_positions(stack: Sequence[MeasuredSlice]) -> bool:
    """Return whether the slices of a series have usable positions along the scan axis.

    All slices must have a position, and not all the same one.
    """
    positions = {image.get("z") for image in stack}
    return None not in positions and len(positions) > 1


def _select_one_material(module: str, images: list[MeasuredSlice]) -> list[MeasuredSlice]:
    """Select the slices whose CT number matches the material of a phantom's uniformity module.

    The uniform slices are grouped by their CT number, and one group is returned.
    """
    groups: list[list[MeasuredSlice]] = []
    for image in sorted(images, key=itemgetter("outer_hu")):
        if not groups or image["outer_hu"] - groups[-1][-1]["outer_hu"] > SAME_MATERIAL_HU:
            groups.append([])
        groups[-1].append(image)
    if not groups:
        return []
    if module == UNIFORM_MODULES[ACR]:
        return max(groups, key=len)
    # CTP486 is the least dense module. A single lighter slice can be a gap between two modules.
    return next((group for group in groups if len(group) > 1), groups[0])


def _drop_border_slices(
    images: list[MeasuredSlice], stack: Sequence[MeasuredSlice]
) -> list[MeasuredSlice]:
    """Drop the slices at the border between two phantom modules (partial volume effect).

    If no others would remain, all slices are kept.
    """
    if not images or not _has_positions(stack):
        return images
    foreign = {other["z"] for other in stack} - {image["z"] for image in images}
    *_, slice_mm = images[0]["protocol"]
    margin_mm = 1.5 * (slice_mm or 1.0)
    inner = [image for image in images if all(abs(image["z"] - z) > margin_mm for z in foreign)]
    return inner or images


def _drop_end_plates(images: list[MeasuredSlice]) -> list[MeasuredSlice]:
    """Drop the outermost slices of a water phantom if they lie partly in a denser end plate."""
    times = [image["t"] for image in images if image["t"] is not None]
    is_one_scan = max(times, default=0) - min(times, default=0) <= MAX_SCAN_SECONDS
    if not (is_one_scan and _has_positions(images)):
        return images
    ordered = sorted(images, key=lambda image: image["z"])
    levels = [image["values"]["mean"] for image in ordered]

    def is_in_end_plate(end: float, neighbour: float) -> bool:
        # The neighbour must be water, so that dropping a slice cannot hide a low CT number.
        return abs(neighbour) <= SAME_MATERIAL_HU and end > neighbour + END_PLATE_HU

    if is_in_end_plate(levels[0], levels[1]):
        ordered = ordered[1:]
    if is_in_end_plate(levels[-1], levels[-2]):
        ordered = ordered[:-1]
    return ordered
