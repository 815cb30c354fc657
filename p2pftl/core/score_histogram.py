"""Estimate a binary classifier's AUROC from a noisy histogram of its scores.

The histogram counts test patients by class and by score, in fixed bins. Each patient has a total
weight of 1, so the histogram has L2 sensitivity 1 and can be released with Gaussian noise.

The confidence interval covers three errors: the sampling of the patients, the noise, and the
unknown order of the scores within a bin. `benchmarks/private_result.py` measures its coverage.
"""

import math
from statistics import NormalDist

import numpy as np

from p2pftl.core.intervals import CONFIDENCE_LEVEL, Floats, Integers

BINS = 8
BIN_EDGES = tuple(NormalDist().inv_cdf(edge / BINS) for edge in range(1, BINS))
"""Standard normal scores fill all bins equally."""
MAX_USEFUL_MARGIN = 0.1
"""Largest half width of an AUROC's confidence interval that the plan accepts without a warning."""
TYPICAL_AUROC = 0.85
_Z = NormalDist().inv_cdf(0.5 + CONFIDENCE_LEVEL / 2)
_CANDIDATES = np.linspace(0, 1, 1001)


def build_score_histogram(scores: Floats, labels: Integers, patients: Integers) -> Floats:
    """Build a histogram of a binary classifier's scores, counting patients per class.

    Each argument has one value per labelled case. A patient's cases share the weight 1. A score
    that is not a number counts in the last bin.

    Returns:
        The counts, [2, BINS].
    """
    _, owners, cases = np.unique(patients, return_inverse=True, return_counts=True)
    histogram = np.zeros((2, BINS))
    np.add.at(histogram, (labels, np.searchsorted(BIN_EDGES, scores)), 1 / cases[owners])
    return histogram


def estimate_histogram_auroc(histogram: Floats, noise: float) -> tuple[float, float, float] | None:
    """Estimate the AUROC and its 95 % confidence interval from a noisy score histogram.

    The histogram has the shape [2, BINS].

    Args:
        noise: standard deviation of the noise in each count

    Returns:
        None if the number of patients of a class cannot be told from 0.
    """
    sizes = histogram.sum(1)
    if sizes.min() <= max(1.0, _Z * noise * math.sqrt(BINS)):
        return None
    # Negative counts are kept, because setting them to 0 would pull the estimate towards 0.5.
    shares = histogram / sizes[:, None]
    auroc = float(np.clip(shares[1] @ _compute_placements(shares)[1], 0, 1))
    # As in Wilson's interval, keep each candidate that could have given the estimate.
    variances = _compute_sampling_variances(sizes) + _compute_noise_variances(shares, sizes, noise)
    margins = _Z * np.sqrt(variances) + _estimate_binning_error(histogram)
    plausible = np.append(_CANDIDATES[np.abs(_CANDIDATES - auroc) <= margins], auroc)
    return auroc, float(plausible.min()), float(plausible.max())


def count_needed_test_patients(noise: float, rare_share: float = 0.5) -> int:
    """Estimate how many test patients give a usefully precise AUROC despite privacy noise.

    Useful means that the confidence interval's half width is at most `MAX_USEFUL_MARGIN`.

    The scores are assumed to be normal, with an AUROC of `TYPICAL_AUROC`.

    Args:
        noise: standard deviation of the noise in each count
        rare_share: fraction of the patients in the smaller class, above 0
    """
    half_gap = NormalDist().inv_cdf(TYPICAL_AUROC) / math.sqrt(2)
    edges = np.array([-math.inf, *BIN_EDGES, math.inf]) * math.hypot(1, half_gap)
    positives = np.diff([NormalDist(half_gap).cdf(edge) for edge in edges])
    expected = np.stack(((1 - rare_share) * positives[::-1], rare_share * positives))
    patients = 10
    while True:
        estimate = estimate_histogram_auroc(patients * expected, noise)
        if estimate and estimate[2] - estimate[1] <= 2 * MAX_USEFUL_MARGIN:
            return patients
        patients += 10 * max(1, patients // 200)


def _compute_placements(shares: Floats) -> Floats:
    """Compute each score bin's contribution to the AUROC (DeLong's placement values).

    Returns:
        The fraction of the other class that each bin ranks correctly, [2, BINS].
    """
    below = shares.cumsum(1) - shares / 2
    return np.stack((1 - below[1], below[0]))


def _compute_sampling_variances(sizes: Floats) -> Floats:
    """Compute the variance of an AUROC estimate that comes from the finite test set.

    This is the symmetric form of the variance of Hanley and McNeil (Newcombe 2006, "Confidence
    intervals for an effect size measure based on the Mann-Whitney statistic", part 2).

    There is one result for each possible true AUROC in `_CANDIDATES`.
    """
    auroc = _CANDIDATES
    dependence = (sizes.mean() - 1) * ((1 - auroc) / (2 - auroc) + auroc / (1 + auroc))
    return np.asarray(auroc * (1 - auroc) * (1 + dependence) / sizes.prod())


def _compute_noise_variances(shares: Floats, sizes: Floats, noise: float) -> Floats:
    """Compute the variance that privacy noise adds to an AUROC estimate.

    This uses the delta method. There is one result for each possible true AUROC in `_CANDIDATES`.
    """
    gradients = (_compute_placements(shares) - _CANDIDATES[:, None, None]) / sizes[:, None]
    return np.asarray(noise**2 * np.square(gradients).sum((1, 2)))


def _estimate_binning_error(histogram: Floats) -> float:
    """Estimate the error in the AUROC that comes from grouping the scores into bins.

    Pairs in one bin count as half right. That is nearly true in a narrow bin, but can be entirely
    wrong in a bin that holds all patients. The worst case is therefore weighted by the bin's size.
    """
    counts = np.maximum(histogram, 0)
    shares = counts / counts.sum(1, keepdims=True)
    return float(0.5 * shares.prod(0) @ shares.mean(0))
