"""Class statistics with patient-level differential privacy, and the head fitted to them.

Exact class statistics can reveal single patients. Noise hides a patient only if the patient's
influence is bounded. So each embedding is projected (see `projection`) and scaled to a unit vector
u, and each patient contributes the vector

    [sums of u by class | upper triangle of the sum of u u^T | images by class].

Each part is multiplied by the square root of its fraction of the privacy budget, and the whole
vector is clipped to length 1. Adding or removing a patient therefore changes the sum over patients
by at most 1 in L2 norm, whatever the network and the projection are. A release is that sum plus
Gaussian noise (see `privacy.gaussian`), followed by the variance of the noise.

For example, a patient with one image has the squared length 0.55 + 0.4 + 0.05 = 1 and is not
clipped. A patient with two identical images has length 2 and is halved. If three twins each add
noise with standard deviation 2, the sum of their releases ends with the variance 12, from which
`fit_shared_head` chooses its regularisation.

This module imports no torch.
"""

import math
from functools import cache

import numpy as np

from p2pftl.learning.lda.class_statistics import (
    Moments,
    get_statistics_shapes,
    unpack_statistics,
)
from p2pftl.learning.lda.projection import Floats, Projection
from p2pftl.learning.lda.ridge import LinearHead
from p2pftl.learning.lda.site_rows import Labels
from p2pftl.learning.privacy.gaussian import add_noise

# Fractions of the privacy budget for the three parts. They add up to 1.
SUM_SHARE = 0.55
PRODUCT_SHARE = 0.4
COUNT_SHARE = 0.05
RIDGE_PER_IMAGE = 0.1  # times the mean eigenvalue of the products
RIDGE_PER_NOISE = 3.0  # times half the largest eigenvalue of the noise in the products


def get_noisy_statistics_shapes(classes: int, axes: int) -> tuple[tuple[int, ...], ...]:
    """Return the shapes of the noisy statistics: sums, outer products, counts, noise variance."""
    return *get_statistics_shapes(classes, axes), (1,)


def project_to_sphere(embeddings: Floats, projection: Projection) -> Floats:
    """Project embeddings and scale them to unit vectors [images, axes].

    An image with a non-finite result becomes the zero vector. An attacker could otherwise choose
    weights that overflow for one particular image, which no noise would hide.
    """
    with np.errstate(all="ignore"):
        projected = projection.project(embeddings)
        units = projected / np.linalg.norm(projected, axis=1, keepdims=True)
        is_sound = np.abs(np.linalg.norm(units, axis=1) - 1) < 1e-9
    return np.where(is_sound[:, None], units, 0.0)


def sum_clipped_statistics(units: Floats, labels: Labels, patients: Labels, classes: int) -> Floats:
    """Clip each patient's class statistics to L2 norm 1, and sum them over the patients.

    Each array has one row per image.
    """
    indicators = np.eye(classes)[labels]
    factors = np.ones(len(labels))
    for patient in np.unique(patients):
        rows = patients == patient
        images = units[rows]
        one_hot = indicators[rows]
        # U^T U and U U^T have the same Frobenius norm, so compute the smaller matrix.
        gram = images.T @ images if len(images) > images.shape[1] else images @ images.T
        squared_norm = (
            SUM_SHARE * np.square(one_hot.T @ images).sum()
            + PRODUCT_SHARE * np.square(gram).sum()
            + COUNT_SHARE * np.square(one_hot.sum(0)).sum()
        )
        factors[rows] = 1 / max(1.0, math.sqrt(squared_norm))
    # Sum over all images, each weighted by its patient's clipping factor.
    axes = units.shape[1]
    sums = (indicators.T * factors) @ units
    products = (units.T * factors) @ units
    plain = np.concatenate((sums.ravel(), products[np.triu_indices(axes)], factors @ indicators))
    return plain * _compute_scales(classes, axes)


def make_release(clipped: Floats, noise: float, generator: np.random.Generator | None) -> Floats:
    """Add Gaussian noise to the clipped statistics, and append the noise variance."""
    return np.append(add_noise(clipped, noise, generator), noise**2)


