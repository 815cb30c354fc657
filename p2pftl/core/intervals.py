"""Estimate proportions, means and AUROC with 95 % confidence intervals over patients.

The images of one patient are not independent, so treating them as separate samples gives intervals
that are too narrow. Each estimate therefore records every patient's influence, the amount by which
the patient moves the value. The influences sum to 0, and the sum of their squares estimates the
variance.

For example, three patients have two images each, of which a model gets 2, 1 and 0 right. The
accuracy is 1/2, and the influences are 1/6, 0 and -1/6. With the small-sample factor 3/2, the
standard error is sqrt(3/2 * 2/36) = 0.29. Six independent images would give 0.22.

A proportion gets Wilson's interval for its effective sample size (Korn and Graubard 1998). Unlike a
bootstrap interval, it does not collapse at 0 % or 100 %. The variance of the AUROC follows DeLong
et al. 1988 (https://doi.org/10.2307/2531595), extended to clustered data by Obuchowski 1997
(https://doi.org/10.2307/2533958). All results are deterministic.

Such an interval covers other test patients of the same sites, for the models as they were fitted.
It does not cover other training patients, other hospitals or the choice of settings.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import NormalDist, fmean, stdev

import numpy as np
import numpy.typing as npt

from p2pftl.core.utils.rng import make_generator

CONFIDENCE_LEVEL = 0.95
DIGITS = 6
JACKKNIFE_GROUPS = 20
_PRIOR_ERRORS = 0.2  # chosen by simulation, for coverage with 10 to 100 patients
_UNSEEN_PATIENTS = 0.5  # pseudo-count of patients for whom only one of two models is right
_Z = NormalDist().inv_cdf(0.5 + CONFIDENCE_LEVEL / 2)

Floats = npt.NDArray[np.float64]
Integers = npt.NDArray[np.int64]
Bools = npt.NDArray[np.bool_]
Interval = tuple[float, float | None, float | None]
"""A value, and the limits of its interval; None with fewer than two patients."""


@dataclass(frozen=True)
class Estimate:
    """A value measured on test patients, with the data needed for its confidence interval.

    Attributes:
        influence: by how much each patient moves the value, [patients]; it sums to 0
        sizes: for a proportion, the minimum and maximum effective sample size, which apply if a
            patient's images always agree and if they are independent. None for other quantities.
        lowest, highest: bounds of the quantity
        added_variance: extra variance for a difference of proportions, to allow for disagreements
            that a small sample does not show (after Agresti and Min 2005)
    """

    value: float
    influence: Floats
    patients: int
    sizes: tuple[float, float] | None = None
    lowest: float = -math.inf
    added_variance: float = 0.0
    highest: float = math.inf

    def __sub__(self, other: Estimate) -> Estimate:
        """Return the paired difference of two estimates on the same patients."""
        patients = max(
            int(np.count_nonzero(one.influence)) or one.patients for one in (self, other)
        )
        (first, second) = stack_patient_influences((self, other))
        added = 0.0
        # The mean over several equal models differs from one of them by rounding.
        is_same = np.allclose([self.value, *first], [other.value, *second], rtol=0, atol=1e-12)
        if self.sizes and other.sizes and not is_same:
            added = _UNSEEN_PATIENTS / (min(self.sizes[0], other.sizes[0]) + 2) ** 2
        return Estimate(self.value - other.value, first - second, patients, added_variance=added)

    def __mul__(self, factor: float) -> Estimate:
        return Estimate(factor * self.value, factor * self.influence, self.patients)

    def limit_to(self, limits: tuple[float, float]) -> Estimate:
        """Return the estimate with a confidence interval that stays within (minimum, maximum)."""
        lowest, highest = limits
        return replace(self, lowest=max(self.lowest, lowest), highest=min(self.highest, highest))

    @property
    def standard_error(self) -> float:
        """The standard error due to patient sampling alone, or 0 with under two patients."""
        variance = float(self.influence @ self.influence)
        count = self.patients
        return math.sqrt(variance * count / (count - 1)) if count > 1 else 0.0

    @property
    def interval(self) -> Interval:
        """The value and its 95 % confidence limits, which are None if they are undefined."""
        variance = float(self.influence @ self.influence)
        count = self.patients
        value = _round_score(self.value)
        if count < 2 or (self.sizes is None and variance + self.added_variance < 1e-20):
            return value, None, None  # patients that all agree say nothing about the scatter
        stretch = _compute_t_quantile(count - 1) * math.sqrt(count / (count - 1))
        # Means and differences get Student's t interval.
        if self.sizes is None:
            half_width = stretch * math.sqrt(variance + self.added_variance)
            low = max(self.lowest, value - half_width)
            high = min(self.highest, value + half_width)
            if self.added_variance:
                low = max(-1.0, low)
                high = min(1.0, high)
            return value, _round_score(low), _round_score(high)
        # Proportions get Wilson's interval, with a sample size derived from the variance.
        min_size, max_size = self.sizes
        size = min_size
        if variance > 1e-20 and max_size > min_size:
            size = min(max_size, self.value * (1 - self.value) / variance) * (_Z / stretch) ** 2
            # Only errors show how alike a patient's images are. With few, assume that they agree.
            errors = count * min(self.value, 1 - self.value)
            size = (errors + _PRIOR_ERRORS) / (
                errors / max(size, min_size) + _PRIOR_ERRORS / min_size
            )
        lower, upper = compute_wilson_limits(self.value * size, size, _Z)
        return value, round(max(0.0, float(lower)), DIGITS), round(min(1.0, float(upper)), DIGITS)


def compute_wilson_limits(
    hits: Floats | float, trials: Floats | float, errors: float
) -> tuple[Floats, Floats]:
    """Return the limits of a proportion at `errors` standard errors, or 0 and 1 without trials."""
    square = errors**2
    variance = np.maximum(hits * (trials - hits), 0) / np.where(trials, trials, 1)
    middle = hits + square / 2
    half_width = errors * np.sqrt(variance + square / 4)
    return (middle - half_width) / (trials + square), (middle + half_width) / (trials + square)


def stack_patient_influences(estimates: Sequence[Estimate]) -> Floats:
    """Return a zero-padded matrix [estimates, patients] of each patient's effect on an estimate."""
    stacked = np.zeros((len(estimates), max(len(one.influence) for one in estimates)))
    for row, one in zip(stacked, estimates, strict=True):
        row[: len(one.influence)] = one.influence
    return stacked


