"""Split a site's head into a common part and its own part, so that no large peer outvotes the site.

Site k uses the coefficients u + o_k. With the ridge penalty D and the peer weights p_k, a site
minimises

    sum_k p_k (|T_k - R_k (u + o_k)|^2 + o_k^T D o_k / t_k) + u^T D u / (1 - s)

R_k and T_k are the embeddings and targets of site k, centred on its own means. The *share* s of the
own parts is at most 1/2. With s = 0, all o_k vanish and the head is the ridge of the weighted sum.
A site with n images, whose largest peer has m, chooses

    s = g b (1 - (2 n / m)^2) / 2, or 0 if m < 2 n      t_k = s for itself, and s b_k for its peers

Peers of the site's own size cannot outvote it. Own parts cost AUROC there, even if sites differ.
The *difference* g is 0 for a site that is like its peers, and 1 for one that clearly differs (see
`site_difference`). Among alike sites, an own part would only add the noise of a few patients.
The *balance* b is 1 if a site's classes are equally frequent, and 0 if it lacks one. Such a site
could explain its labels by its own part alone, and would then neither learn nor teach.

Solving for o_k *damps* record k: with L L^T = I + t_k R_k D^-1 R_k^T, the rows become L^-1 R_k and
L^-1 T_k. However many images a site has, its damped scatter stays below D / t_k. Damped records are
class statistics again, so they add up, and u is the ridge regression on their sum. The distance
between a site's mean and the federation's is damped as one more row, which gives the site its own
intercept in a regression. That row is all that a site with one class can teach.

Reference: Evgeniou and Pontil 2004, "Regularized multi-task learning",
https://doi.org/10.1145/1014052.1014067. This module imports no torch.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.gossip_lda.record import FactorRecord, Record
from p2pftl.learning.lda.class_statistics import REGRESSION, pack_statistics
from p2pftl.learning.lda.factor import Factor, compute_factor
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.ridge import Ridge, RidgeSolution
from p2pftl.learning.lda.scatter import FactoredScatter, Solver
from p2pftl.learning.lda.site_rows import SiteRows, compute_held_out_scores
from p2pftl.learning.privacy.ledger import RowMask

MAX_SHARE = 0.5
LARGE_PEER = 2.0  # the least ratio of a peer's images to the site's for which there are own parts


@dataclass(frozen=True, eq=False)
class WeightedPeer:
    """The `record` of one peer, or the secure sum of several, with its `weight`.

    Attributes:
        size: the number of images of one site, as a fraction of those in the record. It is below 1
            for a sum of several sites, and for a site whose weight is capped.
    """

    record: Record
    weight: float
    size: float = 1.0


@dataclass(frozen=True, eq=False)
class SiteRidge:
    """The ridge regression of a site's head u + o_k, with the methods of a `Ridge`.

    Attributes:
        common: the ridge of u
        solver: the inverse of the site's R^T R + diag(`penalty`)
        penalty: D / t_k, [width]
        images: the site's number of images
        kept: the factor by which the site's distance from the federation's mean is damped
    """

    solution: RidgeSolution
    common: Ridge
    solver: Solver
    penalty: Floats
    images: float
    kept: float

    @property
    def holds_out_intercept(self) -> bool:
        """Whether a held-out patient also leaves the intercept.

        In a classifier, a small site's class shares would then move against the patient's class,
        and make the head look worse than it is.
        """
        return self.common.classes == REGRESSION

    def solve(self) -> RidgeSolution:
        """Return the solution, whose `mean` is that of the site."""
        return self.solution

    def whiten_embeddings(self, embeddings: Floats) -> Floats:
        """Map embeddings [N, width] to Z [N, 2 width + 1], such that Z Z^T is the hat matrix.

        The site's distance from the federation's mean counts only through the intercept.
        """
        whitened = self.whiten_differences(embeddings - self.solution.mean)
        leverage = (1 - self.kept) / self.images + self.kept / self.solution.counts.sum()
        whitened[:, -1] = np.sqrt(leverage)
        return whitened

    def whiten_differences(self, differences: Floats) -> Floats:
        """Map differences of embeddings [N, width] to those of `whiten_embeddings`."""
        unexplained = self.solver.solve(differences.T).T * self.penalty
        common = self.common.whiten_differences(unexplained)
        return np.hstack((self.solver.whiten(differences), common))


def choose_share(own: Record, largest_peer: float) -> float:
    """Return the share s of a site that clearly differs, given its largest peer's image count."""
    ratio = min(1.0, LARGE_PEER * own.count_images() / max(largest_peer, 1.0))
    return MAX_SHARE * _measure_balance(own) * (1 - ratio**2)


