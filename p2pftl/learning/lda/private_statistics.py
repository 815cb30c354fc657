"""Class statistics with differential privacy for each patient, and the head from them.

Every image is projected and scaled to length 1: u. A patient's vector is

    [sums of u by class | upper triangle of the sum of u u^T | images by class],

each part times the root of its share of the budget, and clipped to length 1. So adding or removing
a patient changes the sum by at most 1, whatever the network and the projection are. A release is
that sum with noise, followed by the variance of the noise. Releases add up.

This module imports no torch.
"""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt

from p2pftl.learning.lda.class_statistics import (
    Moments,
    compute_class_statistics,
    fit_linear_discriminant,
    get_statistics_shapes,
    unpack_statistics,
)
from p2pftl.learning.lda.projection import Floats, Projection
from p2pftl.learning.privacy.gaussian import add_noise

Labels = npt.NDArray[np.int64]
LinearHead = tuple[Floats, Floats]
"""Weight [classes, width] and bias [classes]."""

SUM_SHARE = 0.55
PRODUCT_SHARE = 0.4
COUNT_SHARE = 0.05
RIDGE_PER_IMAGE = 0.1  # times the mean eigenvalue of the products
RIDGE_PER_NOISE = 3.0  # times half the largest eigenvalue of the noise in the products


def get_release_shapes(classes: int, axes: int) -> tuple[tuple[int, ...], ...]:
    """Return the shapes of the four parts of a release."""
    return *get_statistics_shapes(classes, axes), (1,)


def project_to_sphere(embeddings: Floats, projection: Projection) -> Floats:
    """Return u [images, axes], of length 1; 0 for an image that gives no finite numbers.

    Weights can be chosen to overflow for one image, which would show through any noise.
    """
    with np.errstate(all="ignore"):
        projected = projection.apply(embeddings)
        units = projected / np.linalg.norm(projected, axis=1, keepdims=True)
        is_sound = np.abs(np.linalg.norm(units, axis=1) - 1) < 1e-9
    return np.where(is_sound[:, None], units, 0.0)


def sum_clipped(units: Floats, labels: Labels, patients: Labels, classes: int) -> Floats:
    """Return the sum of the patients' clipped vectors; each argument has a row for each image."""
    indicators = np.eye(classes)[labels]
    factors = np.ones(len(labels))
    for patient in np.unique(patients):
        rows = patients == patient
        own = units[rows]
        marks = indicators[rows]
        square = (
            SUM_SHARE * np.square(marks.T @ own).sum()
            + PRODUCT_SHARE
            * np.square(own.T @ own if len(own) > own.shape[1] else own @ own.T).sum()
            + COUNT_SHARE * np.square(marks.sum(0)).sum()
        )
        factors[rows] = 1 / max(1.0, math.sqrt(square))
    axes = units.shape[1]
    sums = (indicators.T * factors) @ units
    products = (units.T * factors) @ units
    plain = np.concatenate((sums.ravel(), products[np.triu_indices(axes)], factors @ indicators))
    return plain * _compute_scales(classes, axes)


def make_release(clipped: Floats, noise: float, generator: np.random.Generator | None) -> Floats:
    """Return the result of `sum_clipped` with noise, and its variance; see `add_noise`."""
    return np.append(add_noise(clipped, noise, generator), noise**2)


def unpack_release(total: Floats, classes: int, axes: int) -> Moments:
    """Return the statistics of u in a sum of releases, without the factors of the budget."""
    return unpack_statistics(total[:-1] / _compute_scales(classes, axes), classes)


def fit_shared_head(total: Floats, classes: int, axes: int) -> LinearHead:
    """Return the discriminant for u, with equal priors, from a sum of releases.

    It uses the scatter of all images about their common mean, which the noise disturbs less than
    that within classes. Negative eigenvalues are set to 0, and a ridge that grows with the noise
    is added.
    """
    sums, products, counts = unpack_release(total, classes, axes)
    counts = np.maximum(counts, 1.0)
    means = sums / counts[:, None]
    images = counts.sum()
    values, vectors = np.linalg.eigh(products - np.outer(sums.sum(0), sums.sum(0)) / images)
    noise = math.sqrt(max(total[-1], 0.0) * axes / (2 * PRODUCT_SHARE))
    ridge = RIDGE_PER_IMAGE * images / axes + RIDGE_PER_NOISE * noise
    weight = (means @ vectors / (np.maximum(values, 0.0) + ridge)) @ vectors.T
    bias = -0.5 * (weight * means).sum(1)
    return weight - weight.mean(0), bias - bias.mean()


def unproject_head(head: LinearHead, projection: Projection, embeddings: Floats) -> LinearHead:
    """Return a head for u as a linear layer on the embeddings.

    A linear layer cannot scale each image to length 1, so all are divided by the mean length of
    the site's `embeddings` [images, width]; without any, by that of the public images.
    """
    lengths = np.linalg.norm(projection.apply(embeddings), axis=1)
    weight = head[0] @ projection.matrix.T / (lengths.mean() if lengths.any() else 1.0)
    return weight, head[1] - weight @ projection.mean


def fit_own_head(
    embeddings: Floats, labels: Labels, classes: int, selected: npt.NDArray[np.bool_] | None = None
) -> LinearHead | None:
    """Return the site's own LDA, with logit 0 for classes that it lacks; None for one class.

    Args:
        selected: which images count, [images]; by default all
    """
    counts = np.bincount(labels, selected, minlength=classes)
    if (is_present := counts > 0).sum() < 2:
        return None
    statistics = compute_class_statistics(embeddings, labels, classes, selected)
    weight, bias = fit_linear_discriminant(statistics, classes, None, "diagonal")
    return weight.astype(np.float64) * is_present[:, None], bias.astype(np.float64) * is_present


def blend_heads(
    heads: list[LinearHead],
    embeddings: Floats,
    labels: Labels,
    selected: npt.NDArray[np.bool_] | slice = slice(None),
) -> LinearHead:
    """Return the sum of heads, each divided by the spread of its logits on the site's images.

    If the site has all classes, their means give the bias: strong noise can shift that of the
    shared head so far that one class is always predicted.
    """
    weight = np.zeros_like(heads[0][0])
    bias = np.zeros_like(heads[0][1])
    labels = labels[selected]
    for one in heads:
        spread = math.sqrt((embeddings @ one[0].T)[selected].var(0).mean()) if len(labels) else 0.0
        weight = weight + one[0] / (spread or 1.0)
        bias = bias + one[1] / (spread or 1.0)
    if len(np.unique(labels)) == len(weight):
        logits = (embeddings @ weight.T)[selected]
        means = np.stack([logits[labels == label].mean(0) for label in range(len(weight))])
        bias = -0.5 * (means.diagonal() + means.mean(0))
    return weight, bias


def _compute_scales(classes: int, axes: int) -> Floats:
    """Return the factor on each element; one above the diagonal stands for two products."""
    rows, columns = np.triu_indices(axes)
    products = np.where(rows == columns, PRODUCT_SHARE, 2 * PRODUCT_SHARE)
    shares = (np.full(classes * axes, SUM_SHARE), products, np.full(classes, COUNT_SHARE))
    return np.asarray(np.sqrt(np.concatenate(shares)))
