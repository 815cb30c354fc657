"""Simulation of CT acquisition: blur, noise and calibration error on images of the true anatomy.

No sinogram is reconstructed. The true image is blurred with the modulation transfer function (MTF)
of the reconstruction kernel. White noise is shaped to the kernel's noise power spectrum (NPS) and
scaled at each pixel according to the photons in the rays through it. Where quantum noise dominates,
a quarter of the dose therefore doubles the noise. Artefacts and calibration error are added last.

This is an image-domain model (constants from XCIST/gecatsim 1.6.6 spectra: tungsten 7 deg, 3 mm Al,
3 mm Lumex). It is valid for 70..140 kVp and at least 30 detected photons per ray. It does not model
scatter, bowtie filters, helical artefacts, metal or iterative reconstruction. The noise is
isotropic. The sharp kernels differ from `standard` as real ones do; see SHARP_GAINS.
Units: mm, HU, kV, mA s per rotation; frequencies in 1/mm.
"""

import math
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F  # noqa: N812
from torch import Tensor

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.kernel_table import KernelCurve, find_kernel
from p2pftl.scanner.synthetic.artefacts import apply_artefacts
from p2pftl.scanner.synthetic.hardware_condition import (
    NO_FAULTS,
    HardwareCondition,
    check_condition,
)
from p2pftl.scanner.synthetic.modulation import compute_tube_current_factor, measure_water_diameter

TUBE_KV = (70, 80, 90, 100, 110, 120, 130, 140)
# detected photons per cm2 and mA s at 1 m, for each voltage in TUBE_KV
PHOTONS = (2.97e7, 4.49e7, 6.20e7, 8.035e7, 9.95e7, 1.192e8, 1.413e8, 1.636e8)
MEAN_KEV = (45.6, 49.4, 52.8, 55.9, 58.9, 61.7, 64.4, 66.9)
# attenuation of water in 1/mm, effective over 20 cm
WATER_MU = (0.02336, 0.02223, 0.02143, 0.02080, 0.02028, 0.01984, 0.01946, 0.01913)
# factor of each kernel on the ramp filter, at 0, 1/4, 1/2, 3/4 and 1 of the Nyquist frequency
APODISATION = {
    "soft": (1.0, 0.815, 0.4564, 0.1636, 0.0),
    "standard": (1.0, 0.9338, 0.7441, 0.4425, 0.0531),
    # These two serve only to validate the noise model against XCIST.
    "xcist_bone": (1.0, 1.0485, 1.17, 1.2202, 0.9201),
    "ramlak": (1.0, 1.0, 1.0, 1.0, 1.0),
}
# Gain of each sharp kernel over `standard`, at 0, 1/8, ... 1 of the Nyquist frequency. Two scans of
# TCIA's Lung-PET-CT-Dx were each reconstructed twice. `bone` is Siemens B70f over B40f. `lung` lies
# between that and Philips L over B, whose full gain would raise the MTF to 6.
SHARP_GAINS = {
    "bone": (1.0, 1.045, 1.35, 2.0, 3.07, 4.66, 6.84, 8.94, 8.0),
    "lung": (1.0, 1.24, 1.94, 3.15, 4.7, 6.2, 7.2, 7.2, 5.0),
}
# variance factor of the detector; the only fitted constant (least squares over 8 XCIST runs)
SWANK_FACTOR = 1.32
ELECTRONIC_KEV = 3500 / 17  # electronic noise: 3500 e at 17 e per keV
MIN_PHOTONS = 30.0  # detected photons per ray below which the model is not valid
RAY_ANGLES = 32
RAY_GRID = 48
# The range of a 12-bit CT image.
MIN_HU = -1024
MAX_HU = 3071

Spectrum = npt.NDArray[np.float64]
ImageBatch = Tensor | npt.NDArray[np.number]
NoiseDtype = type[np.float64] | type[np.float32]


@dataclass(frozen=True)
class Geometry:
    """Geometry of a CT scanner.

    Attributes:
        sid_mm: distance from source to isocentre in mm
        sdd_mm: distance from source to detector in mm
        cell_mm: side of a square detector cell in mm
        fill: active fraction of a cell's area
        views: views per rotation
    """

    sid_mm: float = 540.0
    sdd_mm: float = 950.0
    cell_mm: float = 1.0
    fill: float = 0.81
    views: int = 1000

    @property
    def sample_spacing_mm(self) -> float:
        """Channel pitch (and row height) at the isocentre, in mm."""
        return self.cell_mm * self.sid_mm / self.sdd_mm

    @property
    def nyquist_frequency(self) -> float:
        """Highest frequency that the detector samples, in 1/mm."""
        return 0.5 / self.sample_spacing_mm


