"""Fit the simulated scanner to a real scan of a water phantom.

Tube voltage, mAs, pitch and slice thickness come from the header, and the size of the phantom from
the image. Three settings are fitted:

- the kernel's modulation transfer function (MTF), to the blur of the phantom's rim
- `dose`, to the noise at the centre. It stands for the dose efficiency relative to the model.
- `hu_offset`, to the CT number of water

The MTF is fitted by simulating the phantom, measuring it like the real image, and correcting the
curve by the difference. The bias of the measurement therefore cancels. The noise power spectrum is
not fitted, but follows from the MTF as in filtered backprojection.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import MAX_PITCH, MIN_PITCH, AcquisitionSettings
from p2pftl.data.kernel_table import BUILT_IN_KERNELS, MAX_MTF50, BuiltInKernel, Kernel
from p2pftl.hospital.monitor.external_phantoms import WaterScan, read_latest_water_scan
from p2pftl.hospital.monitor.phantom_reading import measure_phantom_slice
from p2pftl.hospital.readers.headers import AcquisitionParameters
from p2pftl.scanner.header_text import describe_model
from p2pftl.scanner.qa import water_phantom
from p2pftl.scanner.qa.phantom_position import PhantomView, Pixels, find_phantom
from p2pftl.scanner.qa.protocol import PhantomProtocol
from p2pftl.scanner.synthetic.acquisition import compute_mtf50
from p2pftl.scanner.synthetic.hardware_condition import HardwareCondition

FREQUENCIES = (0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, MAX_MTF50)  # points of the MTF, 1/mm
MTF_FLOOR = 0.02  # a measured modulation transfer below this is noise
MTF_STEPS = 3
DOSE_STEPS = 20
SIMULATED_IMAGES = 8
TOLERANCE = 0.1
MAX_NYQUIST_SHARE = 0.85  # an MTF50 above this share of the Nyquist frequency is underestimated
COMPARED_VALUES = ("mean", "sd", "mtf50", "nps_f")
# The ranges that a scenario allows for the fields of `AcquisitionSettings`.
_RANGES = {
    "kvp": (70, 140),
    "mas": (0.01, 1000),
    "slice_mm": (0.5, 10),
    "pitch": (MIN_PITCH, MAX_PITCH),
    "phantom_mm": (125, 500),
    "hu_offset": (-200, 200),
    "dose": (0.001, 10),
}
_OTHER_SCAN = "give a scan with a routine protocol and filtered backprojection"


@dataclass(frozen=True)
class ScannerFit:
    """The settings that make the simulated scanner match a real one.

    Attributes:
        title: the real scanner's model and protocol
        measured: the `COMPARED_VALUES` of `PhantomReading` in the real scan
        simulated: the same in simulated scans that were not used for fitting
        notes: assumptions and mismatches that the user should know of
    """

    settings: AcquisitionSettings
    title: str
    image_count: int
    measured: Mapping[str, float]
    simulated: Mapping[str, float]
    notes: Sequence[str]

    @property
    def matches(self) -> bool:
        """Whether the simulated scanner's noise and sharpness are close to the real scanner's.

        Noise and MTF50 must be within `TOLERANCE` of the measured values.
        """
        ratios = (self.simulated[name] / self.measured[name] for name in ("sd", "mtf50"))
        return all(abs(ratio - 1) <= TOLERANCE for ratio in ratios)


def fit_scanner(places: Sequence[Path], kernel_name: str = "fitted") -> ScannerFit:
    """Fit the simulated scanner to the latest water phantom scan in DICOM files or folders.

    Raises:
        DataError: E338 if the scan is unsuitable or outside the range of the simulation; others as
            `read_latest_water_scan`
    """
    scan = read_latest_water_scan(places, measure=_measure_slice_for_fit)
    measured = {name: scan.compute_median(name) for name in COMPARED_VALUES}
    if math.isnan(measured["mtf50"]):
        problem = "the sharpness cannot be measured, because the phantom's rim is not in view"
        fix = "reconstruct a field of view that shows air around the phantom"
        raise DataError(codes.UNKNOWN_PHANTOM, problem, fix=fix)
    _check_range("MTF50", measured["mtf50"], FREQUENCIES[1], MAX_MTF50)
    settings, notes = _read_settings(scan)
    settings = _fit_dose_and_offset(_fit_kernel(settings, scan, kernel_name), scan)
    simulated = _measure_simulated_scans(settings)
    if abs(simulated["nps_f"] / measured["nps_f"] - 1) > TOLERANCE:
        notes.append("The simulated noise has a different texture (NPS), which is not fitted.")
    nyquist = 0.5 / max(image["pixel_mm"] for image in scan.slices)
    if measured["mtf50"] > MAX_NYQUIST_SHARE * nyquist:
        notes.append(
            "The pixels are too coarse for this kernel, so the MTF and the dose are too low."
            " Reconstruct a smaller field of view."
        )
    header = scan.headers[0]
    if header.get("config.recon") in ("iterative", "deep learning"):
        notes.append("The reconstruction is not linear, so the fit holds only at this dose.")
    title = f"{describe_model(header.device.vendor, header.device.model)}: {scan.protocol.label}"
    return ScannerFit(settings, title, len(scan.slices), measured, simulated, notes)


def _measure_slice_for_fit(
    hu: npt.ArrayLike, pixel_mm: float, header: AcquisitionParameters
) -> dict[str, Any]:
    mtf = _measure_mtf(find_phantom(hu, pixel_mm))
    return measure_phantom_slice(hu, pixel_mm, header) | {"mtf": mtf, "pixel_mm": pixel_mm}


def _measure_mtf(view: PhantomView) -> Pixels:
    """Measure image sharpness (the modulation transfer function) at a water phantom's rim.

    Returns:
        The values at `FREQUENCIES`, or NaN if the rim is not in view.
    """
    rim = np.where(view.free_rim, view.hu, np.nan)
    curve = water_phantom.measure_edge_mtf(rim, view.position, view.pixel_mm)
    if curve is None:
        return np.full(len(FREQUENCIES), np.nan)
    return np.asarray(np.interp(FREQUENCIES, *curve))


def _read_settings(scan: WaterScan) -> tuple[AcquisitionSettings, list[str]]:
    """Read acquisition settings, such as tube voltage and pitch, from a water phantom scan.

    Returns:
        The settings that need no fitting, and a note for each that had to be assumed.
    """
    header = scan.headers[0]
    loads = [mas for mas in map(_read_mas, scan.headers) if mas]
    if loads and max(loads) > (1 + TOLERANCE) * min(loads):
        problem = f"the slices have different tube loads, {min(loads):g} to {max(loads):g} mAs"
        fix = "give one slice, or one series with a fixed tube current"
        raise DataError(codes.UNKNOWN_PHANTOM, problem, fix=fix)
    found = {
        "kvp": scan.protocol.kvp,
        "mas": statistics.median(loads) if loads else None,
        "slice_mm": scan.protocol.slice_mm,
        "pitch": header.get("config.pitch") or (None if header.helical else 1.0),
        "phantom_mm": round(statistics.median(image["diameter_mm"] for image in scan.slices)),
    }
    values: dict[str, Any] = {}
    notes = []
    for name, value in found.items():
        if value is None:
            default = getattr(AcquisitionSettings, name)
            notes.append(f"The header gives no {name}. The fit assumes {default:g}.")
        else:
            _check_range(name, value, *_RANGES[name])
            values[name] = round(float(value), 3)
    if header.device.vendor == "OTHER":
        notes.append(
            f"Simulated headers cannot imitate this vendor, and name {AcquisitionSettings.vendor}."
        )
    else:
        values["vendor"] = header.device.vendor
    return AcquisitionSettings(**values), notes


def _read_mas(header: AcquisitionParameters) -> float | None:
    """Read the tube current-time product (mAs) per rotation from a scan's header.

    The result is None if the header does not give it.
    """
    if mas := header.get("config.mas"):
        return float(mas)
    if effective := header.get("config.mas_effective"):
        return float(effective * (header.get("config.pitch") or 1.0))
    return None


def _check_range(name: str, value: float, lowest: float, highest: float) -> None:
    if not lowest <= value <= highest:
        problem = (
            f"the scan needs {name} = {value:.4g}, but the scanner simulation covers only"
            f" {lowest:g} to {highest:g}"
        )
        raise DataError(codes.UNKNOWN_PHANTOM, problem, fix=_OTHER_SCAN)


def _fit_kernel(settings: AcquisitionSettings, scan: WaterScan, name: str) -> AcquisitionSettings:
    """Fit the simulated reconstruction kernel to the sharpness of a real phantom scan.

    Returns:
        The settings with a kernel that blurs the rim of the phantom as in the real scan.
    """
    group = _choose_kernel_group(scan)
    target = np.median([image["mtf"] for image in scan.slices], axis=0)
    mtf = target
    settings = replace(settings, kernel=name, kernels={name: build_kernel(group, mtf)})
    for _ in range(MTF_STEPS):
        simulated = np.mean([_measure_mtf(view) for view in _simulate_views(settings, 2)], axis=0)
        mtf = mtf + target - simulated
        settings = replace(settings, kernels={name: build_kernel(group, mtf)})
    return settings


def _choose_kernel_group(scan: WaterScan) -> BuiltInKernel:
    """Choose the built-in reconstruction kernel type that best matches a real scan.

    This is the group of the header's kernel, or else the group with the most similar MTF50.
    """
    for group in BUILT_IN_KERNELS:
        if group == scan.protocol.kernel_group:
            return group
    mtf50 = scan.compute_median("mtf50")
    return min(BUILT_IN_KERNELS, key=lambda group: abs(compute_mtf50(group) - mtf50))


def build_kernel(group: BuiltInKernel, mtf: Pixels) -> Kernel:
    """Build a simulated reconstruction kernel from a modulation transfer function (MTF).

    `mtf` holds the values at `FREQUENCIES`. They are limited so that the kernel is valid.
    """
    points: list[tuple[float, float]] = []
    for frequency, value in zip(FREQUENCIES, mtf, strict=True):
        if value < MTF_FLOOR:
            return Kernel(group, (*points, (frequency, 0.0)))
        highest = 0.5 if frequency == MAX_MTF50 else 3.0
        points.append((frequency, round(min(float(value), highest), 3)))
    return Kernel(group, (*points, (1.0, 0.0)))


def _fit_dose_and_offset(settings: AcquisitionSettings, scan: WaterScan) -> AcquisitionSettings:
    """Fit the simulated dose and HU offset to the noise and CT number of a real phantom scan."""
    # Quantum noise falls with the root of the dose, and electronic noise with the dose itself.
    # This step converges for any mixture of both.
    protocol = PhantomProtocol.from_scanner(settings)
    dose = 1.0
    for _ in range(DOSE_STEPS):
        noise = water_phantom.predict_phantom_noise(protocol, output=dose)
        dose *= noise / scan.compute_median("sd")
    offset = scan.compute_median("mean")
    _check_range("dose", dose, *_RANGES["dose"])
    _check_range("hu_offset", offset, *_RANGES["hu_offset"])
    return replace(settings, dose=float(f"{dose:.3g}"), hu_offset=round(offset, 1))


def _simulate_views(
    settings: AcquisitionSettings, count: int, purpose: str = "fit"
) -> list[PhantomView]:
    """Simulate water phantom images with the given scanner settings.

    The scan is a twin's daily phantom scan. Each `purpose` has its own fixed noise.
    """
    protocol = PhantomProtocol.from_scanner(settings)
    condition = HardwareCondition(offset=settings.hu_offset)
    generator = make_generator(0, purpose)
    images = water_phantom.scan_water_phantom(protocol, generator, condition, images=count)
    view = find_phantom(images[0], protocol.pixel_mm)
    return [replace(view, hu=image.astype(np.float64)) for image in images]


def _measure_simulated_scans(settings: AcquisitionSettings) -> dict[str, float]:
    readings = [
        water_phantom.measure_phantom_view(view, view.position.radius_mm)
        for view in _simulate_views(settings, SIMULATED_IMAGES, "check")
    ]
    return {
        name: statistics.fmean(getattr(reading, name) for reading in readings)
        for name in COMPARED_VALUES
    }
