"""Test the AUROC of a noisy histogram of scores, and its confidence interval."""

from statistics import NormalDist

import numpy as np
import pytest

from p2pftl.core.intervals import compute_auroc
from p2pftl.core.score_histogram import (
    BIN_EDGES,
    build_score_histogram,
    count_needed_test_patients,
    estimate_histogram_auroc,
)
from tests.support.cases import slow


def estimate_many(
    auroc: float, patients: int, noise: float, prevalence: float = 0.5, shift: float = 0.0
) -> np.ndarray:
    """Return the estimates and limits of up to 500 test sets with normal scores."""
    generator = np.random.default_rng(0)
    gap = 2**0.5 * NormalDist().inv_cdf(auroc)
    estimates = []
    for _ in range(500):
        labels = (generator.random(patients) < prevalence).astype(np.int64)
        scores = shift + generator.normal(gap * (labels - 0.5)) / np.hypot(1, gap / 2)
        histogram = build_score_histogram(scores, labels, np.arange(patients))
        estimates.append(estimate_histogram_auroc(generator.normal(histogram, noise), noise))
    return np.array([estimate for estimate in estimates if estimate])


def test_one_patient_changes_score_histogram_by_at_most_one() -> None:
    generator = np.random.default_rng(0)
    patients = np.arange(30).repeat(np.arange(1, 31))
    scores = generator.choice([np.nan, np.inf, -np.inf, 0.0, 1e300], len(patients))
    labels = generator.integers(0, 2, len(patients))
    whole = build_score_histogram(scores, labels, patients)
    for patient in range(30):
        others = patients != patient
        change = whole - build_score_histogram(scores[others], labels[others], patients[others])
        assert np.abs(change).sum() == pytest.approx(1)


def test_histogram_without_noise_gives_auroc_of_binned_scores() -> None:
    labels = np.arange(200) % 2
    scores = np.random.default_rng(0).normal(labels - 0.5)
    bins = np.digitize(scores, BIN_EDGES).astype(np.float64)
    estimate = estimate_histogram_auroc(build_score_histogram(scores, labels, np.arange(200)), 0)
    assert estimate is not None
    assert estimate[0] == pytest.approx(compute_auroc(bins[1::2], bins[::2]))


@pytest.mark.parametrize(
    ("auroc", "patients", "noise", "prevalence", "shift"),
    [
        (0.85, 144, 1.7, 0.5, 0),
        slow(0.85, 144, 4.6, 0.5, 0),
        slow(0.5, 144, 1.7, 0.5, 0),
        slow(0.99, 144, 1.7, 0.5, 0),
        slow(0.85, 400, 1.7, 0.1, 0),
        slow(0.85, 2000, 1.7, 0.5, 0),
        slow(0.85, 500, 1.7, 0.5, 2),
        slow(0.85, 500, 1.7, 0.5, 10),  # all scores are in one bin
    ],
)
def test_auroc_confidence_interval_from_noisy_histogram_covers_true_auroc(
    auroc: float, patients: int, noise: float, prevalence: float, shift: float
) -> None:
    _, low, high = estimate_many(auroc, patients, noise, prevalence, shift).T
    assert ((low <= auroc) & (auroc <= high)).mean() >= 0.94


@pytest.mark.parametrize(("noise", "prevalence"), [(1.7, 0.5), (4.6, 0.5), (1.7, 0.1)])
@pytest.mark.slow
def test_recommended_test_set_size_gives_dp_auroc_small_bias_and_ten_point_margin(
    noise: float, prevalence: float
) -> None:
    patients = count_needed_test_patients(noise, prevalence)
    value, low, high = estimate_many(0.85, patients, noise, prevalence).T
    assert value.mean() == pytest.approx(0.85, abs=0.012)
    assert np.median(high - low) == pytest.approx(0.2, abs=0.02)


def test_noisy_score_histogram_without_positive_patients_rarely_gives_auroc() -> None:
    assert len(estimate_many(0.85, 200, 1.7, prevalence=0)) < 25
