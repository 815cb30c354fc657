"""Byzantine checks of the class statistics that sites publish; see `class_statistics`.

They read nothing but the statistics, so all twins that hold the same reach the same verdict.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import Vector
from p2pftl.learning.lda.class_statistics import (
    Moments,
    ShrinkageTarget,
    compute_scatter,
    get_class_counts,
    get_shrinkage_target,
    remember,
    unpack_statistics,
)

Array = npt.NDArray[np.float64]

ROUNDING = 3e-7  # of float32 statistics, as a share of their trace
LENGTH_RATIO = 16  # by which the mean square of a site's embeddings may differ from the median
CAP_RATIO = 2
LEAST_GAIN = 0.03  # of the others' balanced error, for each suspect
LEAST_ERRORS = 8  # by which they must fall too: with few images, a share falls by chance
MAX_SUSPECTS = 2
MAX_CANDIDATES = 10  # for pairs of suspects; all pairs would take n^3 / 6 solves


@dataclass(frozen=True)
class Checks:
    """What honest statistics are like, and how a head follows from them.

    Attributes:
        shrink: see `fit_linear_discriminant`, also for `towards`
        is_normalised: whether the network scales each embedding to a mean square of 1
        max_images: most images that a site may count; no limit for others
    """

    classes: int
    shrink: float
    towards: ShrinkageTarget
    is_normalised: bool
    max_images: Mapping[str, int]


@dataclass(frozen=True)
class StatisticsCheckResult:
    """The result of the checks.

    Attributes:
        weights: factor on the statistics of each site that is used
        shares: its share of the images that are used
        refused: what is wrong with the statistics of each site that fails a check
        suspects: see `find_suspects`
    """

    weights: Mapping[str, float]
    shares: Mapping[str, float]
    refused: Mapping[str, str]
    suspects: tuple[str, ...]


def judge_statistics(
    statistics: Mapping[str, Vector],
    hashes: Mapping[str, bytes],
    checks: Checks,
    suspects: Literal["name", "drop"] | None,
) -> StatisticsCheckResult:
    """Refuse impossible statistics, and look for suspects among the others.

    Args:
        hashes: of each site's statistics; the twins of a process share results under them
        suspects: "drop" also caps the other sites, see `cap_weights`; None to look for none
    """
    classes = checks.classes
    refused = {}
    mean_squares = {}
    counts = {site: float(get_class_counts(s, classes).sum()) for site, s in statistics.items()}
    for site, values in statistics.items():
        problem, mean_square = remember((hashes[site],), inspect_statistics, values, classes)
        if counts[site] > checks.max_images.get(site, math.inf):
            problem = "it counts more images than its site has declared"
        if problem:
            refused[site] = problem
        else:
            mean_squares[site] = mean_square
    wrong = find_wrong_lengths(mean_squares, is_normalised=checks.is_normalised)
    refused |= dict.fromkeys(wrong, "its trace does not fit its count")
    valid = {site: values for site, values in statistics.items() if site not in refused}
    key = checks.shrink, checks.towards, *((site, hashes[site]) for site in valid)
    found = remember(key, find_suspects, valid, checks) if suspects else ()
    weights = dict.fromkeys(valid, 1.0)
    if suspects == "drop":
        weights = {s: w for s, w in cap_weights(valid, classes).items() if s not in found}
    images = sum(weight * counts[site] for site, weight in weights.items())
    shares = {site: weight * counts[site] / images for site, weight in weights.items()}
    return StatisticsCheckResult(weights, shares, refused, found)


def inspect_statistics(statistics: Vector, classes: int) -> tuple[str, float]:
    """Check that some images could have these statistics.

    Returns:
        What is impossible about them, or "", and the mean square of the embeddings' elements.
    """
    if not np.isfinite(statistics).all():
        return "its values are not finite", 0.0
    sums, products, counts = moments = unpack_statistics(statistics, classes)
    if (counts < 0).any() or (counts % 1).any() or not counts.any() or sums[counts == 0].any():
        return "its counts are impossible", 0.0
    trace = np.trace(products)
    scatter = compute_scatter(moments)[1]
    scatter[np.diag_indices(len(scatter))] += ROUNDING * abs(trace) + 1e-30
    try:
        np.linalg.cholesky(scatter)
    except np.linalg.LinAlgError:
        return "its scatter matrix is not positive semidefinite", 0.0
    return "", float(trace / counts.sum() / len(products))


def find_wrong_lengths(mean_squares: Mapping[str, float], *, is_normalised: bool) -> list[str]:
    """Return the sites whose trace does not fit their count.

    Args:
        mean_squares: by site, see `inspect_statistics`
        is_normalised: whether the network scales each embedding to a mean square of 1. Otherwise
            the median of at least three sites is the reference.
    """
    usual = float(np.median([*mean_squares.values()])) if mean_squares else 1.0
    if is_normalised:  # layers that hardly respond stay below 1
        low = 0.9 * min(usual, 1.0)
        high = 1.01
    elif len(mean_squares) >= 3:
        low = usual / LENGTH_RATIO
        high = usual * LENGTH_RATIO
    else:
        return []
    return [site for site, value in mean_squares.items() if not low <= value <= high]


def cap_weights(statistics: Mapping[str, Vector], classes: int) -> dict[str, float]:
    """Return factors with which no site has more than twice the median number of images."""
    counts = {site: float(get_class_counts(s, classes).sum()) for site, s in statistics.items()}
    most = CAP_RATIO * float(np.median([*counts.values()])) if counts else 0.0
    return {site: min(1.0, most / count) for site, count in counts.items()}


def find_suspects(statistics: Mapping[str, Vector], checks: Checks) -> tuple[str, ...]:
    """Return up to two sites without which the others predict each other much better.

    Each other site is left out in turn, and its balanced error follows from its own statistics.
    The suspects are the set that lowers this error most, by more than LEAST_GAIN for each. Pairs
    are tried because two attackers hide each other. One suspect needs four sites, two need six.

    Args:
        statistics: by site; all have passed `inspect_statistics`
    """
    names = sorted(statistics)
    most = min(MAX_SUSPECTS, (len(names) - 2) // 2)
    if most < 1:
        return ()
    test = _LeaveOut([statistics[name] for name in names], checks)
    gains: dict[tuple[int, ...], float] = {(k,): test.measure_gain((k,)) for k in range(len(names))}
    if most > 1:
        candidates = sorted(gains, key=gains.__getitem__, reverse=True)[:MAX_CANDIDATES]
        pairs = itertools.combinations(sorted(site for (site,) in candidates), 2)
        gains |= {pair: test.measure_gain(pair) for pair in pairs}
    best = max(gains, key=gains.__getitem__)
    return tuple(names[site] for site in best) if gains[best] > 0 else ()


class _LeaveOut:
    """Errors of LDA heads on the sites that they leave out.

    The heads are solved in the span of S^-1 m, for S the pooled covariance and m each class mean of
    each site. It holds the pooled head, and has far fewer dimensions than an embedding.
    """

    def __init__(self, statistics: list[Vector], checks: Checks) -> None:
        classes = checks.classes
        shrink = checks.shrink
        towards = checks.towards
        weights = cap_weights({str(k): s for k, s in enumerate(statistics)}, classes).values()
        total = sum(w * s.astype(np.float64) for w, s in zip(weights, statistics, strict=True))
        pooled = unpack_statistics(np.asarray(total), classes)
        within = compute_scatter(pooled)[1] / pooled[2].sum()
        target = shrink * get_shrinkage_target(within, towards) + 1e-12
        width = len(within)
        sums = np.concatenate([s[: classes * width].reshape(classes, width) for s in statistics])
        directions = np.linalg.solve((1 - shrink) * within + np.diag(target), sums.T)
        basis = np.linalg.qr(directions[:, sums.any(1)])[0] if sums.any() else np.eye(width, 1)
        self._shrink, self._target = shrink, (basis.T * target) @ basis
        sites = [
            _project(unpack_statistics(s, classes), basis, w)
            for w, s in zip(weights, statistics, strict=True)
        ]
        self._sums, self._products, self._counts = map(np.stack, zip(*sites, strict=True))
        self._means, self._scatter = map(np.stack, zip(*map(compute_scatter, sites), strict=True))
        self._errors = self._count_errors(())

    def measure_gain(self, suspects: tuple[int, ...]) -> float:
        """Return the fall of the others' balanced error without the suspects, less the penalty."""
        fewer = np.delete(self._errors, suspects, 0) - self._count_errors(suspects)
        counts = np.delete(self._counts, suspects, 0).sum(0)
        gain = (fewer.sum(0)[counts > 0] / counts[counts > 0]).mean()
        least = max(LEAST_GAIN, LEAST_ERRORS / counts.sum())
        return float(gain - least * len(suspects))

    def _count_errors(self, suspects: tuple[int, ...]) -> Array:
        """Return the expected errors [other sites, classes], if embeddings are normal."""
        from scipy.special import ndtr

        others = np.delete(np.arange(len(self._counts)), suspects)
        sums, products, counts = (
            part[others].sum(0) - part[others]
            for part in (self._sums, self._products, self._counts)
        )
        is_known = counts > 1e-9
        means = sums * is_known[..., None] / np.maximum(counts, 1e-9)[..., None]
        within = (products - means.transpose(0, 2, 1) @ sums) / counts.sum(1)[:, None, None]
        covariance = (1 - self._shrink) * within + self._target
        weight = np.linalg.solve(covariance, means.transpose(0, 2, 1))  # [sites, width, classes]
        bias = -0.5 * np.einsum("swc,scw->sc", weight, means)
        logits = self._means[others] @ weight + bias[:, None]  # [sites, true class, class]
        margins = np.einsum("scc->sc", logits)[..., None] - logits
        spread = weight.transpose(0, 2, 1) @ self._scatter[others] @ weight
        own = np.einsum("scc->sc", spread)
        variance = (own[..., None] + own[:, None] - 2 * spread) / (
            self._counts[others].sum(1)[:, None, None]
        )
        confused = ndtr(-margins / np.sqrt(np.maximum(variance, 1e-12)))
        rivals = is_known[:, None] & ~np.eye(counts.shape[1], dtype=np.bool_)
        rates = np.where(is_known, np.minimum(1.0, (confused * rivals).sum(2)), 1.0)
        errors: Array = rates * self._counts[others]
        return errors


def _project(moments: Moments, basis: Array, weight: float) -> Moments:
    sums, products, counts = moments
    return weight * sums @ basis, weight * basis.T @ products @ basis, weight * counts
