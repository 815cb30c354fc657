"""Compute confidence intervals, paired tests and verdicts; see docs/compare.md."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal

import numpy as np
import numpy.typing as npt

from p2pftl.rng import make_generator

CONFIDENCE_LEVEL = 0.95
ALPHA = 1 - CONFIDENCE_LEVEL
RANDOM_RESAMPLES = 10_000
MIN_SEEDS = 3
"""With fewer seeds nothing is claimed."""
MAX_EXACT_RESAMPLES = 6
"""Up to this many values all resamples are used (6^6 = 46,656), else random ones."""
Floats = npt.NDArray[np.float64]
Interval = tuple[float, float]
Claim = Literal["better", "worse", "undecided"]


@dataclass(frozen=True)
class PairedComparison:
    """Comparison of two methods on the same seeds.

    Attributes:
        seed_count: number of seeds that both methods have
        interval: 95 % interval of the mean (Student's t); None for fewer than two seeds, or if all
            differences are equal
        p_value: two-sided p of the paired t test; None for fewer than two seeds
    """

    seed_count: int
    mean: float
    interval: Interval | None
    p_value: float | None


@dataclass(frozen=True)
class Verdict:
    """Conclusion that a comparison supports.

    Attributes:
        claim: the conclusion in one word
        sentence: the conclusion with its reason
    """

    claim: Claim
    sentence: str


@dataclass(frozen=True)
class GapClosed:
    """Share of the gap between the lower and the upper bound that a method closes.

    Attributes:
        share: 0 at the lower bound, 1 at the upper bound; None if it is undefined
        interval: 95 % bootstrap interval over seeds; None if there is none
        reason: why `share` or `interval` is None
    """

    share: float | None
    interval: Interval | None = None
    reason: str = ""


def bootstrap_mean_interval(values: Sequence[float]) -> Interval | None:
    """Return the 95 % percentile interval of the mean (Efron 1979); None for fewer than two values.

    With 3 to 5 values it is known to be too narrow.
    """
    if len(values) < 2:
        return None
    resamples = np.asarray(values, np.float64)[draw_resamples(len(values))]
    return _compute_quantiles(resamples.mean(axis=1))


def compute_gap_closed(
    method: Sequence[float], lower: Sequence[float], upper: Sequence[float]
) -> GapClosed:
    """Return (method - lower) / (upper - lower) of the means over the same seeds.

    The three are resampled together. A resample whose upper bound is not above its lower bound has
    no share; if there are more than 2.5 % of these, there is no interval.

    Args:
        method: values of the method, one per seed
        lower: values of the lower bound on the same seeds
        upper: values of the upper bound on the same seeds
    """
    count = len(method)
    if not count:
        return GapClosed(None, reason="no seed has all three")
    rows = np.array([method, lower, upper], np.float64)
    share = float(_compute_gap_share(rows.mean(axis=1)))
    if not math.isfinite(share):
        return GapClosed(None, reason="the upper bound is not above the lower one")
    if count < 2:
        return GapClosed(share, reason="one seed has no interval")
    shares = _compute_gap_share(rows[:, draw_resamples(count)].mean(axis=2))
    known = shares[np.isfinite(shares)]
    if len(known) < (1 - ALPHA / 2) * len(shares):
        return GapClosed(share, reason="the bounds are too close to each other for an interval")
    return GapClosed(share, _compute_quantiles(known))


def compare_paired(
    values: Sequence[float], baseline: Sequence[float], test_train_ratio: float = 0.0
) -> PairedComparison:
    """Compare two methods by their values on the same seeds, in the same order.

    Args:
        test_train_ratio: see `compute_standard_error`

    Raises:
        ValueError: if there are no values
    """
    if not len(values):
        raise ValueError("nothing to compare")
    differences = np.asarray(values, np.float64) - np.asarray(baseline, np.float64)
    return PairedComparison(
        len(differences),
        float(differences.mean()),
        _compute_t_interval(differences, test_train_ratio),
        paired_t_test(differences, test_train_ratio),
    )


def compute_standard_error(differences: Floats, test_train_ratio: float) -> float:
    """Return the standard error of the mean difference.

    Seeds that divide the same patients anew give differences that are not independent. Their
    variance is multiplied by 1/n + test/train instead of 1/n (Nadeau and Bengio 2003, equation 7).

    Args:
        differences: one difference per seed, at least two
        test_train_ratio: size of the test set over that of the training set; 0 where every seed has
            new patients
    """
    return float(differences.std(ddof=1)) * math.sqrt(1 / len(differences) + test_train_ratio)


def paired_t_test(
    differences: Sequence[float] | Floats, test_train_ratio: float = 0.0
) -> float | None:
    """Return the two-sided p value of the paired t test for a mean of zero.

    None for fewer than two differences. If all are equal, there is no t, and the result is that of
    the sign test: 2^(1-n), or 1 if all are zero.
    """
    from scipy.special import stdtr

    values = np.asarray(differences, np.float64)
    if len(values) < 2:
        return None
    if _are_equal(values):
        return 2.0 ** (1 - len(values)) if values.any() else 1.0
    statistic = abs(values.mean()) / compute_standard_error(values, test_train_ratio)
    return float(2 * stdtr(len(values) - 1, -statistic))


def wilcoxon_test(differences: Sequence[float] | Floats) -> float:
    """Return the two-sided p value of Wilcoxon's signed-rank test; zeros are left out.

    Exact up to 50 differences, with ties up to 13. The smallest p of n differences is 2^(1-n).
    """
    from scipy import stats  # takes a second to import

    rounded = np.round(differences, 12)  # accuracies that differ in the last bit are equal
    kept = rounded[rounded != 0]
    return float(stats.wilcoxon(kept).pvalue) if len(kept) else 1.0


def correct_p_values(p_values: Sequence[float | None]) -> list[float | None]:
    """Adjust the p values of one family of tests by Holm's method (1979); None stays None."""
    known = sorted((p, index) for index, p in enumerate(p_values) if p is not None)
    adjusted: list[float | None] = [None] * len(p_values)
    highest = 0.0
    for rank, (p, index) in enumerate(known):
        highest = max(highest, min(1.0, (len(known) - rank) * p))
        adjusted[index] = highest
    return adjusted


def decide_verdict(
    comparison: PairedComparison, p_value: float | None, *, higher_is_better: bool = True
) -> Verdict:
    """Return the conclusion that `comparison` supports.

    Args:
        p_value: p value of its t test after Holm's correction
    """
    if p_value is None or comparison.seed_count < MIN_SEEDS:
        seeds = "1 seed" if comparison.seed_count == 1 else f"{comparison.seed_count} seeds"
        return Verdict("undecided", f"undecided: {seeds} cannot show it")
    if not comparison.mean and p_value == 1.0:
        return Verdict("undecided", f"undecided: equal on {comparison.seed_count} seeds")
    if p_value >= ALPHA:
        return Verdict("undecided", f"undecided: p is {_format_p_value(p_value)}")
    direction: Claim = "better" if (comparison.mean > 0) == higher_is_better else "worse"
    return Verdict(direction, f"{direction} (p {_format_p_value(p_value)})")


@lru_cache
def draw_resamples(count: int) -> npt.NDArray[np.int64]:
    """Return the indices [resamples, count] of bootstrap resamples of `count` values.

    All resamples up to MAX_EXACT_RESAMPLES values, else the same RANDOM_RESAMPLES random ones.
    """
    if count <= MAX_EXACT_RESAMPLES:
        return np.indices((count,) * count).reshape(count, -1).T.astype(np.int64)
    return make_generator(0, "bootstrap", count).integers(count, size=(RANDOM_RESAMPLES, count))


def compute_percentile_interval(means: Floats) -> Interval:
    """Return the 95 % percentile interval of resampled means; NaN values are left out."""
    return _compute_quantiles(means[~np.isnan(means)])


def _compute_quantiles(means: Floats) -> Interval:
    # few values have a step distribution, which must not be interpolated
    low, high = np.quantile(means, [ALPHA / 2, 1 - ALPHA / 2], method="inverted_cdf")
    return float(low), float(high)


def _compute_gap_share(rows: Floats) -> Floats:
    """Return the share of the gap that a method closes; NaN where upper is not above lower.

    Args:
        rows: means of the method, the lower and the upper bound [3, ...]
    """
    method, lower, upper = rows
    gap = np.where(upper - lower > 1e-12, upper - lower, np.nan)
    return np.asarray((method - lower) / gap, np.float64)


def _are_equal(values: Floats) -> bool:
    return bool(np.ptp(values) <= 1e-12 * np.abs(values).max())


def _compute_t_interval(differences: Floats, test_train_ratio: float) -> Interval | None:
    from scipy.special import stdtrit

    count = len(differences)
    if count < 2 or _are_equal(differences):
        return None
    quantile = float(stdtrit(count - 1, 1 - ALPHA / 2))
    half_width = quantile * compute_standard_error(differences, test_train_ratio)
    mean = float(differences.mean())
    return mean - half_width, mean + half_width


def _format_p_value(value: float) -> str:
    return f"{value:.3f}" if value >= 0.001 else "below 0.001"
