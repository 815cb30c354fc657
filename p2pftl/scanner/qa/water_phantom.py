"""The daily water phantom: simulate its scan, and measure simulated or real images of it.

The measurement locates the phantom in the image by itself.
"""

import math
from dataclasses import replace
from functools import lru_cache

import numpy as np
import numpy.typing as npt
import torch
from scipy import ndimage, special

from p2pftl.scanner.qa.phantom_position import (
    PhantomPosition,
    PhantomView,
    Pixels,
    make_phantom_error,
)
from p2pftl.scanner.qa.protocol import PhantomProtocol, PhantomReading
from p2pftl.scanner.synthetic.acquisition import (
    MIN_HU,
    compute_water_attenuation,
    image_noise,
    photons_in_air,
    ray_variance,
    simulate_acquisition,
)
from p2pftl.scanner.synthetic.hardware_condition import NO_FAULTS, HardwareCondition

WATER_HU = (-150.0, 150.0)
PLATEAU_MM = 3.5  # from the rim: beyond a kernel's overshoot, but within a phantom's wall
CLIPPED_SHARE = 0.5  # of the pixels at one distance from the rim
EDGE_BIN = 0.1  # sampling step of the circular edge, pixels
EDGE_MM = 4.0  # analysed width on either side of the edge; a wall of acrylic is thicker
PATCH_MM = 31.0  # side length of the patches for the noise power spectrum
RING_MM = (8.0, 80.0)  # distances from the centre at which rings are measured


@lru_cache(maxsize=8)
def render_water_phantom(size: int, pixel_mm: float, diameter_mm: float) -> torch.Tensor:
    """Render a disc of water in air, [1, size, size] float32 HU, without noise.

    The image is computed from the analytic Fourier transform of a disc (jinc), limited to the
    frequencies of the pixel grid. Its edge is therefore exact at any pixel size, with ripples that
    disappear when the image is blurred.
    """
    down = np.fft.fftfreq(size, pixel_mm)[:, None]
    right = np.fft.rfftfreq(size, pixel_mm)[None]
    f = np.hypot(down, right)
    radius = diameter_mm / 2
    with np.errstate(divide="ignore", invalid="ignore"):
        wave = np.where(
            f > 0, radius * special.j1(2 * math.pi * radius * f) / f, math.pi * radius**2
        )
    # a wave at the Nyquist frequency cannot be shifted by half a pixel
    wave = np.where(np.maximum(abs(down), right) < 0.499 / pixel_mm, wave, 0.0)
    middle = (size - 1) / 2 * pixel_mm
    wave = wave * np.exp(-2j * math.pi * (down + right) * middle) / pixel_mm**2
    disc = np.fft.irfft2(wave, s=(size, size))
    return torch.from_numpy(1000 * disc - 1000).float()[None]


def scan_water_phantom(
    protocol: PhantomProtocol,
    generator: np.random.Generator,
    condition: HardwareCondition = NO_FAULTS,
    *,
    images: int = 1,
) -> npt.NDArray[np.int16]:
    """Simulate scans of the phantom, [images, n, n] HU."""
    true = render_water_phantom(protocol.size, protocol.pixel_mm, protocol.diameter_mm)
    acquired = simulate_acquisition(
        true.expand(images, -1, -1),
        protocol.scanner,
        protocol.pixel_mm,
        generator,
        condition=condition,
        dtype=np.float32,
    )
    hu: npt.NDArray[np.int16] = acquired.hu.numpy()
    return hu


def predict_phantom_noise(protocol: PhantomProtocol, *, output: float = 1.0) -> float:
    """Predict the noise at the phantom's centre in HU. `output` is 1 for a new X-ray tube."""
    scanner = replace(protocol.scanner, dose=output)
    photons = photons_in_air(scanner) * math.exp(
        -compute_water_attenuation(protocol.kvp) * protocol.diameter_mm
    )
    variance = ray_variance(torch.tensor(photons, dtype=torch.float64), protocol.kvp)
    return float(image_noise(variance, protocol.kvp, protocol.curve))


