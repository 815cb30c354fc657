"""The statistics of a comparison against scipy, against answers known by hand, and against what
they promise.
"""

import numpy as np
import pytest
from scipy import stats

from p2pftl.core.intervals import Estimate
from p2pftl.core.utils.rng import make_generator
from p2pftl.experiments.comparison.analysis.statistics import (
    PairedTestResult,
    Ratio,
    SeedEstimate,
    compute_ratio,
    correct_p_values,
    decide_verdict,
)

SAMPLES = [
    make_generator(3, "sample", count).normal(0.3, 1.0, count) for count in (2, 3, 4, 5, 7, 10)
]


def estimate(*values: float) -> SeedEstimate:
    return SeedEstimate(np.array(values))


def compare_paired(values, baseline, test_train_ratio: float = 0.0) -> SeedEstimate:
    return SeedEstimate(np.array(values), test_train_ratio) - estimate(*baseline)


@pytest.mark.parametrize("sample", SAMPLES, ids=len)
def test_paired_t_test_p_value_and_interval_match_scipy(sample: np.ndarray) -> None:
    found, expected = compare_paired(sample, np.zeros(len(sample))), stats.ttest_1samp(sample, 0.0)
    assert found.p_value == pytest.approx(expected.pvalue, rel=1e-9)
    assert found.interval == pytest.approx(tuple(expected.confidence_interval(0.95)), rel=1e-9)
    assert (found.seed_count, found.mean) == (len(sample), pytest.approx(sample.mean()))


def test_holm_correction_matches_textbook_example_and_skips_none() -> None:
    assert correct_p_values([0.01, 0.04, 0.03, 0.005]) == pytest.approx([0.03, 0.06, 0.06, 0.02])
    assert correct_p_values([0.04, None, 0.01]) == [pytest.approx(0.04), None, pytest.approx(0.02)]
    assert correct_p_values([0.9, 0.8]) == [1.0, 1.0]
    assert correct_p_values([]) == []


def test_holm_p_values_are_monotone_and_between_raw_and_bonferroni() -> None:
    chances = list(make_generator(2, "holm").random(9) * 0.02)
    adjusted = correct_p_values(chances)
    assert all(
        p <= q <= min(1.0, 9 * p) for p, q in zip(chances, adjusted, strict=True) if q is not None
    )
    assert np.all(np.diff(np.array(adjusted, float)[np.argsort(chances)]) >= 0)


def test_zero_variance_differences_use_sign_test_and_have_no_interval() -> None:
    assert estimate(0.1, 0.1, 0.1).interval is estimate(0.3).interval is None
    assert estimate(0.1, 0.1, 0.1).p_value == 0.25
    assert estimate(0.0, 0.0).p_value == 1.0
    assert estimate(0.3).p_value is None


def test_interval_combines_seed_and_patient_variance_and_agrees_with_p_value() -> None:
    values = np.array([0.10, 0.11, 0.12])
    patients = make_generator(1, "patients").normal(0, 0.05, 4000) / np.sqrt(4000)
    found = SeedEstimate(values, 0.0, tuple(Estimate(value, patients, 4000) for value in values))
    over_seeds = stats.t.ppf(0.975, 2) * stats.sem(values)
    assert found.compute_half_width() == pytest.approx(np.hypot(over_seeds, 0.098), rel=0.03)
    assert found.compute_half_width(found.p_value) == pytest.approx(found.mean)


def test_ratio_confidence_limits_match_paired_t_test_rejection_boundary() -> None:
    part, whole = estimate(0.1, 0.16, 0.12, 0.2), estimate(0.3, 0.35, 0.4, 0.38)
    found = compute_ratio(part, whole)
    assert found.interval[0] < found.share == pytest.approx(0.58 / 1.43)
    assert found.interval[1] > found.share
    for limit in found.interval:
        assert stats.ttest_rel(part.values, limit * whole.values).pvalue == pytest.approx(0.05)


def test_ratio_interval_requires_significantly_positive_denominator() -> None:
    assert compute_ratio(estimate(0.1), estimate(-0.1)) == Ratio(None)
    assert compute_ratio(estimate(0.1, 0.1), estimate(0.2, 0.2)) == Ratio(0.5)
    assert compute_ratio(estimate(0.1, 0.1, 0.1), estimate(0.1, 0.2, 0.3)) == Ratio(None)


def test_ratio_is_undefined_for_one_seed_without_interval_over_patients() -> None:
    assert compute_ratio(estimate(0.02), estimate(0.001)) == Ratio(None)


def test_comparison_verdict_follows_significance_and_metric_direction() -> None:
    up = compare_paired([0.9, 0.91, 0.93], [0.5, 0.5, 0.52])
    down = compare_paired([0.5, 0.5, 0.52], [0.9, 0.91, 0.93])
    assert decide_verdict(up, up.p_value).claim == "better"
    assert decide_verdict(down, down.p_value).claim == "worse"
    assert decide_verdict(up, up.p_value, higher_is_better=False).claim == "worse"
    mixed = compare_paired([1.0, 0.0] * 4 + [0.5], [0.0, 1.0] * 4 + [0.4])
    assert decide_verdict(mixed, mixed.p_value) == PairedTestResult("undecided")


def test_comparison_verdict_is_undecided_for_single_seed_or_equal_results() -> None:
    one = compare_paired([0.9], [0.1])
    assert decide_verdict(one, one.p_value) == PairedTestResult(
        "undecided", "1 seed cannot show it"
    )
    same = estimate(0.0, 0.0, 0.0)
    assert decide_verdict(same, 1.0) == PairedTestResult("undecided", "equal on 3 seeds")


def test_nadeau_bengio_correction_widens_interval_for_overlapping_training_sets() -> None:
    values = SAMPLES[3]
    plain, corrected = (compare_paired(values, np.zeros(5), ratio) for ratio in (0.0, 0.25))
    widths = [np.ptp(found.interval) for found in (plain, corrected) if found.interval]
    assert widths[1] / widths[0] == pytest.approx(np.sqrt((1 / 5 + 0.25) / (1 / 5)))
    assert plain.p_value is not None
    assert corrected.p_value is not None
    assert corrected.p_value > plain.p_value


@pytest.mark.parametrize(
    ("values", "ratio", "comparisons", "reason"),
    [
        # With a mean of 2 and a deviation of 1, n seeds decide if t(n - 1) / sqrt(n) < 2.
        ([1, 2, 3], 0.0, 1, "try 4 seeds"),  # 3.18 / 2 = 1.59
        ([1, 2, 3], 0.0, 10, "try 6 seeds"),  # 5.60 / sqrt(5) = 2.50, and 4.77 / sqrt(6) = 1.95
        ([1, 2, 3], 1.0, 1, ""),  # no number of seeds removes the variance of the split
        ([2, 2, 2], 0.0, 1, "try 6 seeds"),  # the sign test: 2^-5 < 0.05
        ([-1, 0.1, 1], 0.0, 1, ""),
    ],
)
def test_undecided_verdict_names_the_seeds_that_would_decide_it(
    values: list[float], ratio: float, comparisons: int, reason: str
) -> None:
    difference = SeedEstimate(np.array(values, np.float64), ratio)
    verdict = decide_verdict(difference, difference.p_value, comparisons=comparisons)
    assert verdict == PairedTestResult("undecided", reason)