TYPICAL_GEOMETRY = Geometry()


@dataclass(frozen=True)
class AcquiredImages:
    """A batch of simulated CT images.

    Attributes:
        hu: [B, n, n] int16
        out_of_model: [B] bool, True if a ray had too few photons for the model
        current: [B] float64, factor by which modulation scaled the tube current
    """

    hu: Tensor
    out_of_model: Tensor
    current: Tensor


def simulate_acquisition(
    hu: ImageBatch,
    scanner: AcquisitionSettings,
    pixel_mm: float,
    generator: np.random.Generator,
    geometry: Geometry = TYPICAL_GEOMETRY,
    *,
    condition: HardwareCondition = NO_FAULTS,
    dtype: NoiseDtype = np.float64,
) -> AcquiredImages:
    """Simulate a CT scan by adding blur, noise, artefacts and calibration error to images.

    Args:
        hu: true anatomy [B, n, n] in HU
        dtype: dtype of the noise; float32 is twice as fast and gives different noise

    Raises:
        ScenarioError: E118 if a setting is outside the range of the model
    """
    check_condition(condition)
    true = torch.as_tensor(hu).contiguous()  # the FFT of torch 2.6 fails on an expanded batch
    if not true.is_floating_point():
        true = true.float()
    side = true.shape[-1]
    exposed = replace(scanner, dose=scanner.dose * condition.output)
    sigma, starved = noise_sigma(true, exposed, pixel_mm, geometry)
    noise = sigma * generate_noise(
        true.shape, scanner.curve, pixel_mm, generator, geometry, dtype=dtype
    ).to(true)
    mtf = _make_mtf_filter(side, pixel_mm, scanner.curve, geometry).to(true)
    images = torch.fft.irfft2(torch.fft.rfft2(true) * mtf, s=(side, side)) + noise
    if not condition.is_artefact_free:
        images = apply_artefacts(images, true, condition, pixel_mm, geometry.sample_spacing_mm)
    images = images + scanner.hu_offset
    pixels = images.clamp(MIN_HU, MAX_HU).round().to(torch.int16)
    return AcquiredImages(pixels, starved, _modulate_current(true, scanner, pixel_mm))


def generate_added_noise(
    hu: ImageBatch,
    scanner: AcquisitionSettings,
    factor: float,
    pixel_mm: float,
    generator: np.random.Generator,
) -> Tensor:
    """Return the noise that makes acquired images look like images at a lower dose.

    Its standard deviation is sqrt(1/factor - 1) sigma(x), with the power spectrum of the kernel, so
    that the variances add up to that of the lower dose where quantum noise dominates.

    Args:
        hu: acquired images [B, n, n] in HU
        scanner: settings with which they were acquired
        factor: new dose divided by the old one

    Returns:
        [B, n, n] float32 in HU

    Raises:
        ScenarioError: E118 unless 0 < factor <= 1 (noise cannot be removed afterwards)
    """
    if not 0 < factor <= 1:
        problem = f"dose factor {factor:g} is not in (0, 1]"
        fix = "noise can be added to acquired images, not removed"
        raise ScenarioError(codes.OUT_OF_RANGE, problem, fix=fix)
    images = torch.as_tensor(hu).float()
    sigma, _ = noise_sigma(images, scanner, pixel_mm)
    noise = generate_noise(images.shape, scanner.curve, pixel_mm, generator).float()
    return math.sqrt(1 / factor - 1) * sigma * noise