def measure_water_phantom(
    hu: npt.ArrayLike, pixel_mm: float, *, roi_mm2: float = 400.0, edge_mm: float = 70.0
) -> PhantomReading:
    """Measure a simulated image that contains nothing but the water phantom.

    For real images, use `measure_phantom_view`.

    Args:
        hu: image [n, n], HU
        roi_mm2: area of each region, mm2
        edge_mm: distance of the outer regions from the centre, mm; at most 70 % of the radius

    Raises:
        DataError: E338 if the image shows no round water phantom
    """
    image = np.asarray(hu, dtype=np.float64)
    position = locate_water_phantom(image, pixel_mm)
    air = _measure_phantom_air(image, position, pixel_mm)
    mtf50 = _measure_edge_mtf50(image, position, pixel_mm)
    return _measure_water(image, position, pixel_mm, air, mtf50, roi_mm2, edge_mm)


def measure_phantom_view(view: PhantomView, clear_mm: float) -> PhantomReading:
    """Measure image quality in a real scan of a uniform phantom.

    The air value and MTF50 are NaN if the regions they need are out of view.

    Args:
        clear_mm: radius that is free of wall, air bubble and padding, mm
    """
    position = view.position
    pixel_mm = view.pixel_mm
    # The couch is below. The median ignores a holder, and noise that is clipped at -1024 HU.
    above = np.arange(len(view.hu))[:, None] < position.row
    around = view.hu[above & (np.abs(view.distance - position.radius_mm - 35) < 25)]
    around = around[around < -500]
    air = float(np.median(around)) if len(around) >= 50 else math.nan
    mtf50 = _measure_edge_mtf50(np.where(view.free_rim, view.hu, np.nan), position, pixel_mm)
    return _measure_water(view.hu, replace(position, radius_mm=clear_mm), pixel_mm, air, mtf50)


def _measure_water(
    image: Pixels,
    position: PhantomPosition,
    pixel_mm: float,
    air: float,
    mtf50: float,
    roi_mm2: float = 400.0,
    edge_mm: float = 70.0,
) -> PhantomReading:
    """Measure the water region of a phantom image, and return the complete QA reading."""
    far = min(edge_mm, 0.7 * position.radius_mm)
    radius = math.sqrt(roi_mm2 / math.pi)
    centre = _extract_region(image, position, pixel_mm, 0, 0, radius)
    edges = [
        _extract_region(image, position, pixel_mm, far * y, far * x, radius)
        for y, x in ((-1, 0), (1, 0), (0, 1), (0, -1))
    ]
    mean = float(centre.mean())
    return PhantomReading(
        mean=mean,
        sd=float(centre.std(ddof=1)),
        unif=max(abs(float(edge.mean()) - mean) for edge in edges),
        air=air,
        ring=_measure_ring_index(image, position, pixel_mm),
        mtf50=mtf50,
        nps_f=_measure_noise_frequency(image, position, pixel_mm),
    )


def locate_water_phantom(image: Pixels, pixel_mm: float) -> PhantomPosition:
    """Locate the water phantom in an [n, n] HU image that contains no other object.

    Raises:
        DataError: E338 if the image shows no round water phantom
    """
    if image.ndim != 2 or not np.isfinite(image).all():
        raise make_phantom_error("the image must be two-dimensional with finite values")
    labels, count = ndimage.label(ndimage.uniform_filter(image, 5) > -500)
    if not count:
        raise make_phantom_error("no phantom found: the image shows nothing denser than air")
    # Take the largest connected component as the phantom.
    sizes = np.bincount(labels.ravel())[1:]
    rows, columns = np.nonzero(labels == sizes.argmax() + 1)
    area = len(rows)
    height = np.ptp(rows) + 1
    width = np.ptp(columns) + 1
    position = PhantomPosition(
        float(rows.mean()), float(columns.mean()), math.sqrt(area / math.pi) * pixel_mm
    )
    is_round = (
        abs(height / width - 1) < 0.05 and abs(area / (math.pi / 4 * height * width) - 1) < 0.05
    )
    if not is_round or position.radius_mm < 60:
        raise make_phantom_error(
            "no phantom found: the image shows no round object of at least 120 mm"
        )
    core = _extract_region(image, position, pixel_mm, 0, 0, 0.5 * position.radius_mm)
    if not WATER_HU[0] < core.mean() < WATER_HU[1]:
        raise make_phantom_error(
            f"the inside of the object is not within {WATER_HU[0]:g}..{WATER_HU[1]:g} HU, so it "
            "is not a water phantom"
        )
    return position


