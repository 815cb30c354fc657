"""Compute confidence intervals, paired tests and verdicts for a comparison.

A score varies with the seed and with the choice of test patients. `SeedEstimate` accounts for both.
Variants run with the same seeds, so they are compared by their per-seed differences.

For example, differences of 0.02, 0.03 and 0.04 on independent test sets have a mean of 0.03, a 95 %
interval of 0.005 to 0.055, and p = 0.035. The verdict is "better". If this is the smaller p of two
variants tested against the baseline, Holm's correction doubles it to 0.07, and the verdict is
"undecided".

A verdict other than "undecided" needs a corrected p below `ALPHA`, and either `MIN_SEEDS` seeds or
cross-validation. Each method is cited where it is used. See also docs/reference/scores.md.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Literal

import numpy as np
import numpy.typing as npt

from p2pftl.core.intervals import CONFIDENCE_LEVEL, Estimate, stack_patient_influences
from p2pftl.core.utils.terminal_text import format_count

ALPHA = 1 - CONFIDENCE_LEVEL
MIN_SEEDS = 3
"""Minimum number of seeds for a verdict, except in a cross-validation."""
MAX_SUGGESTED_SEEDS = 30
NEGLIGIBLE = 1e-12  # smaller differences are rounding errors
Floats = npt.NDArray[np.float64]
Interval = tuple[float, float]
Claim = Literal["better", "worse", "undecided"]


@dataclass(frozen=True, eq=False)
class SeedEstimate:
    """The mean of a metric over seeds, with its uncertainty.

    Subtracting two estimates gives their paired difference.

    The variance has two parts: the variation between seeds, and the covariance that arises because
    all seeds are tested on the same patients (Obuchowski and Rockette 1995, with seeds in place of
    readers). Each part has its own quantile of Student's t (Banerjee 1961).

    Attributes:
        values: one value per seed, at least one. A cross-validation without `by_patient` has one
            value per fold and seed (Bouckaert and Frank 2004).
        test_train_ratio: test images per training image where the seeds divide the same patients
            anew, else 0. The variance of the seeds is multiplied by 1/n + test/train instead of 1/n
            (Nadeau and Bengio 2003, equation 7).
        by_patient: each seed's estimate over the shared test patients; empty if the seeds have
            different test patients or no per-patient results
        limits: minimum and maximum possible value, to which the interval is clipped
    """

    values: Floats
    test_train_ratio: float = 0.0
    by_patient: tuple[Estimate, ...] = ()
    limits: Interval = (-math.inf, math.inf)
    has_folds: bool = False

    def __sub__(self, other: SeedEstimate) -> SeedEstimate:
        both = tuple(a - b for a, b in zip(self.by_patient, other.by_patient, strict=False))
        limits = self.limits[0] - other.limits[1], self.limits[1] - other.limits[0]
        return replace(self, values=self.values - other.values, by_patient=both, limits=limits)

    def __mul__(self, factor: float) -> SeedEstimate:
        scaled = tuple(one * factor for one in self.by_patient)
        low, high = sorted(factor * limit if factor else 0.0 for limit in self.limits)
        return replace(self, values=factor * self.values, by_patient=scaled, limits=(low, high))

    @property
    def seed_count(self) -> int:
        return len(self.values)

    @property
    def mean(self) -> float:
        return float(self.values.mean())

    @property
    def interval(self) -> Interval | None:
        """The mean's 95 % confidence interval, or None if no variation was measured."""
        if len(self.by_patient) == 1 and self.by_patient[0].sizes:  # match the single run's report
            _, start, end = self.by_patient[0].interval
            return None if start is None or end is None else (start, end)
        half_width = self.compute_half_width()
        low = self.mean - half_width
        high = self.mean + half_width
        return (max(self.limits[0], low), min(self.limits[1], high)) if half_width else None

    @property
    def p_value(self) -> float | None:
        """The two-sided p value for the null hypothesis that the mean is 0.

        Without `by_patient` this is the t test. None for a single run. If nothing varies, it is the
        p of the sign test: 2^(1-n), or 1 if all values are 0.
        """
        from scipy.special import stdtr

        if self.seed_count < 2 and not self.has_folds:
            return None
        if self.interval is None:
            return 2.0 ** (1 - self.seed_count) if abs(self.mean) > NEGLIGIBLE else 1.0
        if not self._patient_error:
            error = self._compute_seed_error(self.seed_count)
            return float(2 * stdtr(self.seed_count - 1, -abs(self.mean) / error))
        # Bisect for the significance level at which the interval just touches 0.
        low = 0.0
        high = 1.0
        for _ in range(50):
            level = (low + high) / 2
            contains_zero = self.compute_half_width(level) > abs(self.mean)
            if contains_zero:
                low = level
            else:
                high = level
        return high

    def compute_half_width(self, alpha: float = ALPHA, seeds: int | None = None) -> float:
        """Return the half-width of the confidence interval at the level 1 - `alpha`.

        Args:
            seeds: predict the half-width for this number of seeds, if they vary as the present ones
        """
        from scipy.special import stdtrit

        seeds = seeds or self.seed_count
        patients = max((one.patients for one in self.by_patient), default=0)
        parts = (self._compute_seed_error(seeds), seeds - 1), (self._patient_error, patients - 1)
        return math.hypot(*(error * stdtrit(df, alpha / 2) for error, df in parts if error))

    def count_needed_seeds(self, alpha: float) -> int | None:
        """Return the fewest seeds with which this mean would differ from 0 at the level `alpha`.

        The result is None if `MAX_SUGGESTED_SEEDS` would not be enough.
        """
        for seeds in range(self.seed_count + 1, MAX_SUGGESTED_SEEDS + 1):
            half_width = self.compute_half_width(alpha, seeds)
            # If nothing varies, the sign test applies, as in `p_value`.
            is_significant = half_width < abs(self.mean) if half_width else 2 ** (1 - seeds) < alpha
            if is_significant:
                return seeds
        return None

    def _compute_seed_error(self, seeds: int) -> float:
        if np.ptp(self.values) <= NEGLIGIBLE * max(1.0, np.abs(self.values).max()):
            return 0.0
        factor = 1 / seeds + self.test_train_ratio
        return float(self.values.std(ddof=1)) * math.sqrt(factor)

    @cached_property
    def _patient_error(self) -> float:
        if (count := max((one.patients for one in self.by_patient), default=0)) < 2:
            return 0.0
        influences = stack_patient_influences(self.by_patient)
        covariances = influences @ influences.T
        if self.seed_count > 1:  # drop the diagonal: the seeds' error covers that variance
            covariances = covariances[~np.eye(self.seed_count, dtype=bool)]
        added = max(one.added_variance for one in self.by_patient)
        error = math.sqrt((max(0.0, covariances.mean()) + added) * count / (count - 1))
        return error if error > NEGLIGIBLE else 0.0


