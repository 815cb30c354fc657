"""Detect impossible or poisoned class statistics from other sites.

The shared head is fitted to the sum of all sites' statistics (see `class_statistics`), so one
faulty or malicious site could ruin it. There are three defences:

1. Statistics are refused if no real images could have produced them, or if their counts or scale
   are implausible. For example, ten images of two classes cannot have a scatter of rank nine. A
   factor cannot express a negative variance, so only sums under masks are checked for that.
2. A site is a suspect if the other sites predict each other much better without it, and predict it
   significantly worse than each other. This can reveal statistics that are possible but harmful,
   such as those of flipped labels.
3. No site weighs more than all others together, so a forger gains little by claiming many images.
   With few sites, this cap would cost a small site its gain from a large peer, and is not applied.

The checks use no local images, so twins that hold the same statistics reach the same result.
"""

import itertools
import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from p2pftl.gossip_lda.record import FactorRecord, Record
from p2pftl.learning.lda.class_statistics import (
    REGRESSION,
    compute_scatter,
    get_shrinkage_target,
    memoize_result,
)
from p2pftl.learning.lda.factor import Factor, sum_factors

Array = npt.NDArray[np.float64]
SuspectRule = Literal["name", "drop", "ignore"]

ROUNDING = 3e-7  # rounding error of float32 statistics, as a fraction of their trace
FIXED_POINT_ROUNDING = 1e-6  # bound on the absolute rounding error of each value of a secure sum
MAX_SQUARES = 1e30  # larger sums of squares could overflow float32 in a total
MAX_NORMALISED_SQUARE = 1.01  # the mean square of a normalised embedding, with rounding
LENGTH_RATIO = 16  # maximum factor between a site's mean squared embedding and the median
VALUE_RATIO = 100  # the same for the mean square of standardised regression targets
CAP_RATIO = 2  # maximum weight of a site, as a multiple of the median image count
MIN_SITES_FOR_CAP = 5  # see `cap_largest_site`, and docs/results/forgers.md for the measurement
LEAST_GAIN = 0.03  # minimum drop in the other sites' balanced error, per suspect
LEAST_ERRORS = 8  # minimum drop counted in images, since a small sample's rate drops by chance
FALSE_ALARM_RATE = 0.03  # at which any of several alike sites is an outlier by chance
MIN_SITES = 4  # for one suspect
MAX_SUSPECTS = 2
MAX_CANDIDATES = 10  # for pairs of suspects; all pairs would take n^3 / 6 solves
MAX_EXAMINED_SITES = 24  # beyond this, candidates and subspace stop growing with the federation


@dataclass(frozen=True)
class Checks:
    """Settings for validating received class statistics.

    Attributes:
        shrink: see `Penalty`
        is_normalised: whether the network scales each embedding to a mean square of 1
        max_images: maximum image count by site. Sites that are not listed have no limit.
        has_study_means: whether each row is the mean embedding of a study
        has_key_slices: whether a study counts once although it has several rows
        rescan: weight of the rescans' differences, which add one row for each image
        owners: the site that runs each twin. A twin that is not listed is a site of its own.
    """

    shrink: float | None
    is_normalised: bool
    max_images: Mapping[str, int]
    has_study_means: bool = False
    has_key_slices: bool = False
    rescan: float = 0.0
    owners: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class StatisticsCheckResult:
    """The accepted, refused and suspect sites after validating their class statistics.

    Attributes:
        weights: for each record that is used, the factor on each of its blocks
        shares: each accepted site's fraction of all images used
        refused: the reason for each refused site
        suspects: see `find_suspects`
    """

    weights: Mapping[str, Sequence[float]]
    shares: Mapping[str, float]
    refused: Mapping[str, str]
    suspects: tuple[str, ...]

    @property
    def capped(self) -> tuple[str, ...]:
        """The records that are used, but not at their full weight."""
        return tuple(sorted(name for name, factors in self.weights.items() if min(factors) < 1))


