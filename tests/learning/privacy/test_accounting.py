"""Test the Renyi accountant against Google's dp-accounting and numerical integration."""

import subprocess
import sys

import numpy as np
import pytest

from p2pftl.learning.privacy.accounting import RENYI_ORDERS, compute_epsilon, find_noise_multiplier
from tests.support.cases import slow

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


def integrate_epsilon(rate: float, noise: float, steps: int, delta: float) -> float:
    """Integrate the definition of the divergence, and convert it as Canonne et al. 2020 do."""
    epsilons = []
    for order in RENYI_ORDERS:
        z = np.arange(-12, 12 + order / noise, 0.1)
        ratio = np.logaddexp(np.log1p(-rate), np.log(rate) + z / noise - 0.5 / noise**2)
        moment = np.logaddexp.reduce(order * ratio - z**2 / 2) + np.log(0.1 / np.sqrt(2 * np.pi))
        epsilons.append((steps * moment - np.log(delta * order)) / (order - 1))
    return float(min(epsilons + np.log1p(-1 / RENYI_ORDERS)))


@pytest.mark.slow
@pytest.mark.parametrize("rate", [0.01, slow(0.001), slow(0.05), slow(0.25), slow(1)])
def test_epsilon_matches_dp_accounting_library_and_numerical_integration(rate: float) -> None:
    for setting, theirs in zip(SETTINGS, GOLDEN[rate], strict=True):
        epsilon = compute_epsilon(rate, *setting)
        exact = integrate_epsilon(rate, *setting) if rate < 1 else theirs
        assert exact <= epsilon <= 1.00001 * min(exact, theirs), setting
        # dp-accounting overestimates the small fractional orders, which decide a large epsilon.
        if theirs < 10:
            assert epsilon == pytest.approx(theirs, rel=1e-3), setting


@pytest.mark.slow
def test_privacy_accountant_imports_torch_lazily_and_adds_no_log_handlers() -> None:
    code = """
import logging, sys
from p2pftl.learning.privacy.accounting import compute_epsilon
assert "torch" not in sys.modules
compute_epsilon(1.0, 1.0, 1, 1e-5)
assert not logging.getLogger().handlers
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_find_noise_returns_smallest_multiplier_meeting_target_epsilon() -> None:
    noise = find_noise_multiplier(0.05, 8.0, 400, 1e-5)
    assert noise is not None
    spent, with_less = (compute_epsilon(0.05, each, 400, 1e-5) for each in (noise, noise / 1.002))
    assert spent <= 8 < with_less
    assert find_noise_multiplier(1.0, 1e-4, 400, 1e-5) is None