def _extract_region(
    image: Pixels,
    position: PhantomPosition,
    pixel_mm: float,
    down: float,
    right: float,
    radius: float,
) -> Pixels:
    """Return the pixels of a circular region, given in mm relative to the phantom's centre."""
    row = position.row + down / pixel_mm
    column = position.column + right / pixel_mm
    reach = radius / pixel_mm
    top = max(0, math.floor(row - reach))
    left = max(0, math.floor(column - reach))
    part = image[top : math.ceil(row + reach) + 1, left : math.ceil(column + reach) + 1]
    y, x = np.ogrid[: part.shape[0], : part.shape[1]]
    return part[(y + top - row) ** 2 + (x + left - column) ** 2 < reach**2]


def _compute_distance_map(
    shape: tuple[int, ...], position: PhantomPosition, pixel_mm: float
) -> Pixels:
    y, x = np.ogrid[: shape[0], : shape[1]]
    return np.hypot(y - position.row, x - position.column) * pixel_mm


def _measure_phantom_air(image: Pixels, position: PhantomPosition, pixel_mm: float) -> float:
    """Return the mean of the air at least 15 mm outside the phantom, HU."""
    outside = _compute_distance_map(image.shape, position, pixel_mm) > position.radius_mm + 15
    return float(image[outside].mean()) if outside.any() else math.nan


def _measure_ring_index(image: Pixels, position: PhantomPosition, pixel_mm: float) -> float:
    """Measure the strength of ring artefacts (the ring index), in HU.

    It is the root mean square of the radial profile minus its 9-bin running mean, each bin scaled
    by sqrt(r / 50 mm).
    """
    r = _compute_distance_map(image.shape, position, pixel_mm)
    inside = r < min(RING_MM[1], 0.8 * position.radius_mm)
    bins = (r[inside] / pixel_mm).astype(np.int64)
    profile = np.bincount(bins, image[inside]) / np.maximum(np.bincount(bins), 1)
    rough = profile - ndimage.uniform_filter1d(profile, 9, mode="nearest")
    at = (np.arange(len(profile)) + 0.5) * pixel_mm
    kept = at > RING_MM[0]
    return float(np.sqrt(np.mean(rough[kept] ** 2 * at[kept] / 50)))


def _measure_edge_mtf50(image: Pixels, position: PhantomPosition, pixel_mm: float) -> float:
    """Return the frequency at 50 % modulation transfer at the rim of the phantom, 1/mm."""
    curve = measure_edge_mtf(image, position, pixel_mm)
    if curve is None:
        return math.nan
    f, modulation = curve
    under = int(np.argmax(modulation < 0.5))
    if not under:
        return math.nan
    return float(
        np.interp(0.5, [modulation[under], modulation[under - 1]], [f[under], f[under - 1]])
    )


