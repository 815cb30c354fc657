"""Measure how clearly a site's images differ from those of its peers.

A peer's record gives a linear model of the embedding for each target: the class means, or a line in
a regression. The site's *residuals* are its embeddings minus that prediction, with each feature in
units of its standard deviation. They contain no class shares, so label skew is no difference. Three
statistics compare them with chance:

- The *shift* is the squared length of their sum, over the sum of the patients' squared lengths. It
  is about 1 by chance, and detects another scanner or population.
- The *mismatch* looks only along the few directions in which the peer's targets move the embedding.
  It tests whether the residuals there depend on the target or have a mean (Chow 1960,
  https://doi.org/10.2307/1910133), as a chi-squared value in standard deviations above its mean. It
  detects a disease that looks different, or a moved threshold. Both are too small for the shift to
  show among a thousand features.
- The *overstatement* tests whether the peer's own head separates the site's targets less than the
  record promises, in standard errors over the site's patients. A forger can copy the honest
  records, and add a class difference in a direction in which no honest image varies. That addition
  is too short for the mismatch, but it does harm only as far as a head relies on it.

The ridge penalty, which is worth one image for each feature, limits what a forger can hide unless
it claims far more images. A peer that outweighs both the penalty and the median site many times
therefore counts as different in any case.

The result depends on the site's patients and must not leave the site. This module imports no torch.
"""

from collections.abc import Sequence
from statistics import median_low

import numpy as np

from p2pftl.data.bags import group_rows
from p2pftl.gossip_lda.own_parts import WeightedPeer, centre_rows, compute_means, factorise
from p2pftl.learning.lda.factor import Factor
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.ridge import VARIANCE_FLOOR
from p2pftl.learning.lda.scatter import FactoredScatter
from p2pftl.learning.lda.site_rows import SiteRows

BY_CHANCE = 1.5  # up to this value, no statistic shows a difference
CLEAR = 3.0
OUTWEIGHS = 2.0, 8.0  # the ratios of sizes at which a peer begins to count as different, and fully
RANK_TOLERANCE = 1e-6  # records are stored in single precision or less


def measure_difference(rows: SiteRows, peers: Sequence[WeightedPeer], variances: Floats) -> float:
    """Return a value from 0 for a site that is like its peers to 1 for one that clearly differs.

    The site is compared with each peer, because the differences of two peers can cancel in their
    sum. A peer counts by its weighted number of images.

    Args:
        rows: the site's fitted rows
        peers: at least one peer with images and a positive weight
        variances: the federation's variance of each feature, [width]
    """
    floored = variances.clip(0) + VARIANCE_FLOOR * variances.mean()
    if not (floored > 0).all():  # all images are the same
        return 0.0
    evidence = [max(_compare(rows, factorise(peer.record), floored**-0.5)) for peer in peers]
    sizes = [peer.size * peer.record.count_images() for peer in peers]
    usual_size = max(median_low([len(rows.labels), *sizes]), len(variances))
    levels = np.maximum(
        np.interp(evidence, (BY_CHANCE, CLEAR), (0, 1)),
        np.interp(np.divide(sizes, usual_size), OUTWEIGHS, (0, 1)),
    )
    images = [peer.weight * peer.record.count_images() for peer in peers]
    return float(np.average(levels, weights=images))


def _compare(rows: SiteRows, peer: Factor, scales: Floats) -> tuple[float, float, float]:
    """Return the three statistics for a site and one peer, on the peer's classes."""
    rows = rows.select_rows(peer.counts[rows.labels] > 0)
    mean, target_mean = compute_means(peer)
    peer_rows, peer_targets = np.hsplit(centre_rows(peer), [len(mean)])
    peer_rows = peer_rows * scales
    inverse = np.linalg.pinv(peer_targets, RANK_TOLERANCE)
    slopes = inverse @ peer_rows
    targets = rows.targets - target_mean
    residuals = (rows.embeddings - mean) * scales - targets @ slopes
    # The images of one patient are not independent.
    patients = group_rows(rows.patients.tolist())
    sums = np.array([residuals[own].sum(0) for own in patients])
    chance = np.square(sums).sum()
    if not chance:
        return 0.0, 0.0, 0.0
    # The error of the peer's model inflates the variance of each residual, and that of their sum.
    images = peer.counts.sum(dtype=np.float64)
    leverages = targets @ inverse
    of_each = 1 + 1 / images + np.square(leverages).sum(1).mean()
    of_sum = 1 + len(targets) * (1 / images + np.square(leverages.mean(0)).sum())
    shift = np.square(residuals.sum(0)).sum() / chance * of_each / of_sum
    # Each of the peer's images has pulled the directions towards its own noise. The peer's targets
    # therefore seem further apart along them than those of any other site.
    directions = peer_rows.T @ peer_targets
    errors = residuals @ directions + chance / of_each / len(targets) * targets
    within = peer_rows - peer_targets @ slopes
    along = within @ directions
    inflation = of_sum * chance / np.square(residuals).sum()
    covariance = along.T @ along / max(images - np.count_nonzero(peer.counts), 1.0)
    mismatch = _test_errors(errors, targets, inflation * covariance)
    # The same errors along the peer's ridge head, with the same correction for its noise.
    solver = FactoredScatter(within).make_solver(np.full(len(mean), float(len(mean))))
    noise = np.square(solver.whiten(sums)).sum() / of_each / len(targets)
    head_errors = residuals @ solver.solve(directions) + noise * targets
    shortfalls = -(head_errors * targets).sum(1)
    return shift, mismatch, _test_sum(np.array([shortfalls[own].sum() for own in patients]))


def _test_sum(values: Floats) -> float:
    """Return the sum of independent `values` in standard errors, if their mean is 0 by chance."""
    return float(values.sum() / np.linalg.norm(values)) if values.any() else 0.0


def _test_errors(errors: Floats, targets: Floats, covariance: Floats) -> float:
    """Return the standardised chi-squared value of what `targets` and a constant explain.

    Args:
        errors: [N, outputs], whose rows have the `covariance` and the mean 0 by chance
    """
    design = np.column_stack((np.ones(len(targets)), targets))
    coefficients, _, rank, _ = np.linalg.lstsq(design, errors, RANK_TOLERANCE)
    values, vectors = np.linalg.eigh(covariance)
    is_kept = values > RANK_TOLERANCE * np.abs(values).max()
    explained = np.square(design @ coefficients @ vectors[:, is_kept]) / values[is_kept]
    freedom = int(rank * is_kept.sum())
    return float((explained.sum() - freedom) / np.sqrt(2 * max(freedom, 1)))
