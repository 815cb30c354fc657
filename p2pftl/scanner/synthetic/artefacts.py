"""Image artefacts of a faulty scanner: rings, cupping, gain and offset.

    image = (blurred + noise + ring + cupping + 1000) (1 + gain) - 1000 + offset

Rings come from gain errors of detector channels, cupping from uncorrected beam hardening.
"""

from functools import lru_cache

import torch
import torch.nn.functional as F  # noqa: N812
from torch import Tensor

from p2pftl.core.utils.rng import make_generator
from p2pftl.scanner.synthetic.hardware_condition import MIN_RING_RADIUS_MM, HardwareCondition

CALIBRATION_CHANNELS = 9  # an air calibration removes the mean error over this many channels
# a pixel is in the body if more than BODY_SHARE of the window around it is above BODY_HU
BODY_HU = -700.0
BODY_SHARE = 0.3
BODY_WINDOW = 31


def apply_artefacts(
    images: Tensor, anatomy: Tensor, condition: HardwareCondition, pixel_mm: float, sample_mm: float
) -> Tensor:
    """Add the artefacts and calibration errors of a faulty scanner to CT images.

    Rings and cupping affect only the body. Gain and offset affect the whole image.

    Args:
        images: [B, n, n] in HU
        anatomy: images [B, n, n] in HU from which the body is segmented
        sample_mm: pitch of the detector channels at the isocentre in mm
    """
    if condition.ring or condition.cupping:
        side = images.shape[-1]
        artefact = torch.zeros(side, side, dtype=torch.float64)
        if condition.ring:
            artefact = artefact + condition.ring * make_ring_artefact(
                side, pixel_mm, sample_mm, condition.pattern, condition.channels
            )
        if condition.cupping:
            artefact = artefact + make_cupping_artefact(side, pixel_mm, condition.cupping)
        images = images + artefact.to(images) * segment_body(anatomy)
    if condition.gain:
        images = (images + 1000) * (1 + condition.gain) - 1000
    return images + condition.offset if condition.offset else images


@lru_cache(maxsize=16)
def make_ring_artefact(
    side: int, pixel_mm: float, sample_mm: float, pattern: int, channels: int = 0
) -> Tensor:
    """Return concentric rings [n, n] with a standard deviation of 1 HU at 50 mm.

    The errors of the channels are white noise minus their mean over 9 channels. The rings fall with
    1/sqrt(r).

    Args:
        side: side of the image in pixels
        sample_mm: pitch of the detector channels at the isocentre in mm
        pattern: seed of the errors
        channels: number of faulty channels, 0 for all
    """
    radius = _make_radius_map(side, pixel_mm)
    count = int(side * pixel_mm * 0.75 / sample_mm) + 2
    generator = make_generator(pattern, "ring")
    errors = torch.from_numpy(generator.standard_normal(count))
    if 0 < channels < count:
        faulty = torch.from_numpy(generator.permutation(count)[:channels])
        errors = torch.zeros(count, dtype=torch.float64).index_copy(0, faulty, errors[faulty])
    mean = F.avg_pool1d(
        errors[None, None],
        kernel_size=CALIBRATION_CHANNELS,
        stride=1,
        padding=CALIBRATION_CHANNELS // 2,
        count_include_pad=False,
    )[0, 0]
    errors = errors - mean
    channel = (radius / sample_mm).clamp(max=count - 2)
    below = channel.long()
    weight = channel - below
    interpolated = errors[below] * (1 - weight) + errors[below + 1] * weight
    return interpolated * (50 / radius.clamp(min=MIN_RING_RADIUS_MM)).sqrt()


def make_cupping_artefact(side: int, pixel_mm: float, depth: float) -> Tensor:
    """Return an [n, n] cupping artefact, which darkens the image centre by `depth` HU."""
    return -depth * (1 - (_make_radius_map(side, pixel_mm) / 100).clamp(max=1.6) ** 2)


def segment_body(anatomy: Tensor) -> Tensor:
    """Return a binary [B, n, n] mask of the patient or phantom.

    It is 1 where more than 30 % of the surrounding 31 x 31 pixels are above -700 HU.
    """
    side = anatomy.shape[-1]
    window = min(BODY_WINDOW, side - 1 + side % 2)
    padding = window // 2
    dense = (anatomy > BODY_HU).to(anatomy)[:, None]
    # averaging rows, then columns, takes a tenth of the time
    share = F.avg_pool2d(dense, (1, window), 1, (0, padding))
    share = F.avg_pool2d(share, (window, 1), 1, (padding, 0))[:, 0]
    return (share > BODY_SHARE).to(anatomy)


def _make_radius_map(side: int, pixel_mm: float) -> Tensor:
    """Return the distance of each pixel from the centre in mm, [n, n]."""
    line = (torch.arange(side, dtype=torch.float64) - (side - 1) / 2) * pixel_mm
    return torch.hypot(line[:, None], line[None])