def fit_own_part(
    plain: Ridge, own: FactorRecord, peers: Sequence[WeightedPeer], share: float
) -> SiteRidge | None:
    """Fit a site's head u + o_k, for a `share` above 0.

    Args:
        plain: the ridge of the weighted sum of the records, without a fixed shrinkage. It gives D
            and the federation's mean.

    Returns:
        The solved ridge, or None if the records cannot stem from images.
    """
    pooled = plain.solve()
    if pooled is None:
        return None
    # Fit the common part. A record is damped as much as a site of its `size` would be.
    variances = [share * _measure_balance(peer.record) * peer.size for peer in peers]
    try:
        statistics = _add_damped([WeightedPeer(own, 1.0), *peers], [share, *variances], pooled)
    except np.linalg.LinAlgError:
        return None
    penalty = replace(plain.penalty, factor=plain.penalty.factor / (1 - share))
    ridge = Ridge(statistics, own.classes, penalty, pooled.variances)
    common = ridge.solve()
    if common is None:
        return None
    # The head is the site's ridge regression, shrunk towards the common part instead of 0.
    own_penalty = pooled.penalty / share
    rows, targets = np.hsplit(centre_rows(own.factor), [len(own_penalty)])
    solver = FactoredScatter(rows).make_solver(own_penalty)
    coefficients = solver.solve(rows.T @ targets + own_penalty[:, None] * common.coefficients)
    # Its score at the site's mean lies between that of the common part and the site's mean target.
    images = own.count_images()
    mean, own_target = compute_means(own.factor)
    kept = _damp_distance(mean - pooled.mean, images, 1 / own_penalty)
    common_target = common.compute_scores(mean)
    target_mean = kept * common_target + (1 - kept) * own_target
    # A classifier's mean target is the site's class shares. Its logits have equal priors, so they
    # take their level from the common part alone.
    at_mean = target_mean if own.classes == REGRESSION else common_target
    # Damping hides how well the classes separate, so the plain sum converts scores to logits.
    solution = replace(
        pooled,
        coefficients=coefficients,
        mean=mean,
        target_mean=target_mean,
        output_bias=pooled.convert_to_outputs(at_mean),
    )
    return SiteRidge(solution, ridge, solver, own_penalty, images, kept)


def move_thresholds(
    ridge: SiteRidge, rows: SiteRows, is_fitted: RowMask, share: float
) -> SiteRidge:
    """Move a classifier's thresholds to midway between the class means of its held-out scores.

    A small `share` moves them only part of the way.
    """
    solution = ridge.solution
    logits = solution.convert_to_outputs(compute_held_out_scores(ridge, rows, is_fitted))
    shift = share / MAX_SHARE * place_thresholds(logits, rows, is_fitted)
    return replace(ridge, solution=replace(solution, output_bias=solution.output_bias + shift))


def place_thresholds(logits: Floats, rows: SiteRows, is_fitted: RowMask) -> Floats:
    """Return the bias [classes] that puts each boundary midway between two class means.

    With more than two classes, this is the least-squares compromise between the pairs. A class
    without fitted rows gets 0.

    Args:
        logits: those of the `rows`, [N, classes]
    """
    members = rows.targets * rows.get_fitting_sample_weights(is_fitted)[:, None]
    is_present = members.any(0)
    members = members[:, is_present]
    class_logits = members.T @ logits[:, is_present] / members.sum(0)[:, None]
    # Entry [a, b] is the logit of class a, midway between the means of the classes a and b.
    midway = (np.diag(class_logits)[:, None] + class_logits.T) / 2
    bias = np.zeros(rows.classes)
    bias[is_present] = (midway.T - midway).mean(1)
    return bias


