"""Convert a stored CT slice from one reconstruction kernel to another.

Filtered backprojection is linear, so two reconstructions of one scan differ by a radial filter: the
ratio of their modulation transfer functions (MTF), here called the gain (Ohkubo et al., Medical
Physics 2011; 38: 3915). A gain is either measured on such a pair, or computed from two MTFs.
"""

from collections.abc import Iterable, Mapping

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.data.kernel_table import Gain, Kernel, find_kernel
from p2pftl.data.slice_geometry import Image

Curve = npt.NDArray[np.float64]
Spacing = tuple[float, float]

STEP = 0.025  # 1/mm
FREQUENCIES: Curve = STEP * np.arange(61.0)  # every curve is tabulated here
MAX_GAIN = 20.0  # a real pair with a gain of 15 still converts to within 20 HU
DETAIL_LIMIT = 0.6  # 1/mm; a soft kernel passes little but rounding errors above this
_MTF_FLOOR = 0.01  # frequencies that a kernel passes less than this cannot be restored
_SOFTER = "choose a softer kernel, or start from sharper images"


def apply_gain(image: Image, spacing: Spacing, gain: Curve) -> Image:
    """Multiply the spectrum of an image [rows, columns] by a gain at `FREQUENCIES`.

    The cosine transform mirrors the borders, so that opposite edges do not mix.
    """
    from scipy import fft  # slow to import

    plane = np.interp(list_cosine_frequencies(image.shape, spacing), FREQUENCIES, gain)
    return np.asarray(fft.idctn(fft.dctn(image) * plane.astype(np.float32)), np.float32)


def list_cosine_frequencies(shape: tuple[int, ...], spacing: Spacing) -> Curve:
    """Return the radial frequency in 1/mm of each coefficient of a 2-D cosine transform."""
    down, right = (np.arange(n) / (2 * n * mm) for n, mm in zip(shape, spacing, strict=True))
    return np.asarray(np.sqrt(down[:, None] ** 2 + right**2))


def measure_gain(pairs: Iterable[tuple[Image, Image]], spacing: Spacing) -> Gain:
    """Fit the gain that turns the first slice of each pair into the second, by least squares."""
    from scipy import fft  # slow to import

    cross = np.zeros(len(FREQUENCIES))
    power = np.zeros(len(FREQUENCIES))
    for pair in pairs:
        rows, columns = pair[0].shape
        window = np.outer(np.hanning(rows), np.hanning(columns))
        old, new = (fft.rfft2((image - image.mean()) * window).ravel() for image in pair)
        radius = np.hypot(fft.fftfreq(rows, spacing[0])[:, None], fft.rfftfreq(columns, spacing[1]))
        rings = np.rint(radius / STEP).astype(np.int64).ravel().clip(max=len(power) - 1)
        cross += np.bincount(rings, (old * new.conj()).real, len(power))
        power += np.bincount(rings, np.abs(old) ** 2, len(power))
    return tuple(
        (round(ring * STEP, 3), round(float(np.clip(cross[ring] / power[ring], 0, 1000)), 4))
        for ring in range(1, len(power))
        if power[ring]
    )


def tabulate_gain(points: Gain) -> Curve:
    """Interpolate a gain at `FREQUENCIES`. It is constant beyond its last point."""
    frequencies, gains = zip((0.0, 1.0), *points, strict=True)
    return np.asarray(np.interp(FREQUENCIES, frequencies, gains))


def is_sharpening(points: Gain) -> bool:
    """Return whether a gain raises the frequencies that carry most of a CT image's detail."""
    return bool(tabulate_gain(points)[FREQUENCIES <= DETAIL_LIMIT / 2].mean() > 1)


def find_gain(old: str, new: str, kernels: Mapping[str, Kernel], spacing: Spacing) -> Curve:
    """Return the gain at `FREQUENCIES` that converts images of one kernel to another.

    Without a measurement of this very pair, the conversion passes through the softer kernels
    against which the two were measured. Soft kernels differ least between vendors.

    Raises:
        ScenarioError: E118 for an unknown kernel, or a sharpening that stored images do not allow
    """
    if measured := find_kernel(new, kernels).gain_from.get(old):
        gain = tabulate_gain(measured)
    else:
        first, softening = _soften(old, kernels)
        last, sharpening = _sharpen(new, kernels)
        gain = softening * _divide_mtfs(first, last, kernels) * sharpening
    highest = gain[min(DETAIL_LIMIT, 0.5 / min(spacing)) >= FREQUENCIES].max()
    if highest > MAX_GAIN:
        problem = (
            f"kernel {old} cannot be sharpened to {new}: that amplifies fine detail"
            f" {highest:.0f} times, and stored images allow {MAX_GAIN:g}"
        )
        raise ScenarioError(codes.OUT_OF_RANGE, problem, fix=_SOFTER)
    return gain if measured else gain.clip(max=highest)


def _soften(name: str, kernels: Mapping[str, Kernel]) -> tuple[str, Curve]:
    """Return a softer kernel to which a measured gain leads, and that gain; or else no change."""
    for other, kernel in kernels.items():
        if (points := kernel.gain_from.get(name)) and not is_sharpening(points):
            return other, tabulate_gain(points)
    return name, tabulate_gain(())


def _sharpen(name: str, kernels: Mapping[str, Kernel]) -> tuple[str, Curve]:
    """Return a softer kernel from which a measured gain leads, and that gain; or else no change."""
    for other, points in find_kernel(name, kernels).gain_from.items():
        if is_sharpening(points):
            return other, tabulate_gain(points)
    softer, _ = _soften(name, kernels)
    if softer != name:
        problem = (
            f"images cannot be sharpened to kernel {name}: only the way to {softer} was fitted"
        )
        raise ScenarioError(codes.OUT_OF_RANGE, problem, fix=_SOFTER)
    return name, tabulate_gain(())


def _divide_mtfs(old: str, new: str, kernels: Mapping[str, Kernel]) -> Curve:
    curves = [
        kernel.mtf or kernel.group for kernel in (find_kernel(n, kernels) for n in (old, new))
    ]
    if curves[0] == curves[1]:
        return tabulate_gain(())
    from p2pftl.scanner.synthetic.acquisition import compute_mtf  # imports torch

    before, after = (compute_mtf(curve, FREQUENCIES) for curve in curves)
    gain = after / np.maximum(before, _MTF_FLOOR)
    return np.asarray(gain / gain[0])