def estimate_mean(values: Floats, patients: Integers, counted: Bools) -> Estimate | None:
    """Estimate the mean of non-negative values over the images in the mask `counted`.

    All arrays have the shape [images]. The result is None if the mask is empty.
    """
    if not counted.any():
        return None
    mean = float(values[counted].mean())
    influence = np.bincount(patients, np.where(counted, values - mean, 0.0)) / counted.sum()
    return Estimate(mean, influence, len(np.unique(patients[counted])), lowest=0.0)


def estimate_proportion(hits: Floats, trials: Floats, patients: Integers) -> Estimate | None:
    """Estimate the proportion sum(hits) / sum(trials), or return None without any trials.

    All arrays have the shape [images].
    """
    total = float(trials.sum())
    own_trials = np.bincount(patients, trials)
    if not total:
        return None
    share = float(hits.sum()) / total
    influence = np.bincount(patients, hits - share * trials) / total
    sizes = _count_effective_patients(own_trials), total
    return Estimate(share, influence, int(np.count_nonzero(own_trials)), sizes)


def compute_auroc(positives: Floats, negatives: Floats) -> float:
    """Return the probability that a positive case scores above a negative one.

    A tie counts one half. This is the area under the ROC curve.

    Args:
        positives: scores of the positive cases, [P] with P >= 1
        negatives: scores of the negative cases, [N] with N >= 1
    """
    return float(_compute_fraction_below(positives, negatives).mean())