def _measure_balance(record: Record) -> float:
    """Return the geometric mean of the class counts over their arithmetic mean, from 0 to 1."""
    counts = record.counts.astype(np.float64)
    return float(np.exp(np.log(counts).mean()) / counts.mean()) if (counts > 0).all() else 0.0


def _compute_mean(factor: Factor) -> Floats:
    return np.asarray(factor.sums.sum(0) / factor.counts.sum(dtype=np.float64))


def compute_means(factor: Factor) -> tuple[Floats, Floats]:
    """Return a record's mean embedding [width] and mean target [outputs]."""
    mean = _compute_mean(factor)
    counts = factor.counts.astype(np.float64)
    if len(counts) == REGRESSION:
        return mean[:-1], mean[-1:]
    return mean, counts / counts.sum()


def centre_rows(factor: Factor) -> Floats:
    """Return R and T side by side, such that R^T R and R^T T are the site's centred sums."""
    rows = factor.unpack_rows(_compute_mean(factor))
    counts = factor.counts.astype(np.float64)
    if len(counts) == REGRESSION:  # the value is the last column already
        return rows
    targets = np.zeros((len(rows), len(counts)))
    targets[factor.rank :] = np.sqrt(counts)[:, None] * (
        np.eye(len(counts)) - counts / counts.sum()
    )
    return np.hstack((rows, targets))


def _damp_distance(offset: Floats, images: float, prior: Floats) -> float:
    """Return the factor on the scatter of the row sqrt(`images`) `offset` [width]."""
    return float(1 / (1 + images * np.sum(offset**2 * prior)))


def _add_damped(
    sites: Sequence[WeightedPeer], variances: Sequence[float], pooled: RidgeSolution
) -> Vector:
    """Return the class statistics of the weighted sum of the damped records, given each t_k."""
    factors = [factorise(site.record) for site in sites]
    centre = np.append(pooled.mean, pooled.target_mean)[: factors[0].width]
    counts = np.zeros(len(factors[0].counts))
    sums = np.zeros(factors[0].means.shape)  # of the differences from the centre
    stacked = []
    for site, factor, variance in zip(sites, factors, variances, strict=True):
        rows, own_sums = _damp(factor, variance / pooled.penalty, centre)
        counts += site.weight * factor.counts.astype(np.float64)
        sums += site.weight * own_sums
        stacked.append((site.weight**0.5 * rows).astype(np.float32))
    # The statistics are stored in single precision, which is also twice as fast.
    rows = np.vstack(stacked)
    shift = np.outer(sums.sum(0) + counts.sum() / 2 * centre, centre)
    products = rows.T @ rows + shift + shift.T
    return pack_statistics((sums + np.outer(counts, centre), products, counts))


def factorise(record: Record) -> Factor:
    """Return the factor of a record with one block, computing it if the record is dense."""
    if isinstance(record, FactorRecord):
        return record.factor
    return compute_factor(record.unpack_moments(), len(record.values))


def _damp(factor: Factor, prior: Floats, centre: Floats) -> tuple[Floats, Floats]:
    """Damp a record by an own part whose coefficients have the variances `prior` [width].

    Returns:
        Rows R such that R^T R is the damped scatter around `centre`, and the damped sum of each
        class's differences from it.
    """
    from scipy.linalg import cholesky, solve_triangular

    width = len(prior)
    counts = factor.counts.astype(np.float64)
    table = centre_rows(factor)
    scaled = table[:, :width] * np.sqrt(prior)
    lower = cholesky(np.eye(len(table)) + scaled @ scaled.T, lower=True, check_finite=False)
    table = solve_triangular(lower, table, lower=True, check_finite=False)
    rows, targets = np.hsplit(table, [factor.width])
    offset = _compute_mean(factor) - centre
    kept = _damp_distance(offset[:width], counts.sum(), prior)
    sums = np.outer(counts, kept * offset)
    if len(counts) != REGRESSION:
        sums += targets.T @ rows
    return np.vstack((rows, np.sqrt(counts.sum() * kept) * offset)), sums
