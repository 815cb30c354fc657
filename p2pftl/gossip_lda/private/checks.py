"""Detect a total of noisy class statistics that no patients could have produced.

The checks read only the noisy total, so they cost no privacy budget. They use that every embedding
in a release is a unit vector (see `statistics.py`). They stop faults, but not a member who
sends the valid statistics of false data, such as swapped labels. This module imports no torch.
"""

import math
from collections.abc import Iterable

import numpy as np

from p2pftl.gossip_lda.private.statistics import (
    COUNT_SHARE,
    PRODUCT_SHARE,
    SUM_SHARE,
    unpack_noisy_statistics,
)
from p2pftl.learning.lda.projection import Floats

MAX_Z_SCORE = 6.0
"""Tolerance in standard deviations of the noise. Under 1 in 10^7 honest totals exceeds it."""
ROUNDING = 1e-6  # relative; a total is stored as float32
WRONG_VARIANCE = "the variance of the noise is not the agreed one"


def explain_invalid_sum(total: Floats, classes: int, axes: int, variances: Iterable[float]) -> str:
    """Check that a sum of differentially private class statistics is plausible.

    Args:
        variances: the noise variances that the members' releases can add up to

    Returns:
        The reason why honest sites cannot have produced the sum, or "" if they can.
    """
    if not np.isfinite(total).all():
        return "its values are not finite"
    if not is_expected_noise_variance(total[-1], variances):
        return WRONG_VARIANCE
    z_scores = compute_z_scores(total, classes, axes)
    return next((problem for problem, z in z_scores.items() if z > MAX_Z_SCORE), "")


def explain_invalid_histogram(total: Floats, variances: Iterable[float]) -> str:
    """Check that a differentially private histogram of test scores is plausible.

    `total` holds the noisy counts, followed by their noise variance.

    Returns:
        The reason why the histogram is impossible, or "" if it is possible.
    """
    if not is_expected_noise_variance(total[-1], variances):
        return WRONG_VARIANCE
    return "" if total.min() >= -MAX_Z_SCORE * math.sqrt(total[-1]) else "a count is negative"


def is_expected_noise_variance(variance: float, agreed: Iterable[float]) -> bool:
    """Return whether a sum's privacy noise has one of the variances that the sites agreed on.

    Rounding errors are tolerated.
    """
    return any(math.isclose(variance, one, rel_tol=1e-3) for one in agreed)


def compute_z_scores(total: Floats, classes: int, axes: int) -> dict[str, float]:
    """Measure how far noisy class statistics deviate from what real data can produce.

    Returns:
        The violation of each constraint, in standard deviations of the noise.
    """
    sums, products, counts = unpack_noisy_statistics(total, classes, axes)
    noise = math.sqrt(total[-1]) + ROUNDING * np.abs(counts).max()
    sum_noise = noise / math.sqrt(SUM_SHARE)
    product_noise = noise / math.sqrt(PRODUCT_SHARE)
    count_noise = noise / math.sqrt(COUNT_SHARE)
    # The outer product of a unit vector has the trace 1.
    trace_error = abs(np.trace(products) - counts.sum())
    trace_noise = math.sqrt(axes * product_noise**2 + classes * count_noise**2)
    # A sum of n unit vectors is at most n long. Noise adds up to sqrt(axes) deviations on average.
    excess = (np.linalg.norm(sums, axis=1) - counts).max() - math.sqrt(axes) * sum_noise
    # Outer products have no negative eigenvalue. Noise subtracts up to sqrt(2 axes) deviations.
    deficit = -np.linalg.eigvalsh(products)[0] - math.sqrt(2 * axes) * product_noise
    return {
        "the outer products do not match the counts": trace_error / trace_noise,
        "a class sum is too large for its count": excess / math.hypot(sum_noise, count_noise),
        "a feature has a negative variance": deficit / product_noise,
    }