def unpack_noisy_statistics(total: Floats, classes: int, axes: int) -> Moments:
    """Split summed noisy statistics into unscaled class sums, outer products and counts."""
    return unpack_statistics(total[:-1] / _compute_scales(classes, axes), classes)


def fit_shared_head(total: Floats, classes: int, axes: int) -> LinearHead:
    """Fit an LDA head with equal priors to the sum of the twins' noisy class statistics.

    The head takes projected unit vectors as input. It uses the total scatter, which noise disturbs
    less than the scatter within classes. Negative eigenvalues are set to 0, and a ridge that grows
    with the noise is added.
    """
    sums, _, counts = unpack_noisy_statistics(total, classes, axes)
    means = sums / np.maximum(counts, 1.0)[:, None]
    values, vectors, ridge = _decompose_scatter(total, classes, axes)
    weight = (means @ vectors / (values + ridge)) @ vectors.T
    bias = -0.5 * (weight * means).sum(1)
    return weight - weight.mean(0), bias - bias.mean()


def fit_public_head(total: Floats, classes: int, projection: Projection) -> LinearHead:
    """Fit the shared head as a linear layer on raw embeddings, without any site's own data.

    The result depends only on the total and the public projection, so it has the total's privacy
    guarantee. A site centres and scales the shared head on its patients. Here, both steps use the
    total. The difference of two logits has a standard deviation of roughly 1.

    Returns:
        The weight [classes, width] and the bias [classes].
    """
    width, axes = projection.matrix.shape
    weight, bias = fit_shared_head(total, classes, axes)
    values, vectors, ridge = _decompose_scatter(total, classes, axes)
    counts = np.maximum(unpack_noisy_statistics(total, classes, axes)[2], 1.0)
    # Noise lengthens the mean of a rare class most, which would then hardly ever be predicted.
    mean_variances = total[-1] / SUM_SHARE / counts**2
    bias = bias + 0.5 * mean_variances * (1 / (values + ridge)).sum()
    logit_variances = np.square(weight @ vectors) @ values / counts.sum()
    spread = math.sqrt(2 * logit_variances.sum() / (classes - 1)) or 1.0
    head = weight / spread, (bias - bias.mean()) / spread
    return unproject_head(head, projection, np.empty((0, width)))


def _decompose_scatter(total: Floats, classes: int, axes: int) -> tuple[Floats, Floats, float]:
    """Return the total scatter's eigenvalues (at least 0), its eigenvectors, and the ridge."""
    sums, products, counts = unpack_noisy_statistics(total, classes, axes)
    images = np.maximum(counts, 1.0).sum()
    values, vectors = np.linalg.eigh(products - np.outer(sums.sum(0), sums.sum(0)) / images)
    noise = math.sqrt(max(total[-1], 0.0) * axes / (2 * PRODUCT_SHARE))
    ridge = RIDGE_PER_IMAGE * images / axes + RIDGE_PER_NOISE * noise
    return np.maximum(values, 0.0), vectors, ridge


def unproject_head(head: LinearHead, projection: Projection, embeddings: Floats) -> LinearHead:
    """Convert a head for projected unit vectors into a linear layer on raw embeddings.

    A linear layer cannot scale each image to length 1, so all are divided by the mean length of
    the site's `embeddings` [images, width]; without any, by that of the public images.
    """
    lengths = np.linalg.norm(projection.project(embeddings), axis=1)
    weight = head[0] @ projection.matrix.T / (lengths.mean() if lengths.any() else 1.0)
    return weight, head[1] - weight @ projection.mean


@cache
def _compute_scales(classes: int, axes: int) -> Floats:
    """Return the factors that scale the class statistics before privacy noise is added.

    An off-diagonal element counts twice, because it stands for two entries of a symmetric matrix.
    """
    rows, columns = np.triu_indices(axes)
    products = np.where(rows == columns, PRODUCT_SHARE, 2 * PRODUCT_SHARE)
    shares = (np.full(classes * axes, SUM_SHARE), products, np.full(classes, COUNT_SHARE))
    return np.asarray(np.sqrt(np.concatenate(shares)))