def estimate_auroc(
    scores: Floats, is_positive: Bools, patients: Integers, folds: Integers | None = None
) -> Estimate | None:
    """Estimate the mean AUROC for `scores` [models, images], or return None if a class is absent.

    Args:
        folds: only images of one fold are ranked against each other, because the scores of
            different models are not comparable, [images]
    """
    folds = np.zeros(len(patients), np.int64) if folds is None else folds
    pairs = np.zeros(len(patients))  # images of the other class that an image is ranked against
    placements = np.zeros(len(patients))  # fraction of these pairs that are in the right order
    for fold in np.unique(folds):
        ill = (folds == fold) & is_positive
        well = (folds == fold) & ~is_positive
        pairs[ill] = well.sum()
        pairs[well] = ill.sum()
        if not (ill.any() and well.any()):
            continue
        for row in scores:
            placements[ill] += _compute_fraction_below(row[ill], row[well]) / len(scores)
            placements[well] += (1 - _compute_fraction_below(row[well], row[ill])) / len(scores)
    if not pairs.any():
        return None
    area = min(1.0, float(np.average(placements[is_positive], weights=pairs[is_positive])))
    influence = (placements - area) * pairs / pairs[is_positive].sum()
    classes = [np.bincount(patients[rows & (pairs > 0)]) for rows in (is_positive, ~is_positive)]
    positive, negative = (int(images.sum()) for images in classes)
    # The minimum effective size is the bound of Birnbaum and Klose (1957). The maximum is about
    # what Hanley and McNeil (1982) expect near AUROC 1, where the measured variance is often too
    # small.
    sizes = (
        min(map(_count_effective_patients, classes)),
        4 * positive * negative / (positive + negative),
    )
    fewest = min(int(np.count_nonzero(images)) for images in classes)
    return Estimate(area, np.asarray(np.bincount(patients, influence), float), fewest, sizes)


def estimate_by_jackknife[Key](
    measure: Callable[[Bools], Mapping[Key, float]], patients: Integers
) -> dict[Key, Estimate | None]:
    """Return an estimate of each score by the delete-a-group jackknife (Kott 2001).

    A score that is undefined without some group of patients has no limits.

    Args:
        measure: returns the scores that are defined for the selected images
        patients: a number for each patient, [images]
    """
    numbers = np.unique(patients, return_inverse=True)[1]
    # shuffled, as the order of patients can follow their classes
    groups = make_generator(0, "jackknife").permutation(len({*numbers}))[numbers] % JACKKNIFE_GROUPS
    whole = measure(np.ones(len(patients), bool))
    count = len({*groups})
    parts = [measure(groups != group) for group in range(count)] if count > 1 else [whole]
    estimates: dict[Key, Estimate | None] = {}
    for key, value in whole.items():
        values = np.array([part.get(key, np.nan) for part in parts])
        influence = (values.mean() - values) * (1 - 1 / len(parts))
        estimates[key] = Estimate(value, np.nan_to_num(influence), count)
    return estimates


def compute_log_odds(logits: Floats) -> Floats:
    """Return the log odds of each class for logits [..., classes]; 0 where undefined.

    Predictions stay tied if their logits differ only by a constant, or in their order.
    """
    if logits.shape[-1] == 2 and np.isfinite(logits).all():
        return logits - logits[..., ::-1]
    padding = np.full((*logits.shape[:-1], 1), -np.inf)  # the second of a single class
    ordered = np.sort(np.concatenate((padding, logits), -1), -1)
    first = ordered[..., -1:]
    second = ordered[..., -2:-1]

    def weigh(values: Floats, reference: Floats) -> Floats:
        return np.nan_to_num(np.exp(values - reference), nan=0.0)

    # A class is compared with its strongest rival, so that no sum overflows or cancels.
    with np.errstate(all="ignore"):
        rest = weigh(ordered[..., :-2], second).sum(-1, keepdims=True)
        of_first = first - second - np.log1p(rest)
        others = weigh(ordered[..., :-1], first).sum(-1, keepdims=True) - weigh(logits, first)
        odds: Floats = np.where(logits == first, of_first, logits - first - np.log1p(others))
    odds[np.isnan(odds)] = 0.0
    return odds


