"""Privacy accounting for DP-SGD: Renyi differential privacy, and the epsilon that follows.

Divergence by Mironov, Talwar and Zhang 2019; epsilon by Canonne, Kamath and Steinke 2020. Orders
and bounds are those of Google's dp-accounting, so that whoever checks an epsilon with it finds no
larger one. This module imports no torch.
"""

from __future__ import annotations

import math
from functools import lru_cache

import numpy as np
import numpy.typing as npt

RENYI_ORDERS = np.array([*(1 + k / 10 for k in range(1, 100)), *range(11, 64), 128, 256, 512, 1024])
"""Much noise needs high orders, little noise fractional ones near 1."""
SERIES_TERMS = 1000
LOG_TOLERANCE = -30  # of the last term of a series that has converged, relative to its sum
ROUNDING_MARGIN = 1e-6  # relative; so that rounding never makes an epsilon too small
MIN_NOISE, MAX_NOISE = 0.1, 1000.0


def compute_epsilon(
    sampling_rate: float, noise_multiplier: float, steps: int, delta: float
) -> float:
    """Return an epsilon for which `steps` steps are (epsilon, delta)-differentially private.

    Neighbouring data sets differ by one record more or less.

    Args:
        sampling_rate: probability of each record to be in a batch, above 0
        noise_multiplier: standard deviation of the noise relative to the clipping norm, above 0
        delta: above 0, below 1
    """
    if not steps:
        return 0.0
    epsilons = (
        steps * _compute_divergences(sampling_rate, noise_multiplier)
        + np.log1p(-1 / RENYI_ORDERS)
        - np.log(delta * RENYI_ORDERS) / (RENYI_ORDERS - 1)
    )
    return max(0.0, float(epsilons.min())) * (1 + ROUNDING_MARGIN)


@lru_cache(maxsize=4096)
def find_noise(sampling_rate: float, epsilon: float, steps: int, delta: float) -> float | None:
    """Return the least noise multiplier, to 0.1 %, with which `steps` steps spend at most epsilon.

    The arguments are those of `compute_epsilon`. None if even `MAX_NOISE` is too little.
    """
    low, high = MIN_NOISE, MAX_NOISE
    if compute_epsilon(sampling_rate, high, steps, delta) > epsilon:
        return None
    while high > 1.001 * low:
        middle = float(f"{math.sqrt(low * high):.5g}")
        if compute_epsilon(sampling_rate, middle, steps, delta) > epsilon:
            low = middle
        else:
            high = middle
    return high


def compute_renyi_divergence(order: float, sampling_rate: float, noise_multiplier: float) -> float:
    """Return the Renyi divergence of this order, above 1, for one step.

    It is ln E[((1 - q) + q exp((2 z - 1) / (2 s^2)))^order] / (order - 1) with z ~ N(0, s^2), q the
    sampling rate and s the noise, as a binomial series (section 3.3 of Mironov et al.). For a whole
    order that is exact. For another one all terms are taken as positive, which gives an upper
    bound: infinity if the series converges too slowly.
    """
    from scipy.special import log_ndtr  # here, as it would delay the start of Ray

    rate, variance = sampling_rate, noise_multiplier**2
    if rate >= 1:
        return order / (2 * variance)

    def compute_log_terms(k: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
        powers = k * math.log(rate) + (order - k) * math.log1p(-rate)
        return _compute_log_binomials(order) + powers + (k * k - k) / (2 * variance)

    if float(order).is_integer():
        return _sum_logs(compute_log_terms(np.arange(order + 1.0))) / (order - 1)
    k, split = np.arange(float(SERIES_TERMS)), variance * math.log(1 / rate - 1) + 0.5
    below = compute_log_terms(k) + log_ndtr((split - k) / noise_multiplier)
    above = compute_log_terms(order - k) + log_ndtr((order - k - split) / noise_multiplier)
    total = _sum_logs(np.concatenate((below, above)))
    has_converged = max(below[-1], above[-1]) < total + LOG_TOLERANCE
    return total / (order - 1) if has_converged else math.inf


def round_up(epsilon: float) -> float:
    """Return an epsilon with three decimals, so that it is the same on every processor."""
    return math.ceil(epsilon * 1000) / 1000


def _sum_logs(logs: npt.NDArray[np.float64]) -> float:
    largest = float(logs.max())
    return largest + math.log(np.exp(logs - largest).sum())


@lru_cache(maxsize=len(RENYI_ORDERS))
def _compute_log_binomials(order: float) -> npt.NDArray[np.float64]:
    """Return ln |order choose k| for all terms of the series."""
    k = np.arange(order if float(order).is_integer() else SERIES_TERMS - 1)
    return np.concatenate(([0.0], np.cumsum(np.log(np.abs(order - k) / (k + 1)))))


@lru_cache(maxsize=1024)
def _compute_divergences(sampling_rate: float, noise_multiplier: float) -> npt.NDArray[np.float64]:
    return np.array(
        [compute_renyi_divergence(order, sampling_rate, noise_multiplier) for order in RENYI_ORDERS]
    )