def measure_edge_mtf(
    image: Pixels, position: PhantomPosition, pixel_mm: float
) -> tuple[Pixels, Pixels] | None:
    """Measure the modulation transfer function (MTF) at the rim of a phantom, [n, m] in HU.

    The edge profile over all directions is differentiated and Fourier transformed. Pixels that
    are NaN are ignored.

    Returns:
        Frequencies in 1/mm and the modulation transfer at each, or None if the rim is out of view.
    """
    r = _compute_distance_map(image.shape, position, pixel_mm)
    step = EDGE_BIN * pixel_mm
    near = (np.abs(r - position.radius_mm) < EDGE_MM) & np.isfinite(image)
    if not near.any():
        return None
    # Edge spread function: the mean by distance from the centre, with empty bins interpolated.
    bins = ((r[near] - position.radius_mm + EDGE_MM) / step).astype(np.int64)
    count = np.bincount(bins)
    spread = np.bincount(bins, image[near]) / np.maximum(count, 1)
    if (count == 0).any():
        known = np.flatnonzero(count)
        spread = np.interp(np.arange(len(spread)), known, spread[known])
    is_clipped = np.bincount(bins, image[near] == MIN_HU) > CLIPPED_SHARE * count
    spread = _restore_undershoot(spread, is_clipped, step)
    # Its derivative is the line spread function, whose spectrum is the modulation transfer.
    line = np.diff(spread)
    wave = np.abs(np.fft.rfft(line * np.hanning(len(line)), 4096))
    f = np.fft.rfftfreq(4096, step)
    # corrected for binning and differencing
    modulation = wave / wave[0] / np.maximum(np.sinc(f * step), 0.1) ** 2
    return np.asarray(f, dtype=np.float64), modulation


def _restore_undershoot(
    spread: Pixels, is_clipped: npt.NDArray[np.bool_], step_mm: float
) -> Pixels:
    """Replace the clipped bins of an edge profile by mirroring the overshoot inside the edge.

    A sharp kernel undershoots far below the lowest CT number that an image can store. The corner
    that clipping leaves would be measured as extra sharpness.
    """
    if not is_clipped.any():
        return spread
    bins = np.arange(len(spread))
    reach = PLATEAU_MM / step_mm
    plateaus = np.diff(spread).argmin() + np.array([-reach, reach])
    middle = np.interp(plateaus, bins, spread).mean()
    below = int(np.argmax(spread < middle))
    edge = np.interp(middle, spread[[below, below - 1]], [below, below - 1])
    mirrored = 2 * middle - np.interp(2 * edge - bins, bins, spread)
    return np.where(is_clipped, np.minimum(mirrored, spread), spread)


def _measure_noise_frequency(image: Pixels, position: PhantomPosition, pixel_mm: float) -> float:
    """Return the mean frequency of the noise power spectrum, 1/mm.

    The spectrum is averaged over overlapping square patches, each without its linear trend.
    """
    side = max(16, round(PATCH_MM / pixel_mm))
    reach = 0.85 * position.radius_mm / pixel_mm
    steps = np.arange(-2.5, 3) * side / 2
    y, x = np.mgrid[:side, :side] - (side - 1) / 2
    power = np.zeros((side, side))
    for down in steps:
        for right in steps:
            if math.hypot(abs(down) + side / 2, abs(right) + side / 2) > reach:
                continue
            top = round(position.row + down - side / 2)
            left = round(position.column + right - side / 2)
            patch = image[top : top + side, left : left + side]
            if patch.shape != power.shape:
                continue
            y_trend, x_trend = (axis * (patch * axis).sum() / (axis**2).sum() for axis in (y, x))
            power += np.abs(np.fft.fft2(patch - patch.mean() - y_trend - x_trend)) ** 2
    # Average the spectrum over rings of equal frequency, up to the Nyquist frequency.
    line = np.fft.fftfreq(side)
    ring = np.rint(np.hypot(line[:, None], line[None]) * side).astype(np.int64).ravel()
    total = np.bincount(ring, power.ravel())
    count = np.bincount(ring)
    radial = (total / count)[: side // 2 + 1]
    if not radial.any():
        return math.nan
    f = np.arange(len(radial)) / (side * pixel_mm)
    return float((f * radial).sum() / radial.sum())
