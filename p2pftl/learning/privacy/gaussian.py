"""The Gaussian mechanism for a single release with L2 sensitivity 1.

Sensitivity 1 means that adding or removing one patient moves the released vector by at most 1. The
analytic Gaussian mechanism finds the least noise that makes such a release (epsilon,
delta)-differentially private. For epsilon 1 and delta 1e-5, the standard deviation is 3.73, where
the classical bound needs 4.84 (Balle and Wang 2018, https://arxiv.org/abs/1805.06530).

The low bits of floating-point noise can reveal the value beneath it. Values are therefore rounded
to a grid, and secret noise comes from a discrete Gaussian on that grid (Canonne et al. 2020,
https://arxiv.org/abs/2004.00010).

Opacus calibrates the noise, and OpenDP draws it. Both take seconds to import, so they are imported
when they are needed.
"""

import math
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from p2pftl.learning.privacy.accounting import MAX_NOISE, MIN_NOISE, import_opacus

GRID = 2.0**-24
"""Values and noise are multiples of this, so that no floating-point artefact shows a value."""
NOISE_MARGIN = 1.001
"""Covers rounding to the grid, and the gap between discrete and continuous noise.

Rounding n values adds at most sqrt(n) GRID to the sensitivity: under 1e-4 for a million values.
"""
MAX_EPSILON = 200.0  # exp(epsilon) must not overflow; no noise above MIN_NOISE spends more


@lru_cache(maxsize=64)
def calibrate_noise(epsilon: float, delta: float) -> float | None:
    """Return the Gaussian noise scale that makes sharing a value once (epsilon, delta)-private.

    It is that of the analytic Gaussian mechanism (Balle and Wang 2018, theorem 8) times
    `NOISE_MARGIN`, and at least `MIN_NOISE`. None if even `MAX_NOISE` is too little.
    """
    from scipy.optimize import brentq

    def compute_delta_excess(noise: float) -> float:
        return _compute_delta(min(epsilon, MAX_EPSILON), noise) - delta

    if compute_delta_excess(MAX_NOISE) > 0:
        return None
    if compute_delta_excess(MIN_NOISE) <= 0:
        return MIN_NOISE
    return float(np.ceil(1e5 * brentq(compute_delta_excess, MIN_NOISE, MAX_NOISE)) / 1e5)


@lru_cache(maxsize=64)
def compute_release_epsilon(noise: float, delta: float) -> float:
    """Return the epsilon of sharing a value once with Gaussian noise of at least `MIN_NOISE`."""
    from scipy.optimize import brentq

    if _compute_delta(0.0, noise) <= delta:
        return 0.0
    if _compute_delta(MAX_EPSILON, noise) > delta:
        return np.inf
    return float(brentq(lambda epsilon: _compute_delta(epsilon, noise) - delta, 0.0, MAX_EPSILON))


@lru_cache(maxsize=1024)
def compose_gaussian_releases(guarantees: tuple[tuple[float, float], ...], delta: float) -> float:
    """Return the exact epsilon at `delta` of several Gaussian releases of the same patient.

    Together they equal one release whose 1 / noise^2 is the sum of theirs (Dong, Roth and Su 2019,
    corollary 3.3, https://arxiv.org/abs/1905.02383). The result is inf above `MAX_EPSILON`.

    Args:
        guarantees: (epsilon, delta) of each release. Each is assumed to have the least noise that
            gives its guarantee, so the result is never too low.
    """
    if any(epsilon >= MAX_EPSILON for epsilon, _ in guarantees):
        return math.inf
    precision = math.fsum(_find_least_noise(*guarantee) ** -2 for guarantee in guarantees)
    return compute_release_epsilon(precision**-0.5, delta)


def _find_least_noise(epsilon: float, delta: float) -> float:
    """Return the noise that gives exactly (epsilon, delta), without rounding or limits."""
    from scipy.optimize import brentq

    log_noise = brentq(lambda value: _compute_delta(epsilon, math.exp(value)) - delta, -10, 50)
    return math.exp(log_noise)


def add_noise(
    values: npt.NDArray[np.float64], noise: float, generator: np.random.Generator | None = None
) -> npt.NDArray[np.float64]:
    """Round values to multiples of GRID, and add Gaussian noise of standard deviation `noise`.

    Args:
        generator: for a simulation that can be repeated. With None the noise is secret: an exact
            discrete Gaussian (Canonne et al. 2020) from a cryptographic generator.
    """
    steps = np.rint(values / GRID)
    if generator is not None:
        return GRID * (steps + np.rint(generator.normal(0.0, noise / GRID, len(values))))
    import opendp.prelude as dp

    dp.enable_features("contrib")
    integers = dp.vector_domain(dp.atom_domain(T="i64"))
    mechanism = dp.m.make_gaussian(integers, dp.l2_distance(T="f64"), scale=noise / GRID)
    return GRID * np.array(mechanism(steps.astype(np.int64).tolist()), np.float64)


def _compute_delta(epsilon: float, noise: float) -> float:
    return float(import_opacus("gdp").delta_eps_mu(eps=epsilon, mu=NOISE_MARGIN / noise))