def validate_and_detect_poisoning(
    records: Mapping[str, FactorRecord], checks: Checks, suspects: SuspectRule | None
) -> StatisticsCheckResult:
    """Refuse impossible class statistics, and look for poisoned ones among the rest.

    Args:
        suspects: "name" reports suspects, and applies `cap_largest_site`. None applies only that
            cap. "drop" first excludes the suspects and applies `cap_weights`. With "ignore", every
            possible record counts fully.
    """
    counts = {site: record.count_images() for site, record in records.items()}
    refused = {site: "its counts are impossible" for site in records if records[site].is_empty}
    for site, count in counts.items():
        if count > checks.max_images.get(site, math.inf):
            refused[site] = "it counts more images than its site has declared"
    for blocks in _list_blocks(records):
        remaining = {site: block for site, block in blocks.items() if site not in refused}
        refused |= _check_blocks(remaining, checks)
    valid = {site: record for site, record in records.items() if site not in refused}
    key = checks.shrink, *((site, record.digest) for site, record in valid.items())
    is_searched = suspects in ("name", "drop")
    found = memoize_result(key, find_suspects, valid, checks) if is_searched else ()
    weights = dict.fromkeys(valid, 1.0)
    if suspects == "drop":
        capped = cap_weights({site: counts[site] for site in valid})
        weights = {site: weight for site, weight in capped.items() if site not in found}
    by_block: dict[str, list[float]] = {site: [] for site in weights}
    used = dict.fromkeys(weights, 0.0)
    for parts in zip(*(valid[site].blocks for site in weights), strict=True):
        pairs = zip(weights, parts, strict=True)
        images = {site: weights[site] * block.count_images() for site, block in pairs}
        caps = {} if suspects == "ignore" else cap_largest_site(images, checks.owners)
        for site, weight in weights.items():
            by_block[site].append(weight * caps.get(site, 1.0))
            used[site] = max(used[site], images[site] * caps.get(site, 1.0))
    total = sum(used.values())
    shares = {site: count / total for site, count in used.items()}
    return StatisticsCheckResult(by_block, shares, refused, found)


def _list_blocks(records: Mapping[str, FactorRecord]) -> Iterator[dict[str, FactorRecord]]:
    """Yield each label's statistics by site, except from sites that never annotate the label."""
    for blocks in zip(*(record.blocks for record in records.values()), strict=True):
        pairs = zip(records, blocks, strict=True)
        yield {site: block for site, block in pairs if not block.is_empty}


def _check_blocks(blocks: Mapping[str, FactorRecord], checks: Checks) -> dict[str, str]:
    """Return why each site with impossible or implausibly scaled statistics is rejected."""
    refused = {}
    mean_squares = {}
    squares = {}
    for site, block in blocks.items():
        key = block.digest, checks.has_key_slices, checks.rescan, checks.is_normalised
        found = memoize_result(key, inspect_factor, block.factor, checks)
        if found.problem:
            refused[site] = found.problem
        else:
            mean_squares[site] = found.mean_square
            squares[site] = found.mean_squared_target
    if len(squares) >= 3:
        limit = VALUE_RATIO * max(1.0, float(np.median([*squares.values()])))
        extreme = [site for site, square in squares.items() if square > limit]
        refused |= dict.fromkeys(extreme, "its target values are far from those of the other sites")
    wrong = find_implausible_norms(mean_squares, checks)
    return refused | dict.fromkeys(wrong, "its trace does not fit its count")


class FactorInspection(NamedTuple):
    """The `problem` of a factor ("" if none), and the mean squares of its features and targets."""

    problem: str
    mean_square: float = 0.0
    mean_squared_target: float = 0.0


