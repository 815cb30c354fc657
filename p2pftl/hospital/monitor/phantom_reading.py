"""Measure phantom images, and combine the images of a study into phantom scans."""

import math
import statistics
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any, BinaryIO

from p2pftl.core.errors import DataError
from p2pftl.data.dicom.kernels import UNKNOWN_KERNEL
from p2pftl.hospital.monitor.phantom_slices import (
    OTHER,
    UNIFORM,
    UNKNOWN_INSERTS,
    MeasuredSlice,
    assign_slices_to_phantom_modules,
    measure_distance_from_water,
)
from p2pftl.hospital.qa.limits import WATER, QaProtocol
from p2pftl.hospital.qa.phantom_ranges import ACR, ACR_MODULE_1, CATPHAN, CTP404, UNIFORM_MODULES
from p2pftl.hospital.qa.protocol_charts import PhantomScan
from p2pftl.hospital.readers.headers import AcquisitionParameters
from p2pftl.scanner.qa.protocol import MAX_MAS, PhantomProtocol
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

if TYPE_CHECKING:
    import numpy.typing as npt

UNJUDGED_PHANTOM = "unjudged"
SOLID_HU = 30.0  # an object without a wall that is further than this from water is plastic
CROPPED_SOLID_HU = 60.0  # the same if a wall could lie outside the field of view
MIN_CLEAR_MM = 45.0  # radius in which five regions fit side by side


def measure_received_phantom(
    file: BinaryIO, frames: Sequence[AcquisitionParameters], now: float, where: str
) -> list[dict[str, Any]]:
    """Measure each phantom image in a received DICOM file.

    Args:
        now: time of arrival, for images without an acquisition time, POSIX seconds
    """
    from p2pftl.hospital.readers.hounsfield_image import measure_frames

    def measure_dated_slice(
        hu: npt.ArrayLike, pixel_mm: float, image: AcquisitionParameters
    ) -> dict[str, Any]:
        return measure_phantom_slice(hu, pixel_mm, image) | {"t": image.estimate_time(now)}

    try:
        return measure_frames(file, where, frames, measure_dated_slice)
    except DataError:
        return []


def measure_phantom_slice(
    hu: npt.ArrayLike, pixel_mm: float, image: AcquisitionParameters
) -> dict[str, Any]:
    """Measure one image of a phantom, [n, m] in HU.

    Returns:
        JSON values: those of `analyse_phantom_image`, time `t`, `series`, position `z` in mm, the
        `protocol` [kV, kernel, kernel group, slice thickness], and the `expected` noise in HU
        (None if unknown)

    Raises:
        DataError: E338 if the image shows no round phantom
    """
    from p2pftl.scanner.qa.water_phantom import predict_phantom_noise

    found = analyse_phantom_image(hu, pixel_mm)
    if image.projection:
        found |= {"kind": OTHER, "reason": "an intensity projection, which biases the CT numbers"}
    model = _read_phantom_protocol(image, found["diameter_mm"]) if found["whole"] else None
    names = ("kvp", "kernel", "kernel_group", "slice_mm")
    kvp, kernel, group, slice_mm = (image.get(f"config.{name}") for name in names)
    if kernel == UNKNOWN_KERNEL:
        kernel = f"unknown kernel {image.kernel_key[:4]}"
    return {
        **found,
        "t": image.day if image.t is None else image.t,
        "series": image.series,
        "z": image.z,
        "protocol": [kvp, kernel, group, slice_mm],
        "expected": model and predict_phantom_noise(model),
    }


def analyse_phantom_image(hu: npt.ArrayLike, pixel_mm: float) -> dict[str, Any]:
    """Locate, classify and measure the phantom in an [n, m] image in HU.

    Returns:
        JSON values: the `kind` (a module with inserts, `UNIFORM`, or `OTHER` with the `reason`),
        its `values`, the `make` (CatPhan, ACR, "" if this image does not show it), whether it has
        a `wall`, the `outer_hu` of its periphery, its `diameter_mm`, and whether that is of the
        `whole` phantom or of the field

    Raises:
        DataError: E338 if the image shows no round phantom
    """
    # imported here: they load scipy and torch, which reading headers does not need
    from p2pftl.hospital.qa import phantom_modules
    from p2pftl.scanner.qa import water_phantom
    from p2pftl.scanner.qa.phantom_position import find_phantom

    view = find_phantom(hu, pixel_mm)
    interior = phantom_modules.detect_phantom_structures(view)
    found = {
        "kind": OTHER,
        "make": CATPHAN if interior.has_housing else "",
        "wall": interior.has_wall,
        "outer_hu": interior.outer_hu,
        "diameter_mm": 2 * view.position.radius_mm,
        "whole": bool(view.free_rim.any()),
    }
    # Try the modules with known inserts first.
    if inserts := phantom_modules.measure_acr_module(view):
        return found | {"kind": ACR_MODULE_1, "make": ACR, "values": inserts}
    if inserts := phantom_modules.measure_ctp404(view):
        return found | {"kind": CTP404, "make": CATPHAN, "values": inserts}
    if interior.has_inserts:
        return found | {"reason": UNKNOWN_INSERTS}
    if interior.has_water_shell and not interior.has_housing:
        return found | {"make": ACR, "reason": "ACR module 2 (low contrast), which is not measured"}
    # Otherwise the phantom is uniform. Measure the part that is free of wall and housing.
    clear = interior.clear_mm
    if interior.has_housing:
        clear = min(clear, phantom_modules.CATPHAN_MODULE_MM)
    if clear < MIN_CLEAR_MM:
        return found | {"reason": "too little of the phantom is in the field of view"}
    reading = water_phantom.measure_phantom_view(view, clear)
    # Distinguish plastic from miscalibrated water. Anything inside a wall is assumed to be water.
    # The modules of a CatPhan are told apart later, by `assign_slices_to_phantom_modules`.
    levels = (reading.mean, interior.outer_hu)
    distance = min(measure_distance_from_water(hu, reading.air) for hu in levels)
    solid_hu = SOLID_HU if found["whole"] else CROPPED_SOLID_HU
    is_solid = not (interior.has_wall or interior.has_housing) and distance > solid_hu
    if is_solid or not reading.sd > 0:
        return found | {"reason": "a uniform material that is not water"}
    return found | {"kind": UNIFORM, "values": asdict(reading)}