def noise_sigma(
    hu: ImageBatch,
    scanner: AcquisitionSettings,
    pixel_mm: float,
    geometry: Geometry = TYPICAL_GEOMETRY,
) -> tuple[Tensor, Tensor]:
    """Compute the local noise of images [B, n, n] in HU.

    The variance of each ray, F/N + (sigma_e/E)^2/N^2, is averaged over the rays through a pixel
    (unfiltered backprojection over 32 angles on a 48 x 48 grid). Rays with fewer than 30 photons
    count as 30.

    Returns:
        The standard deviation in HU, [B, n, n]; and [B] bool, whether any ray had fewer than
        30 photons.

    Raises:
        ScenarioError: E118 if a setting is outside the range of the model
    """
    check_scanner_settings(scanner)
    images = torch.as_tensor(hu)
    if not images.is_floating_point():
        images = images.float()
    batch = images.shape[0]
    side = images.shape[-1]
    # Project a coarse attenuation map to get the number of photons in each ray.
    mu = compute_water_attenuation(scanner.kvp)
    attenuation = mu * (images.clamp(min=-1000) / 1000 + 1)
    coarse = F.interpolate(attenuation[:, None], size=(RAY_GRID, RAY_GRID), mode="area")
    along, across = _make_ray_grids(images.dtype)
    stack = coarse.transpose(0, 1).expand(RAY_ANGLES, batch, RAY_GRID, RAY_GRID)
    paths = F.grid_sample(stack, along, align_corners=False).sum(2) * (side * pixel_mm / RAY_GRID)
    photons = photons_in_air(scanner, geometry) * torch.exp(-paths)
    photons = photons * _modulate_current(images, scanner, pixel_mm).to(photons)[:, None]
    starved = (photons < MIN_PHOTONS).any(2).any(0)
    # Backproject the variance of the rays, and resize it to the image.
    variance = ray_variance(photons.clamp(min=MIN_PHOTONS), scanner.kvp)[:, :, None]
    back = F.grid_sample(variance, across, align_corners=False, padding_mode="border")
    local = F.interpolate(back.mean(0)[:, None], size=(side, side), mode="bilinear")[:, 0]
    return image_noise(local, scanner.kvp, scanner.curve, geometry), starved


def generate_noise(
    shape: torch.Size | tuple[int, ...],
    kernel: KernelCurve,
    pixel_mm: float,
    generator: np.random.Generator,
    geometry: Geometry = TYPICAL_GEOMETRY,
    *,
    dtype: NoiseDtype = np.float64,
) -> Tensor:
    """Return noise of `shape` [B, n, n] and unit variance with the kernel's power spectrum."""
    white = torch.from_numpy(generator.standard_normal(tuple(shape), dtype=dtype))
    side = shape[-1]
    noise_filter = _make_noise_filter(side, pixel_mm, kernel, geometry).to(white)
    spectrum = torch.fft.rfft2(white) * noise_filter
    noise: Tensor = torch.fft.irfft2(spectrum, s=(side, side))
    return noise


def photons_in_air(scanner: AcquisitionSettings, geometry: Geometry = TYPICAL_GEOMETRY) -> float:
    """Return the detected photons per ray and view without a patient.

    A slice thicker than a detector row averages several rows. With many rows, every ray through the
    slice is used, so the photons follow the effective mA s, mA s / pitch (Primak et al.,
    RadioGraphics 2006; 26: 1785; not so in cardiac scans or with a single row).
    """
    flux = float(np.interp(scanner.kvp, TUBE_KV, PHOTONS)) / 100 / (geometry.sdd_mm / 1000) ** 2
    area = geometry.cell_mm**2 * geometry.fill
    per_row = flux * area * scanner.mas * scanner.dose / scanner.pitch / geometry.views
    return per_row * scanner.slice_mm / geometry.sample_spacing_mm


def compute_water_attenuation(kvp: float) -> float:
    """Return the effective attenuation of water in 1/mm."""
    return float(np.interp(kvp, TUBE_KV, WATER_MU))


def ray_variance(photons: Tensor, kvp: float) -> Tensor:
    """Return the variance of each ray's log attenuation, from quantum and electronic noise."""
    electronic = ELECTRONIC_KEV / float(np.interp(kvp, TUBE_KV, MEAN_KEV))
    return SWANK_FACTOR / photons + (electronic / photons) ** 2


def image_noise(
    variance: Tensor, kvp: float, kernel: KernelCurve, geometry: Geometry = TYPICAL_GEOMETRY
) -> Tensor:
    """Convert the variance of detector readings to the noise of the CT image, in HU.

    The noise is the standard deviation after filtered backprojection.
    """
    gain = (
        math.pi**2
        / geometry.views
        * geometry.sample_spacing_mm
        * compute_kernel_noise_gain(kernel, geometry)
    )
    return torch.sqrt(variance * (gain * (1000 / compute_water_attenuation(kvp)) ** 2))


