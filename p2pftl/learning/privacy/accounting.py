"""Privacy accounting for DP-SGD with the Renyi accountant of Opacus.

Every DP-SGD step spends some privacy. Its cost is expressed as a Renyi divergence at each of
several orders. Divergences add up over steps, so 100 steps cost 100 times one step. Each order then
gives a valid epsilon for the chosen delta, and the smallest is used. Epsilon is only ever rounded
up. See Mironov et al. 2019, https://arxiv.org/abs/1908.10530.

Opacus imports torch, which takes seconds, so it is imported when the first epsilon is computed.
"""

import math
from functools import cache, lru_cache
from importlib import import_module
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pftl.core.utils.logs import guard_root_logger
from p2pftl.core.utils.optional import require_packages

RENYI_ORDERS = np.array([*(1 + k / 10 for k in range(1, 100)), *range(11, 64), 128, 256, 512, 1024])
"""Much noise needs high orders, little noise fractional ones near 1."""
ROUNDING_MARGIN = 1e-6  # relative; so that rounding never makes an epsilon too small
MIN_NOISE = 0.1
MAX_NOISE = 1000.0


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
    return _bound_epsilon(sampling_rate, noise_multiplier, steps, delta, tuple(RENYI_ORDERS))


def _bound_epsilon(
    sampling_rate: float,
    noise_multiplier: float,
    steps: int,
    delta: float,
    orders: tuple[float, ...],
) -> float:
    """Return the smallest epsilon that one of `orders` gives."""
    if not steps:
        return 0.0
    divergences = steps * _compute_divergences(sampling_rate, noise_multiplier, orders)
    if not np.isfinite(divergences).any():
        return math.inf
    # Opacus warns if the first or last order is the best, although the bound holds for every order.
    # A filter for that warning would not be thread-safe, so both ends get an order that never wins.
    epsilon, _ = import_opacus("rdp").get_privacy_spent(
        orders=[orders[0], *orders, orders[-1]], rdp=[math.inf, *divergences, math.inf], delta=delta
    )
    return max(0.0, float(epsilon)) * (1 + ROUNDING_MARGIN)


@lru_cache(maxsize=4096)
def find_noise_multiplier(
    sampling_rate: float, epsilon: float, steps: int, delta: float
) -> float | None:
    """Return the smallest noise multiplier, to 0.1 %, that keeps `steps` steps within epsilon.

    The result is None if even `MAX_NOISE` is not enough. See `compute_epsilon` for the arguments.
    """

    def fits(noise: float, order: float) -> bool:
        return _bound_epsilon(sampling_rate, noise, steps, delta, (order,)) <= epsilon

    low = MIN_NOISE
    high = MAX_NOISE
    # An order that exceeds epsilon also does so with less noise, and need not be computed again.
    orders = [order for order in RENYI_ORDERS if fits(high, order)]
    if not orders:
        return None
    while high > 1.001 * low:
        middle = float(f"{math.sqrt(low * high):.5g}")
        if fitting := [order for order in orders if fits(middle, order)]:
            orders = fitting
            high = middle
        else:
            low = middle
    return high


def round_up(epsilon: float) -> float:
    """Round epsilon up to three decimals, so that it is the same on every processor."""
    return math.ceil(epsilon * 1000) / 1000


@lru_cache(maxsize=16_384)
def _compute_divergences(
    sampling_rate: float, noise_multiplier: float, orders: tuple[float, ...]
) -> npt.NDArray[np.float64]:
    """Return the Renyi divergence of one step for each of `orders`."""
    return np.asarray(
        import_opacus("rdp").compute_rdp(
            q=sampling_rate, noise_multiplier=noise_multiplier, steps=1, orders=orders
        )
    )


@cache
def import_opacus(analysis: str) -> Any:
    """Return a module of `opacus.accountants.analysis`, or raise E620 without Opacus."""
    require_packages("privacy", "differential privacy")
    with guard_root_logger():
        return import_module(f"opacus.accountants.analysis.{analysis}")