def combine_phantom_slices(slices: Sequence[MeasuredSlice]) -> tuple[list[PhantomScan], list[str]]:
    """Combine the measured slices of a study into one scan per phantom and protocol.

    Returns:
        The scans, and the reason for each slice that was left out.
    """
    groups, left_out = group_phantom_slices(slices)
    return [_combine_scan(protocol, images) for protocol, images in groups], left_out


def group_phantom_slices(
    slices: Sequence[MeasuredSlice],
) -> tuple[list[tuple[QaProtocol, list[MeasuredSlice]]], list[str]]:
    """Group the measured slices of a study by phantom, protocol and day.

    Some sites add each day's scan to the same study. A median over days would hide a failure.

    Returns:
        The protocol and slices of each group, and the reason for each slice that was left out.
    """
    assigned, left_out = assign_slices_to_phantom_modules(slices)
    start = min((image["t"] for image in slices if image["t"] is not None), default=0.0)
    groups: dict[tuple[str, int], tuple[QaProtocol, list[MeasuredSlice]]] = {}
    for phantom, image in sorted(assigned, key=lambda pair: pair[1]["diameter_mm"]):
        day = 0 if image["t"] is None else round((image["t"] - start) / SECONDS_PER_DAY)
        kvp, kernel, group, slice_mm = image["protocol"]
        protocol = QaProtocol(kvp, kernel, group, slice_mm, phantom)
        if phantom == WATER:
            # A diameter such as 21.5 cm can round either way. Keep those slices in one group.
            size = round(image["diameter_mm"] / 10)
            protocol = replace(protocol, diameter_cm=size - 1)
            if (protocol.label, day) not in groups:
                protocol = replace(protocol, diameter_cm=size)
        _, images = groups.setdefault((protocol.label, day), (protocol, []))
        images.append(image)
    return [groups[key] for key in sorted(groups)], left_out


def _combine_scan(protocol: QaProtocol, images: Sequence[MeasuredSlice]) -> PhantomScan:
    usual = statistics.mode(tuple(image["values"]) for image in images)
    values = {
        name: _compute_median([image["values"].get(name, math.nan) for image in images])
        for name in usual
    }
    if protocol.phantom in UNIFORM_MODULES.values():
        values = {"centre": values["mean"], "edge": values["unif"], "noise": values["sd"]}
    t = min((image["t"] for image in images if image["t"] is not None), default=None)
    expected = [image["expected"] for image in images if image["expected"]]
    return PhantomScan(
        protocol, t, len(images), values, statistics.median(expected) if expected else None
    )


def _compute_median(values: Sequence[float]) -> float:
    known = [value for value in values if not math.isnan(value)]
    return statistics.median(known) if known else math.nan


def _read_phantom_protocol(
    image: AcquisitionParameters, diameter_mm: float
) -> PhantomProtocol | None:
    """Return a phantom's scan settings, or None if the header is incomplete or out of range."""
    kvp, mas, slice_mm, kernel = (
        image.get(f"config.{name}") for name in ("kvp", "mas", "slice_mm", "kernel_group")
    )
    if None in (kvp, mas, slice_mm) or kernel not in ("soft", "standard", "lung", "bone"):
        return None
    mas /= image.get("config.pitch") or 1.0
    if not (70 <= kvp <= 140 and 0 < mas <= MAX_MAS and 0.5 <= slice_mm <= 10):
        return None
    return PhantomProtocol(
        kvp=kvp, mas=mas, slice_mm=slice_mm, kernel=kernel, diameter_mm=diameter_mm
    )
