"""Draw the noise that a lower dose adds to a stored CT slice.

At a share a of the dose, the variance of quantum noise is 1/a times as large. The added noise is
therefore sqrt(1/a - 1) times a new draw of the slice's own noise.

The acquisition model tells how that noise varies across the body. Its level and spectrum are
measured in the slice's most uniform tissue, because scanners with equal headers differ in noise by
a factor of two. The scan settings give the level only where it cannot be measured.
"""

import math
from dataclasses import replace
from typing import Literal

import numpy as np
import numpy.typing as npt
from scipy import fft

from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.kernel_table import KernelCurve
from p2pftl.data.slice_geometry import Image
from p2pftl.data.stored_scan import StoredScan
from p2pftl.scanner.synthetic.acquisition import (
    TUBE_KV,
    generate_added_noise,
    generate_noise,
    noise_sigma,
)
from p2pftl.scanner.synthetic.kernel_conversion import (
    FREQUENCIES,
    Curve,
    apply_gain,
    list_cosine_frequencies,
)

BLOCK = 8  # side in pixels of the squares in which noise is measured
MIN_BLOCKS = 12
SOFT_TISSUE_HU = (-200, 400)  # from fat to blood with contrast agent
TISSUE_HU = (-950, 400)  # with the lungs
QUIET_SHARE = 0.25  # edges only add power, so a low quantile over the blocks shows the noise
BAND_EDGES = (0.15, 0.26, 0.36, 0.46, 0.7)  # 1/pixel; anatomy dominates below the first

Mask = npt.NDArray[np.bool_]
NoiseSource = Literal["soft tissue", "lung", "settings"]


def draw_added_noise(
    hu: Image,
    scan: StoredScan,
    reconstruction: AcquisitionSettings,
    dose: float,
    generator: np.random.Generator,
) -> tuple[Image, NoiseSource]:
    """Return the noise [n, n] in HU that a share `dose` of the dose adds to a slice [n, n].

    The second result tells where the level of the noise comes from.

    Args:
        scan: the slice's settings, with a known spacing
        reconstruction: settings with the slice's kernel, and defaults for what `scan` lacks
    """
    assert scan.spacing is not None
    pixel_mm = math.sqrt(math.prod(scan.spacing))
    settings = replace(
        reconstruction,
        kvp=float(np.clip(scan.kvp or reconstruction.kvp, TUBE_KV[0], TUBE_KV[-1])),
        mas=scan.mas or reconstruction.mas,
        slice_mm=abs(scan.slice_mm or reconstruction.slice_mm),
    )
    blocks, source = _find_tissue_blocks(hu)
    if scan.is_coarse or blocks.sum() < MIN_BLOCKS:
        added = generate_added_noise(hu[None], settings, dose, pixel_mm, generator)
        return added[0].numpy(), "settings"
    sigma = noise_sigma(hu[None], settings, pixel_mm)[0][0].numpy()
    noise = _draw_unit_noise(len(hu), settings.curve, pixel_mm, generator)
    block_sigma = _cut_into_blocks(sigma)[blocks].mean((1, 2), keepdims=True)
    measured = _cut_into_blocks(hu)[blocks] / block_sigma
    gain = _match_spectra(_cut_into_blocks(noise), measured, pixel_mm)
    noise = apply_gain(noise, (pixel_mm, pixel_mm), gain)
    return np.asarray(math.sqrt(1 / dose - 1) * sigma * noise, np.float32), source


def _draw_unit_noise(
    side: int, kernel: KernelCurve, pixel_mm: float, generator: np.random.Generator
) -> Image:
    # Each size needs a filter that is slow to build, so similar sizes share one.
    drawn = 64 * math.ceil(side / 64)
    rounded_mm = max(0.1, round(pixel_mm, 1))
    noise = generate_noise((1, drawn, drawn), kernel, rounded_mm, generator, dtype=np.float32)
    return noise[0, :side, :side].numpy()


def _cut_into_blocks(image: Image) -> Image:
    count = len(image) // BLOCK
    grid = image[: count * BLOCK, : count * BLOCK].reshape(count, BLOCK, count, BLOCK)
    return grid.swapaxes(1, 2).reshape(-1, BLOCK, BLOCK)


def _find_tissue_blocks(hu: Image) -> tuple[Mask, NoiseSource]:
    """Mark the blocks of soft tissue or, if there are few, those of any tissue but bone."""
    blocks = _cut_into_blocks(hu).reshape(-1, BLOCK**2)
    means = blocks.mean(1)
    # Padding and the ends of a picture's window have no noise.
    is_extreme = (blocks == blocks.min(1, keepdims=True)) | (blocks == blocks.max(1, keepdims=True))
    is_noisy = is_extreme.mean(1) < 0.5
    soft, tissue = (
        is_noisy & (low < means) & (means < high) for low, high in (SOFT_TISSUE_HU, TISSUE_HU)
    )
    if soft.sum() >= max(MIN_BLOCKS, tissue.sum() / 3):
        return soft, "soft tissue"
    return tissue, "lung"


def _match_spectra(noise: Image, measured: Image, pixel_mm: float) -> Curve:
    """Return the gain that gives blocks of noise the power of the quiet measured blocks."""
    frequency = list_cosine_frequencies((BLOCK, BLOCK), (1, 1)).ravel()
    bands = np.digitize(frequency, BAND_EDGES)[:, None] == np.arange(1, len(BAND_EDGES))
    weights = (bands / bands.sum(0)).astype(np.float32)

    def measure_power(blocks: Image) -> Curve:
        power = fft.dctn(blocks, axes=(1, 2), norm="ortho").reshape(len(blocks), -1) ** 2
        return np.asarray(np.quantile(power @ weights, QUIET_SHARE, axis=0))

    gains = np.sqrt(measure_power(measured) / measure_power(noise))
    return np.interp(FREQUENCIES, frequency @ weights / pixel_mm, gains)
