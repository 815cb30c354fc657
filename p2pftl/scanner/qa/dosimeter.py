"""Estimate the output of the X-ray tube from image noise, without a dosimeter.

Where quantum noise dominates, output = (expected noise / measured noise)^2. The noise of daily QC
follows the tube output within a few per cent (Stauduhar and Jones 2014,
doi 10.14319/ijcto.0202.17). The noise of a single day varies by 3 % and the estimate by 6 %, so
seven days are averaged.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

OUTPUT_DAYS = 7
DAILY_NOISE_SCATTER = 0.035  # standard deviation of ln(noise)


@dataclass(frozen=True)
class TubeOutput:
    """The estimated output of the X-ray tube, relative to the expected output.

    Attributes:
        sd: standard error of `value`
    """

    value: float
    sd: float
    days: int


def estimate_tube_output(measured: Sequence[float], expected: Sequence[float]) -> TubeOutput | None:
    """Estimate the relative X-ray tube output from the image noise of the last 7 days.

    Both sequences hold daily noise in HU, oldest first. Returns None with fewer than 7 valid days.
    """
    log_ratios = [
        math.log(wanted / seen)
        for seen, wanted in zip(measured, expected, strict=True)
        if seen > 0 and wanted > 0
    ][-OUTPUT_DAYS:]
    days = len(log_ratios)
    if days < OUTPUT_DAYS:
        return None
    value = math.exp(2 * (sum(log_ratios) / days))
    return TubeOutput(value, 2 * value * DAILY_NOISE_SCATTER / math.sqrt(days), days)


def compute_noise_residual(measured: float, expected: float) -> float:
    """Return how much the measured noise exceeds the expected noise, per cent.

    A large difference has a cause outside the model: reconstruction, exposure control or a fault.
    """
    return 100 * (measured / expected - 1)
