"""The statistics of a comparison against scipy, against answers known by hand, and against what
they promise.
"""

from __future__ import annotations

import numpy as np
import pytest
from scipy import stats

from p2pftl.comparison.analysis.statistics import (
    PairedComparison,
    bootstrap_mean_interval,
    compare_paired,
    compute_gap_closed,
    correct_p_values,
    decide_verdict,
    draw_resamples,
    paired_t_test,
    wilcoxon_test,
)
from p2pftl.rng import make_generator

SAMPLES = [
    make_generator(3, "sample", count).normal(0.3, 1.0, count) for count in (2, 3, 4, 5, 7, 10)
]


@pytest.mark.parametrize("sample", SAMPLES, ids=len)
def test_paired_t_and_its_interval_are_scipys(sample: np.ndarray) -> None:
    found, expected = compare_paired(sample, np.zeros(len(sample))), stats.ttest_1samp(sample, 0.0)
    assert found.p_value == pytest.approx(expected.pvalue, rel=1e-9)
    assert found.interval == pytest.approx(tuple(expected.confidence_interval(0.95)), rel=1e-9)
    assert (found.seed_count, found.mean) == (len(sample), pytest.approx(sample.mean()))


@pytest.mark.parametrize("n", [1, 5, 8, 12])
def test_wilcoxon_is_the_exact_test(n: int) -> None:
    differences = make_generator(n, "differences").normal(0.3, 1, n)
    assert wilcoxon_test(differences) == pytest.approx(
        stats.wilcoxon(differences, method="exact").pvalue
    )


def test_wilcoxon_ranks_ties_alike_and_leaves_zeros_out() -> None:
    assert wilcoxon_test([0.1, 0.1, 0.1, 0.0]) == pytest.approx(0.25)
    assert wilcoxon_test([0.3 - 0.2, 0.1, 0.2 - 0.1]) == pytest.approx(0.25)
    assert wilcoxon_test(np.zeros(4)) == 1.0
    assert wilcoxon_test(np.full(20, 0.5)) < 1e-3
    assert wilcoxon_test([0.1 + 0.01 * k for k in range(8)]) == 2**-7


@pytest.mark.parametrize("sample", SAMPLES, ids=len)
def test_bootstrap_agrees_with_scipys(sample: np.ndarray) -> None:
    expected = stats.bootstrap(
        (sample,), np.mean, method="percentile", n_resamples=20_000, rng=np.random.default_rng(1)
    ).confidence_interval
    assert bootstrap_mean_interval(sample) == pytest.approx(
        tuple(expected), abs=0.04 * np.ptp(sample)
    )


def test_few_values_are_resampled_in_every_way() -> None:
    assert sorted(map(tuple, draw_resamples(2))) == [(0, 0), (0, 1), (1, 0), (1, 1)]
    assert len({tuple(row) for row in draw_resamples(4)}) == 4**4
    assert bootstrap_mean_interval([1.0, 1.0, 1.0]) == (1.0, 1.0)
    assert bootstrap_mean_interval([0.4]) is None


def test_holm_is_the_example_of_the_textbook_and_leaves_what_is_unknown() -> None:
    assert correct_p_values([0.01, 0.04, 0.03, 0.005]) == pytest.approx([0.03, 0.06, 0.06, 0.02])
    assert correct_p_values([0.04, None, 0.01]) == [pytest.approx(0.04), None, pytest.approx(0.02)]
    assert correct_p_values([0.9, 0.8]) == [1.0, 1.0]
    assert correct_p_values([]) == []


def test_holm_is_never_below_nor_beyond_bonferroni_and_keeps_the_order() -> None:
    chances = list(make_generator(2, "holm").random(9) * 0.02)
    adjusted = correct_p_values(chances)
    assert all(
        p <= q <= min(1.0, 9 * p) for p, q in zip(chances, adjusted, strict=True) if q is not None
    )
    assert np.all(np.diff(np.array(adjusted, float)[np.argsort(chances)]) >= 0)


def test_equal_differences_are_judged_by_their_signs() -> None:
    assert paired_t_test([0.1, 0.1, 0.1]) == 0.25
    assert paired_t_test([0.0, 0.0]) == 1.0
    assert paired_t_test([0.3]) is None


def test_nothing_cannot_be_compared() -> None:
    with pytest.raises(ValueError, match="nothing"):
        compare_paired([], [])


def test_gap_closed_of_known_bounds() -> None:
    lower, upper = [0.5, 0.6, 0.55], [0.9, 1.0, 0.95]
    half = [0.7, 0.8, 0.75]
    found = compute_gap_closed(half, lower, upper)
    assert (found.share, found.interval) == (pytest.approx(0.5), pytest.approx((0.5, 0.5)))
    assert compute_gap_closed(lower, lower, upper).share == pytest.approx(0.0)
    assert compute_gap_closed(upper, lower, upper).share == pytest.approx(1.0)


def test_without_a_gap_there_is_no_share_of_it() -> None:
    assert compute_gap_closed([0.7], [0.8], [0.8]) == compute_gap_closed([0.1], [0.8], [0.7])
    assert "not above" in compute_gap_closed([0.7], [0.8], [0.8]).reason
    near = compute_gap_closed([0.7, 0.7, 0.7], [0.5, 0.6, 0.7], [0.7, 0.6, 0.6])
    assert near.share is not None
    assert near.interval is None
    assert "too close" in near.reason
    assert compute_gap_closed([], [], []).share is None
    assert compute_gap_closed([0.7], [0.5], [0.9]).interval is None


def test_a_verdict_says_better_or_worse_when_the_test_does() -> None:
    up = compare_paired([0.9, 0.91, 0.93], [0.5, 0.5, 0.52])
    down = compare_paired([0.5, 0.5, 0.52], [0.9, 0.91, 0.93])
    assert decide_verdict(up, up.p_value).claim == "better"
    assert decide_verdict(down, down.p_value).claim == "worse"
    assert decide_verdict(up, up.p_value, higher_is_better=False).claim == "worse"
    mixed = compare_paired([1.0, 0.0] * 4 + [0.5], [0.0, 1.0] * 4 + [0.4])
    assert decide_verdict(mixed, mixed.p_value).sentence == "undecided: p is 0.974"


def test_one_seed_and_equal_results_are_undecided() -> None:
    one = compare_paired([0.9], [0.1])
    assert decide_verdict(one, one.p_value).sentence == "undecided: 1 seed cannot show it"
    same = PairedComparison(3, 0.0, (0.0, 0.0), 1.0)
    assert decide_verdict(same, 1.0).sentence == "undecided: equal on 3 seeds"


def test_overlapping_training_sets_widen_the_interval_as_nadeau_and_bengio_say() -> None:
    values = SAMPLES[3]
    plain, corrected = (compare_paired(values, np.zeros(5), ratio) for ratio in (0.0, 0.25))
    widths = [np.ptp(found.interval) for found in (plain, corrected) if found.interval]
    assert widths[1] / widths[0] == pytest.approx(np.sqrt((1 / 5 + 0.25) / (1 / 5)))
    assert plain.p_value is not None
    assert corrected.p_value is not None
    assert corrected.p_value > plain.p_value