def inspect_factor(factor: Factor, checks: Checks) -> FactorInspection:
    """Check that images could have produced a factor."""
    if not all(np.isfinite(part).all() for part in (factor.counts, factor.means, factor.entries)):
        return FactorInspection("its values are not finite")
    counts = factor.counts.astype(np.float64)
    if (counts < 0).any() or (counts % 1).any() or not 0 < counts.sum() < MAX_SQUARES:
        return FactorInspection("its counts are impossible")
    rows = counts.sum() * (2 if checks.rescan else 1)
    if factor.rank > rows - np.count_nonzero(counts) and not checks.has_key_slices:
        return FactorInspection("its rank does not fit its count")
    squares = np.square(factor.unpack_rows()).sum(0)
    if squares.sum() > MAX_SQUARES:
        return FactorInspection("its values are too large")
    if checks.rescan and checks.is_normalised:
        # Rescans widen the limit on the trace, but they do not move the class means.
        means = factor.means[:, :-1] if len(counts) == REGRESSION else factor.means
        if np.square(means, dtype=np.float64).mean(1).max() > MAX_NORMALISED_SQUARE:
            return FactorInspection("its class means are too large")
    squares /= counts.sum()
    if len(counts) == REGRESSION:
        return FactorInspection("", float(squares[:-1].mean()), float(squares[-1]))
    return FactorInspection("", float(squares.mean()))


def has_valid_scatter(block: Record, value_error: float = 0.0) -> bool:
    """Return whether a sum or difference of statistics has no negative counts or variances.

    Args:
        value_error: absolute error that each value may have, besides that of float32
    """
    moments = block.unpack_moments()
    if not (moments[2] >= 0).all():
        return False
    scatter = compute_scatter(moments)[1]
    tolerance = ROUNDING * abs(np.trace(moments[1])) + len(scatter) * value_error
    scatter[np.diag_indices(len(scatter))] += tolerance + 1e-30
    try:
        np.linalg.cholesky(scatter)
    except np.linalg.LinAlgError:
        return False
    return True


def find_implausible_norms(mean_squares: Mapping[str, float], checks: Checks) -> list[str]:
    """Return the sites whose embeddings have an implausible mean squared length.

    Unless embeddings are normalised, the median of at least three sites is the reference. The
    means of studies shorten as their slices differ more.

    Args:
        mean_squares: by site, see `inspect_factor`
    """
    usual = float(np.median([*mean_squares.values()])) if mean_squares else 1.0
    if checks.is_normalised:  # layers that hardly respond stay below 1
        low = (0.5 if checks.has_study_means else 0.9) * min(usual, 1.0)
        # A difference of two embeddings is at most twice as long as they are.
        high = MAX_NORMALISED_SQUARE * (1 + 4 * checks.rescan)
    elif len(mean_squares) >= 3:
        low = usual / LENGTH_RATIO
        high = usual * LENGTH_RATIO
    else:
        return []
    return [site for site, value in mean_squares.items() if not low <= value <= high]


def cap_weights(counts: Mapping[str, float]) -> dict[str, float]:
    """Return site weights that cap each site's image count at twice the median."""
    limit = CAP_RATIO * float(np.median([*counts.values()])) if counts else 0.0
    return {site: min(1.0, limit / count) for site, count in counts.items()}


def cap_largest_site(
    images: Mapping[str, float], owners: Mapping[str, str], min_sites: int = MIN_SITES_FOR_CAP
) -> dict[str, float]:
    """Return the factors that keep a site from weighing more than all other sites together.

    The twins of a site count together, or a forger could spread its claim over several of them.
    For example, a site with 900 images among four sites with 75 each gets the factor 1/3.

    Args:
        images: each twin's number of images in one block
        owners: see `Checks`

    Returns:
        The factor of each twin of the largest site. The result is empty if that site has at most
        half of the images, or if fewer than `min_sites` sites have any.
    """
    by_site: defaultdict[str, float] = defaultdict(float)
    for twin, count in sorted(images.items()):  # all twins must round alike
        by_site[owners.get(twin, twin)] += count
    *others, largest = sorted(by_site, key=by_site.__getitem__)
    limit = math.fsum(by_site[site] for site in others)
    if by_site[largest] <= limit or sum(map(bool, by_site.values())) < min_sites:
        return {}
    return {twin: limit / by_site[largest] for twin in images if owners.get(twin, twin) == largest}