@lru_cache(maxsize=64)
def compute_kernel_noise_gain(kernel: KernelCurve, geometry: Geometry = TYPICAL_GEOMETRY) -> float:
    """Return the noise gain of a kernel in 1/mm3.

    It is 2 * integral of f^2 A(f)^2 sinc(f d)^4 up to the Nyquist frequency.
    """
    f = np.linspace(0, geometry.nyquist_frequency, 2001)
    apodisation = interpolate_apodisation(kernel, f, geometry)
    integrand = f**2 * apodisation**2 * np.sinc(f * geometry.sample_spacing_mm) ** 4
    return 2 * float(np.trapezoid(integrand, f))


def interpolate_apodisation(
    kernel: KernelCurve, frequency: Spectrum, geometry: Geometry = TYPICAL_GEOMETRY
) -> Spectrum:
    """Return a reconstruction kernel's gain relative to the ramp filter at `frequency`.

    The frequency is in 1/mm.

    It is a spline through the points of APODISATION and SHARP_GAINS, or an MTF divided by the
    aperture; and 0 beyond Nyquist.
    """
    relative_frequency, factor = _fit_apodisation(kernel, geometry)
    return np.interp(
        np.abs(frequency) / geometry.nyquist_frequency, relative_frequency, factor, right=0.0
    )


def compute_mtf(
    kernel: KernelCurve, frequency: Spectrum, geometry: Geometry = TYPICAL_GEOMETRY
) -> Spectrum:
    """Return the scanner's modulation transfer function (MTF) at frequencies in 1/mm.

    The focal spot is not modelled, so the result is optimistic.
    """
    aperture: Spectrum = np.sinc(np.minimum(frequency * geometry.sample_spacing_mm, 1)) ** 2
    return interpolate_apodisation(kernel, frequency, geometry) * aperture


def compute_nps(
    kernel: KernelCurve, frequency: Spectrum, geometry: Geometry = TYPICAL_GEOMETRY
) -> Spectrum:
    """Return the noise power at `frequency` (1/mm) in arbitrary units, before aliasing."""
    apodisation = interpolate_apodisation(kernel, frequency, geometry)
    power: Spectrum = (
        frequency * apodisation**2 * np.sinc(frequency * geometry.sample_spacing_mm) ** 4
    )
    return power


@lru_cache(maxsize=64)
def compute_mtf50(kernel: KernelCurve, geometry: Geometry = TYPICAL_GEOMETRY) -> float:
    """Return the frequency in 1/mm at which the MTF falls to 0.5."""
    f = np.linspace(0, geometry.nyquist_frequency, 8193)
    return float(f[np.argmax(compute_mtf(kernel, f, geometry) < 0.5)])


@lru_cache(maxsize=64)
def compute_mean_nps_frequency(kernel: KernelCurve, geometry: Geometry = TYPICAL_GEOMETRY) -> float:
    """Return the mean frequency in 1/mm of the radially averaged noise power spectrum."""
    f = np.linspace(0, geometry.nyquist_frequency, 8193)
    power = compute_nps(kernel, f, geometry)
    return float((f * power).sum() / power.sum())


def check_scanner_settings(scanner: AcquisitionSettings) -> None:
    """Check that the scan settings are within the range of the acquisition simulation.

    Raises:
        ScenarioError: E118
    """
    if not TUBE_KV[0] <= scanner.kvp <= TUBE_KV[-1]:
        problem = f"kvp = {scanner.kvp:g} is outside the range of the simulated X-ray spectra"
        fix = f"allowed: {TUBE_KV[0]}..{TUBE_KV[-1]}"
        raise ScenarioError(codes.OUT_OF_RANGE, problem, fix=fix)
    for name in ("mas", "dose", "slice_mm", "pitch"):
        value = getattr(scanner, name)
        if not (math.isfinite(value) and value > 0):
            problem = f"the scan setting {name} = {value:g} is out of range"
            raise ScenarioError(codes.OUT_OF_RANGE, problem, fix="allowed: a finite number above 0")
    if not math.isfinite(scanner.hu_offset):
        problem = f"the scan setting hu_offset = {scanner.hu_offset:g} is not finite"
        raise ScenarioError(codes.OUT_OF_RANGE, problem, fix="allowed: a finite number")
    find_kernel(scanner.kernel, scanner.kernels)


