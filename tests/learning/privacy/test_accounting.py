"""Test the Renyi accountant against Google's dp-accounting, and noise calibration."""

from __future__ import annotations

import numpy as np
import pytest
from scipy.special import logsumexp

from p2pftl.learning.privacy.accounting import compute_epsilon, compute_renyi_divergence, find_noise

SETTINGS = (
    (0.6, 100, 1e-5), (0.8, 1000, 1e-6), (1, 1, 1e-5), (1, 200, 1e-5), (1.1, 10000, 1e-5),
    (1.5, 50, 1e-3), (2, 100, 1e-5), (4, 1000, 1e-7), (8, 20, 1e-5), (20, 500, 1e-5),
)  # fmt: skip
"""Noise, steps and delta."""
GOLDEN = {
    0.001: (
        2.2333529, 1.4618759, 0.60877282, 0.66360782, 0.63213818,
        0.084439852, 0.12177815, 0.085028261, 0.008448366, 0.004143855,
    ),
    0.01: (
        4.8313067, 4.2934567, 0.95554915, 1.3401113, 5.6320107,
        0.1886716, 0.25712924, 0.38818053, 0.017153027, 0.035610821,
    ),
    0.05: (
        13.30526, 21.223918, 1.6067395, 5.3678641, 42.204711,
        0.88707545, 1.222196, 2.1350229, 0.10046684, 0.20214985,
    ),
    0.25: (
        62.493734, 193.79867, 3.0808235, 30.528282, 749.38669,
        5.3844208, 7.0397702, 12.82772, 0.56545096, 1.1480289,
    ),
    1: (
        216.59109, 994.17911, 4.7285071, 166.03553, 4657.2328,
        27.089031, 35.081754, 74.505507, 2.4515064, 5.3777283,
    ),
}  # fmt: skip
"""Sampling rate -> epsilon of dp-accounting 0.6.0's RdpAccountant for each of `SETTINGS`."""
CASES = [
    (rate, *setting, theirs)
    for rate, values in GOLDEN.items()
    for setting, theirs in zip(SETTINGS, values, strict=True)
]


def test_epsilon_is_never_below_that_of_dp_accounting_nor_a_percent_above() -> None:
    assert len(CASES) == 50
    for *case, theirs in CASES:
        assert theirs <= compute_epsilon(*case) <= 1.01 * theirs, case


@pytest.mark.slow
def test_dp_accounting_itself_says_the_same() -> None:
    library = pytest.importorskip("dp_accounting", reason="`make test-all` installs it")
    for rate, noise, steps, delta, golden in CASES:
        accountant = library.rdp.RdpAccountant()
        event = library.PoissonSampledDpEvent(rate, library.GaussianDpEvent(noise))
        theirs = accountant.compose(event, steps).get_epsilon(delta)
        assert theirs == pytest.approx(golden, rel=1e-7)
        assert theirs <= compute_epsilon(rate, noise, steps, delta) <= 1.01 * theirs


@pytest.mark.parametrize("order", [1.5, 2.5, 3, 7.3])
def test_the_series_is_no_smaller_than_the_integral_that_it_bounds(order: float) -> None:
    rate, z = 0.2, np.arange(-15, 25, 0.01)
    logs = order * np.log(1 - rate + rate * np.exp(z - 0.5)) - z**2 / 2
    exact = (logsumexp(logs) + np.log(0.01 / np.sqrt(2 * np.pi))) / (order - 1)
    assert compute_renyi_divergence(order, rate, 1.0) >= exact * (1 - 1e-9)


def test_the_noise_that_is_found_is_the_least_that_keeps_the_epsilon() -> None:
    noise = find_noise(0.05, 8.0, 400, 1e-5)
    assert noise is not None
    spent, with_less = (compute_epsilon(0.05, each, 400, 1e-5) for each in (noise, noise / 1.002))
    assert spent <= 8 < with_less
    assert find_noise(1.0, 1e-4, 400, 1e-5) is None
