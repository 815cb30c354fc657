"""Estimate shares, means and AUROC with 95 % confidence intervals over patients.

The images of one patient are not independent, so the variance of an estimate is that of the sum of
each patient's influence on it. A share then gets Wilson's interval for its effective sample size
(Korn and Graubard 1998), which is not empty at 0 % or 100 % as that of a bootstrap is. The variance
of the AUROC is DeLong's, for clustered data (Obuchowski 1997). Nothing is drawn at random.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import NormalDist, fmean, stdev

import numpy as np
import numpy.typing as npt

CONFIDENCE_LEVEL = 0.95
DIGITS = 6
_PRIOR_ERRORS = 0.2  # chosen by simulation, for coverage with 10 to 100 patients
_Z = NormalDist().inv_cdf(0.5 + CONFIDENCE_LEVEL / 2)

Floats = npt.NDArray[np.float64]
Integers = npt.NDArray[np.int64]
Bools = npt.NDArray[np.bool_]
Interval = tuple[float, float | None, float | None]
"""A value, and the limits of its interval; None with fewer than two patients."""


@dataclass(frozen=True)
class Estimate:
    """A value measured on test patients.

    Attributes:
        influence: by how much each patient moves the value, [patients]; it sums to 0
        sizes: of a share, the effective sample size if the images of a patient always agree, and
            if they are independent; None for another quantity
        lowest: the quantity cannot be less
    """

    value: float
    influence: Floats
    patients: int
    sizes: tuple[float, float] | None = None
    lowest: float = -math.inf

    def __sub__(self, other: Estimate) -> Estimate:
        """Return the paired difference of two estimates on the same patients."""
        patients = max(int(np.count_nonzero(one.influence)) for one in (self, other))
        return Estimate(self.value - other.value, self.influence - other.influence, patients)

    @property
    def interval(self) -> Interval:
        variance, count = float(self.influence @ self.influence), self.patients
        value = round(self.value, DIGITS)
        if count < 2 or (self.sizes is None and variance < 1e-20):
            return value, None, None  # patients that all agree say nothing about the scatter
        stretch = _compute_t_quantile(count - 1) * math.sqrt(count / (count - 1))
        if self.sizes is None:
            half_width = stretch * math.sqrt(variance)
            low = max(self.lowest, value - half_width)
            return value, round(low, DIGITS), round(value + half_width, DIGITS)
        least, most = self.sizes
        size = least
        if variance > 1e-20 and most > least:
            size = min(most, self.value * (1 - self.value) / variance) * (_Z / stretch) ** 2
            # Errors tell how alike a patient's images are; with few, assume that they agree.
            errors = count * min(self.value, 1 - self.value)
            size = (errors + _PRIOR_ERRORS) / (errors / max(size, least) + _PRIOR_ERRORS / least)
        return value, *_compute_wilson_limits(self.value, size)


def estimate_mean(values: Floats, patients: Integers, counted: Bools) -> Estimate | None:
    """Return the mean of the `counted` images' values, 0 or more; all [images]. None for none."""
    if not counted.any():
        return None
    mean = float(values[counted].mean())
    influence = np.bincount(patients, np.where(counted, values - mean, 0.0)) / counted.sum()
    return Estimate(mean, influence, len(np.unique(patients[counted])), lowest=0.0)


def estimate_share(hits: Floats, trials: Floats, patients: Integers) -> Estimate | None:
    """Return sum(hits) / sum(trials); all [images], from 0 to 1. None without any trial."""
    total, own_trials = float(trials.sum()), np.bincount(patients, trials)
    if not total:
        return None
    share = float(hits.sum()) / total
    influence = np.bincount(patients, hits - share * trials) / total
    sizes = _count_effective_patients(own_trials), total
    return Estimate(share, influence, int(np.count_nonzero(own_trials)), sizes)


def estimate_auroc(scores: Floats, is_positive: Bools, patients: Integers) -> Estimate | None:
    """Return the mean AUROC of models with `scores` [models, images]; None if a class lacks."""
    if is_positive.all() or not is_positive.any():
        return None
    placements = np.zeros(len(patients))  # share of the other class that an image is ranked against
    for row in scores:
        positives, negatives = row[is_positive], row[~is_positive]
        placements[is_positive] += _find_share_below(positives, negatives) / len(scores)
        placements[~is_positive] += (1 - _find_share_below(negatives, positives)) / len(scores)
    area = min(1.0, float(placements[is_positive].mean()))
    positive, negative = int(is_positive.sum()), int((~is_positive).sum())
    influence = (placements - area) / np.where(is_positive, positive, negative)
    classes = [np.bincount(patients[rows]) for rows in (is_positive, ~is_positive)]
    # The least is the bound of Birnbaum and Klose (1957). The most is about what Hanley and McNeil
    # (1982) expect near 1, where the measured variance is often too small.
    sizes = (
        min(map(_count_effective_patients, classes)),
        4 * positive * negative / (positive + negative),
    )
    fewest = min(int(np.count_nonzero(images)) for images in classes)
    return Estimate(area, np.asarray(np.bincount(patients, influence), float), fewest, sizes)


def average_estimates(estimates: Sequence[Estimate | None]) -> Estimate | None:
    """Return the unweighted mean of those that are defined, such as one for each class."""
    parts = [part for part in estimates if part is not None]
    if not parts:
        return None
    influence = np.mean([part.influence for part in parts], axis=0)
    patients = max(int(np.count_nonzero(influence)), *(part.patients for part in parts))
    sizes = None
    if all(part.sizes for part in parts):
        least, most = len(parts) ** 2 / (1 / np.array([part.sizes for part in parts])).sum(0)
        # A patient can count for several parts, and is still one patient.
        sizes = min(float(least), len(influence)), float(most)
    lowest = min(part.lowest for part in parts)
    return Estimate(fmean(part.value for part in parts), influence, patients, sizes, lowest)


def compute_confidence_interval(values: Sequence[float]) -> tuple[float, float] | None:
    """Return the 95 % interval of the mean of independent values by Student's t; None for one."""
    if len(values) < 2:
        return None
    half_width = _compute_t_quantile(len(values) - 1) * stdev(values) / math.sqrt(len(values))
    return fmean(values) - half_width, fmean(values) + half_width


def _count_effective_patients(images: Floats | Integers) -> float:
    """Return Kish's effective number of patients with so many images each."""
    return min(float(images.sum()), float(images.sum() ** 2 / (images @ images)))


def _find_share_below(values: Floats, others: Floats) -> Floats:
    """Return the share of `others` below each value; ties count half."""
    ordered = np.sort(others)
    below = np.searchsorted(ordered, values, "left") + np.searchsorted(ordered, values, "right")
    return below / (2 * len(others))


def _compute_wilson_limits(share: float, size: float) -> tuple[float, float]:
    middle, spread = share + _Z**2 / (2 * size), _Z**2 / (4 * size**2)
    half_width = _Z * math.sqrt(max(0.0, share * (1 - share)) / size + spread)
    low, high = ((middle + side * half_width) / (1 + _Z**2 / size) for side in (-1, 1))
    return round(max(0.0, low), DIGITS), round(min(1.0, high), DIGITS)


def _compute_t_quantile(degrees: int) -> float:
    from scipy.special import stdtrit  # slow to import

    return float(stdtrit(degrees, 0.5 + CONFIDENCE_LEVEL / 2))