@dataclass(frozen=True)
class PairedTestResult:
    """The verdict of a paired test: better, worse or undecided.

    Attributes:
        reason: why the verdict is undecided, or how many seeds may decide it
    """

    claim: Claim
    reason: str = ""


@dataclass(frozen=True)
class Ratio:
    """The ratio of two mean differences, with its confidence interval.

    Attributes:
        share: the ratio; None unless the denominator is shown to be positive
        interval: 95 % interval; None without a share, or if the estimates have no variance
    """

    share: float | None
    interval: Interval | None = None


def compute_ratio(part: SeedEstimate, whole: SeedEstimate) -> Ratio:
    """Return the ratio of two means over the same seeds, with the interval of Fieller (1954).

    The interval contains every r for which the interval of part - r * whole contains 0.
    """
    if whole.mean <= NEGLIGIBLE:
        return Ratio(None)
    if whole.seed_count == 1 and whole.interval is None:
        # The denominator may be mere noise, and dividing by it would give any ratio.
        return Ratio(None)
    share = part.mean / whole.mean
    # with r = share + x: (x * whole.mean)^2 <= the squared half width of rest - x * whole
    rest = part - whole * share
    of_rest = rest.compute_half_width() ** 2
    of_whole = whole.compute_half_width() ** 2
    mixed = (of_rest + of_whole - (rest - whole).compute_half_width() ** 2) / 2
    curvature = whole.mean**2 - of_whole
    if curvature <= 0:
        return Ratio(None)
    if not of_rest:
        return Ratio(share)
    root = math.sqrt(mixed**2 + curvature * of_rest)
    return Ratio(share, (share - (mixed + root) / curvature, share - (mixed - root) / curvature))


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
    difference: SeedEstimate,
    p_value: float | None,
    *,
    higher_is_better: bool = True,
    comparisons: int = 1,
) -> PairedTestResult:
    """Decide whether a paired difference is significantly better, worse or undecided.

    Args:
        p_value: p value of the difference after Holm's correction
        comparisons: the number of tests that the correction covers
    """
    seeds = format_count(difference.seed_count, "seed")
    if p_value is None or (difference.seed_count < MIN_SEEDS and not difference.has_folds):
        return PairedTestResult("undecided", f"{seeds} cannot show it")
    if not difference.values.any():
        return PairedTestResult(
            "undecided", "equal" if difference.has_folds else f"equal on {seeds}"
        )
    if p_value >= ALPHA:
        # More seeds of a cross-validation test the same patients again.
        has_remedy = not difference.has_folds and abs(difference.mean) > NEGLIGIBLE
        needed = difference.count_needed_seeds(ALPHA / comparisons) if has_remedy else None
        return PairedTestResult("undecided", f"try {needed} seeds" if needed else "")
    return PairedTestResult("better" if (difference.mean > 0) == higher_is_better else "worse")