def average_estimates(
    estimates: Sequence[Estimate | None], weights: Sequence[float] | None = None
) -> Estimate | None:
    """Return the weighted mean of the estimates that are not None."""
    parts = [part for part in estimates if part is not None]
    if len(parts) < 2:
        return parts[0] if parts else None
    shares = np.array(weights or [1.0] * len(estimates))[[part is not None for part in estimates]]
    value = fmean([part.value for part in parts], shares.tolist())
    shares = shares / shares.sum()
    influence = shares @ stack_patient_influences(parts)
    patients = max(int(np.count_nonzero(influence)), *(part.patients for part in parts))
    sizes = None
    if all(part.sizes for part in parts):
        min_size, max_size = 1 / (shares**2 @ (1 / np.array([part.sizes for part in parts])))
        # A patient can count for several parts, and is still one patient.
        sizes = min(float(min_size), len(influence)), float(max_size)
    lowest = min(part.lowest for part in parts)
    highest = max(part.highest for part in parts)
    return Estimate(value, influence, patients, sizes, lowest, highest=highest)


def average_classes(estimates: Sequence[Estimate | None], patients: Integers) -> Estimate | None:
    """Average per-class estimates. A patient with images of several classes counts once.

    Args:
        patients: the patient of each image that was scored, [images]. Numbers may have gaps.
    """
    mean = average_estimates(estimates)
    if mean is None or mean.sizes is None:
        return mean
    min_size, max_size = mean.sizes
    return replace(mean, sizes=(min(min_size, len(np.unique(patients))), max_size))


def average_sites(
    estimates: Sequence[Estimate | None], weights: Sequence[float]
) -> Estimate | None:
    """Return the weighted mean of per-site estimates. Patient numbers must be unique across sites.

    Each site's influences scatter about its own value, so those of a small one are enlarged.
    """
    if sum(one is not None for one in estimates) > 1:
        estimates = [
            one and replace(one, influence=one.influence / math.sqrt(1 - 1 / max(one.patients, 2)))
            for one in estimates
        ]
    return average_estimates(estimates, weights)


def estimate_within_sites(
    estimate: Callable[[Bools], Estimate | None], sites: npt.NDArray[np.str_]
) -> Estimate | None:
    """Estimate a score at each site, and average the scores, weighted by number of images.

    Args:
        estimate: returns the score of the selected images, or None to leave their site out
        sites: the site of each image, [images]
    """
    names, images = np.unique(sites, return_counts=True)
    return average_sites([estimate(sites == name) for name in names], images.tolist())


def average_models(estimates: Sequence[Estimate | None]) -> Estimate | None:
    """Average several models' estimates on the same images, without raising the sample size."""
    mean = average_estimates(estimates)
    if mean is None or mean.sizes is None:
        return mean
    min_size, max_size = np.mean([part.sizes for part in estimates if part and part.sizes], axis=0)
    return replace(mean, sizes=(float(min_size), float(max_size)))


def compute_confidence_interval(values: Sequence[float]) -> tuple[float, float] | None:
    """Return the 95 % t interval for the mean, or None with fewer than two values."""
    if len(values) < 2:
        return None
    half_width = _compute_t_quantile(len(values) - 1) * stdev(values) / math.sqrt(len(values))
    return fmean(values) - half_width, fmean(values) + half_width


def _count_effective_patients(images: Floats | Integers) -> float:
    """Return Kish's effective sample size, given the number of images of each patient."""
    return min(float(images.sum()), float(images.sum() ** 2 / (images @ images)))


def _compute_fraction_below(values: Floats, others: Floats) -> Floats:
    """Return the fraction of `others` below each value, counting ties as one half."""
    ordered = np.sort(others)
    below = np.searchsorted(ordered, values, "left") + np.searchsorted(ordered, values, "right")
    return below / (2 * len(others))


def _compute_t_quantile(degrees: int) -> float:
    from scipy.special import stdtrit  # slow to import

    return float(stdtrit(degrees, 0.5 + CONFIDENCE_LEVEL / 2))


def _round_score(value: float) -> float:
    """Round to `DIGITS` decimals, but keep as many significant digits of a small score."""
    is_small = 1e-15 < abs(value) < 1e-3  # a still smaller value is a rounding error
    return float(f"{value:.{DIGITS}g}") if is_small else round(value, DIGITS)