def find_suspects(statistics: Mapping[str, FactorRecord], checks: Checks) -> tuple[str, ...]:
    """Return up to two sites whose removal clearly lowers the error on the other sites.

    Each other site is left out in turn, and its balanced error follows from its own statistics.
    The suspects are the set that lowers this error most, by more than LEAST_GAIN for each. Pairs
    are tried because two attackers hide each other. One suspect needs four sites, two need six.
    In a large federation, only the `MAX_EXAMINED_SITES` worst predicted sites are candidates.
    Each suspect's own error must also be an outlier among the sites.

    With several labels, the errors of all labels are averaged. In regression, the two classes are
    the values below and above each site's mean.

    Args:
        statistics: each site's record, whose blocks have passed `inspect_factor`
    """
    names = sorted(statistics)
    most = min(MAX_SUSPECTS, (len(names) - 2) // 2)
    if most < 1:
        return ()
    blocks = _list_blocks(statistics)
    tests = [_LeaveOut(sites, checks) for sites in blocks if len(sites) >= MIN_SITES]

    def measure_gain(suspects: tuple[str, ...]) -> float:
        return sum(test.measure_error_reduction(suspects) for test in tests)

    def count_errors(name: str) -> float:
        return sum(test.errors_by_site.get(name, 0.0) for test in tests)

    examined = sorted(sorted(names, key=count_errors)[-MAX_EXAMINED_SITES:])
    gains: dict[tuple[str, ...], float] = {(name,): measure_gain((name,)) for name in examined}
    if most > 1:
        candidates = sorted(gains, key=gains.__getitem__, reverse=True)[:MAX_CANDIDATES]
        pairs = itertools.combinations(sorted(site for (site,) in candidates), 2)
        gains |= {pair: measure_gain(pair) for pair in pairs}
    level = FALSE_ALARM_RATE / len(names) / max(len(tests), 1)
    for group in sorted(gains, key=gains.__getitem__, reverse=True):
        if gains[group] > 0 and all(
            any(test.is_outlier(name, group, level) for test in tests) for name in group
        ):
            return group
    return ()


def _sum_classes(factor: Factor) -> tuple[Array, Array]:
    """Return the sums and the counts of each class.

    The classes of a regression are its low and its high values, assuming normal data.
    """
    if len(factor.counts) != REGRESSION:
        return factor.sums, factor.counts.astype(np.float64)
    count = float(factor.counts[0])
    mean = factor.sums[0] / count
    rows = factor.unpack_rows(centre=mean)
    covariances = rows.T @ rows[:, -1] / count
    shift = math.sqrt(2 / math.pi / max(covariances[-1], 1e-6)) * covariances[:-1]
    return count / 2 * np.stack((mean[:-1] - shift, mean[:-1] + shift)), np.full(2, count / 2)


class _LeaveOut:
    """Leave-one-site-out errors of LDA heads, estimated from class statistics alone.

    The heads are solved in the span of S^-1 m, for S the pooled covariance and m each class mean of
    each site. It holds the pooled head, and has far fewer dimensions than an embedding.
    """

    def __init__(self, blocks: Mapping[str, FactorRecord], checks: Checks) -> None:
        self._names = sorted(blocks)
        factors = [blocks[name].factor for name in self._names]
        sums, counts = map(np.stack, zip(*map(_sum_classes, factors), strict=True))
        _, classes, width = sums.shape
        # Pool the statistics with capped weights, so that no site dominates the covariance.
        weights = [*cap_weights(dict(zip(self._names, counts.sum(1), strict=True))).values()]
        sums *= np.array(weights)[:, None, None]
        counts *= np.array(weights)[:, None]
        products = sum_factors(factors, weights)[1][:width, :width]
        within = compute_scatter((sums.sum(0), products, counts.sum(0)))[1] / counts.sum()
        shrink = checks.shrink or width / (width + counts.sum())
        target = shrink * get_shrinkage_target(np.diag(within), "diagonal") + 1e-12
        # Find an orthonormal basis of the subspace, and project each site's statistics onto it.
        covariance = (1 - shrink) * within + np.diag(target)
        directions = np.linalg.solve(covariance, sums.reshape(-1, width).T)
        if len(factors) > MAX_EXAMINED_SITES:
            directions = _reduce_directions(directions, classes)
        basis = (
            np.linalg.qr(directions[:, directions.any(0)])[0] if sums.any() else np.eye(width, 1)
        )
        self._shrink = shrink
        self._target = (basis.T * target) @ basis
        sites = []
        for k, factor in enumerate(factors):
            rows = factor.unpack_rows()[:, :width] @ basis
            sites.append((sums[k] @ basis, weights[k] * rows.T @ rows, counts[k]))
        self._sums, self._products, self._counts = map(np.stack, zip(*sites, strict=True))
        self._means, self._scatter = map(np.stack, zip(*map(compute_scatter, sites), strict=True))
        self._errors = self._count_errors(())
        self.errors_by_site: dict[str, float] = dict(
            zip(self._names, self._errors.sum(1), strict=True)
        )

    def measure_error_reduction(self, names: tuple[str, ...]) -> float:
        """Return the drop in balanced error from excluding suspect sites, less a penalty each."""
        suspects = tuple(k for k, name in enumerate(self._names) if name in names)
        fewer = np.delete(self._errors, suspects, 0) - self._count_errors(suspects)
        counts = np.delete(self._counts, suspects, 0).sum(0)
        gain = (fewer.sum(0)[counts > 0] / counts[counts > 0]).mean()
        least = max(LEAST_GAIN, LEAST_ERRORS / counts.sum())
        return float(gain - least * len(suspects))

    def is_outlier(self, name: str, group: tuple[str, ...], level: float) -> bool:
        """Return whether the sites outside `group` predict one of it worse than each other.

        The site's error rate must exceed the upper prediction limit of the others' rates, at the
        significance `level`. The spread between sites measures chance, because the images of a
        patient are not independent and records do not count patients.
        """
        from scipy.special import stdtrit

        others = np.array([*self._measure_error_rates(group).values()])
        if name not in self._names or len(others) < MIN_SITES - 1:
            return False
        rate = self._measure_error_rates({*group} - {name})[name]
        # A site that is smaller than the others varies more than they do.
        sampling_variance = 0.25 / self._counts[self._names.index(name)].sum()
        variance = max(others.var(ddof=1) * (1 + 1 / len(others)), sampling_variance)
        return bool(rate > others.mean() + stdtrit(len(others) - 1, 1 - level) * variance**0.5)

    def _measure_error_rates(self, left_out: Collection[str]) -> dict[str, float]:
        suspects = tuple(k for k, name in enumerate(self._names) if name in left_out)
        rates = self._count_errors(suspects).sum(1) / np.delete(self._counts, suspects, 0).sum(1)
        return dict(zip((name for name in self._names if name not in left_out), rates, strict=True))

    def _count_errors(self, suspects: tuple[int, ...]) -> Array:
        """Estimate each unsuspected site's errors per class under a head fitted to the rest."""
        from scipy.special import ndtr

        # For each remaining site, fit a head to all the other remaining sites.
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
        # Compute the mean and variance of each logit margin on the site that was left out.
        logits = self._means[others] @ weight + bias[:, None]  # [sites, true class, class]
        margins = np.einsum("scc->sc", logits)[..., None] - logits
        spread = weight.transpose(0, 2, 1) @ self._scatter[others] @ weight
        own = np.einsum("scc->sc", spread)
        variance = (own[..., None] + own[:, None] - 2 * spread) / (
            self._counts[others].sum(1)[:, None, None]
        )
        # Bound a class's error rate by summing the probabilities of its pairwise confusions.
        confused = ndtr(-margins / np.sqrt(np.maximum(variance, 1e-12)))
        rivals = is_known[:, None] & ~np.eye(counts.shape[1], dtype=np.bool_)
        rates = np.where(is_known, np.minimum(1.0, (confused * rivals).sum(2)), 1.0)
        errors: Array = rates * self._counts[others]
        return errors


def _reduce_directions(directions: Array, classes: int) -> Array:
    """Reduce directions [width, sites * classes] to the pooled ones and the main axes."""
    pooled = directions.reshape(len(directions), -1, classes).sum(1)
    axes = np.linalg.svd(directions, full_matrices=False)[0][:, : MAX_EXAMINED_SITES * classes]
    return np.hstack((pooled, axes))