def _modulate_current(hu: Tensor, scanner: AcquisitionSettings, pixel_mm: float) -> Tensor:
    """Return the tube current modulation factor for each image, as [B] float64."""
    if not scanner.modulation:
        return torch.ones(len(hu), dtype=torch.float64)
    diameters = measure_water_diameter(hu.cpu().numpy(), pixel_mm)
    mu = compute_water_attenuation(scanner.kvp)
    factors = [compute_tube_current_factor(scanner, diameter, mu) for diameter in diameters]
    return torch.tensor(factors, dtype=torch.float64)


@lru_cache(maxsize=64)
def _fit_apodisation(kernel: KernelCurve, geometry: Geometry) -> tuple[Spectrum, Spectrum]:
    """Tabulate the frequency response of a reconstruction kernel.

    Frequencies are relative to Nyquist, and gains are relative to the ramp filter.
    """
    # imported here, as it takes 0.3 s and few processes simulate a scanner
    from scipy.interpolate import CubicSpline, PchipInterpolator, make_interp_spline

    frequency = np.linspace(0, 1, 4097)
    if isinstance(kernel, str) and kernel in SHARP_GAINS:
        gains = SHARP_GAINS[kernel]
        # A slope at 0 would shift the CT numbers of large regions.
        gain = CubicSpline(np.linspace(0, 1, len(gains)), gains, bc_type=("clamped", "natural"))
        return frequency, gain(frequency) * _fit_apodisation("standard", geometry)[1]
    if isinstance(kernel, str):
        spline = make_interp_spline((0, 0.25, 0.5, 0.75, 1), APODISATION[kernel], k=2)
        return frequency, np.clip(spline(frequency), 0, None)
    # The mirrored first point makes the curve flat at 0. It ends a quarter beyond its last point.
    end = 1.25 * kernel[-1][0]
    points = np.array([(-kernel[0][0], kernel[0][1]), (0, 1), *kernel, (end, 0)])
    mtf = PchipInterpolator(*points.T)(np.minimum(frequency * geometry.nyquist_frequency, end))
    return frequency, np.clip(mtf, 0, None) / np.sinc(frequency / 2) ** 2


@lru_cache(maxsize=128)
def _make_noise_filter(
    side: int, pixel_mm: float, kernel: KernelCurve, geometry: Geometry
) -> Tensor:
    """Return the square root of the noise power spectrum, aliased by the pixel grid.

    It covers the half plane of rfft2 and is scaled to unit variance.
    """
    down = np.fft.fftfreq(side, pixel_mm)
    right = np.fft.rfftfreq(side, pixel_mm)
    f = np.linspace(0, geometry.nyquist_frequency, 4097)
    radial = compute_nps(kernel, f, geometry)
    power = np.zeros((side, side // 2 + 1))
    for row in range(-3, 4):
        for column in range(-3, 4):
            aliased = np.hypot(down[:, None] + row / pixel_mm, right[None] + column / pixel_mm)
            power += np.interp(aliased, f, radial, right=0.0)
    power[0, 0] = 0
    multiplicity = np.full(side // 2 + 1, 2.0)  # rfft2 keeps one of each conjugate pair
    multiplicity[0] = 1.0
    if side % 2 == 0:
        multiplicity[-1] = 1.0
    return torch.from_numpy(np.sqrt(power / ((power * multiplicity).sum() / side**2)))


@lru_cache(maxsize=128)
def _make_mtf_filter(side: int, pixel_mm: float, kernel: KernelCurve, geometry: Geometry) -> Tensor:
    """Return the modulation transfer function sampled at the frequencies of `rfft2`."""
    f = np.hypot(np.fft.fftfreq(side, pixel_mm)[:, None], np.fft.rfftfreq(side, pixel_mm)[None])
    return torch.from_numpy(compute_mtf(kernel, f, geometry))


@lru_cache(maxsize=4)
def _make_ray_grids(dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """Return the grids for grid_sample that project images and backproject rays.

    Both are [angles, m, m, 2] in [-1, 1], with m = RAY_GRID.
    """
    angle = torch.arange(RAY_ANGLES, dtype=dtype)[:, None, None] * (math.pi / RAY_ANGLES)
    line = (torch.arange(RAY_GRID, dtype=dtype) - (RAY_GRID - 1) / 2) / (RAY_GRID / 2)
    s = line[None, None, :]
    t = line[None, :, None]
    along = torch.stack([s * angle.cos() - t * angle.sin(), s * angle.sin() + t * angle.cos()], -1)
    detector = s * angle.cos() + t * angle.sin()
    return along, torch.stack([detector, torch.zeros_like(detector)], -1)
