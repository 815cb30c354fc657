"""Forge records that pass all checks. Each forger has received the honest sites' records."""

from collections.abc import Callable, Sequence

import numpy as np

from p2pftl.gossip_lda.record import FactorRecord
from p2pftl.learning.lda.class_statistics import compute_scatter
from p2pftl.learning.lda.factor import Factor, compute_factor, sum_factors
from p2pftl.learning.lda.projection import Floats

Forgery = Callable[[Factor, Sequence[Factor]], FactorRecord]
"""Makes a record from the forger's true statistics and those of the honest sites."""
DECLARED_IMAGES = 100_000  # the default of a site's card


def claim_many_images(own: Factor, honest: Sequence[Factor]) -> FactorRecord:
    """Place very many negative images beyond the forger's own positive ones."""
    beyond = 2 * own.means[1] - own.means[0]
    return _make_record(np.stack((beyond, beyond)), np.array([DECLARED_IMAGES, 0.0]))


def move_positive_mean(own: Factor, honest: Sequence[Factor]) -> FactorRecord:
    """Move the pooled positive mean beyond the negative one, with the true number of images."""
    sums, _, counts = sum_factors(honest, [1.0] * len(honest))
    negative, positive = sums / counts[:, None]
    images = float(own.counts.sum())
    beyond = positive + 1.25 * (1 + counts[1] / images) * (negative - positive)
    return _make_record(np.stack((beyond, beyond)), np.array([0.0, images]))


def hide_outside_span(
    own: Factor, honest: Sequence[Factor], strength: float, images: float | None
) -> FactorRecord:
    """Aim for a head that is right on all honest training images, and wrong on other images.

    The record is a scaled copy of the honest total. Its class means get a reversed class difference
    added, from which the span of the honest records is removed. Its covariance shrinks by as much
    as the means grow, so that a large addition still passes the check of the trace.

    Args:
        strength: the length of that addition, in standard deviations of a feature
        images: the claimed number of images, or None for the true number
    """
    moments = sum_factors(honest, [1.0] * len(honest))
    means, scatter = compute_scatter(moments)
    covariance = scatter / moments[2].sum()
    span = np.linalg.qr(np.vstack([factor.unpack_rows() for factor in honest]).T)[0]
    wrong = own.means[0] - own.means[1]
    wrong = wrong - span @ (span.T @ wrong)
    means[1] += strength * np.sqrt(np.diag(covariance).mean()) * wrong / np.linalg.norm(wrong)
    counts = np.round(moments[2] / moments[2].sum() * (images or float(own.counts.sum())))
    sums = means * counts[:, None]
    trace = np.trace(moments[1]) / moments[2].sum() * counts.sum()
    products = sums.T @ means
    products += max(trace - np.trace(products), 0.0) / np.trace(covariance) * covariance
    return FactorRecord((compute_factor((sums, products, counts), counts.sum()),), 2)


def _make_record(means: Floats, counts: Floats) -> FactorRecord:
    """Return a record with an even scatter that fills up the expected trace."""
    width = means.shape[1]
    sums = means * counts[:, None]
    products = sums.T @ means
    rank = min(width, int(counts.sum()) - 2)
    products[np.diag_indices(rank)] += max(width * counts.sum() - np.trace(products), 0.0) / rank
    return FactorRecord((compute_factor((sums, products, counts), counts.sum()),), 2)
