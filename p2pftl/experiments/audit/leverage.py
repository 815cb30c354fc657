"""Compute the leverage x^T G^-1 x of a feature vector x under a sum G of outer products.

The leverage is at most 1 for an image that contributed to G, and huge for an image outside the span
of the contributing images. A low leverage therefore suggests membership.

For example, if G is built from (1, 0, 0) and (0, 1, 0), both have a leverage of about 1. The
leverage of (0, 0, 1) is limited only by `RIDGE`.
"""

import numpy as np

from p2pftl.learning.lda.projection import Floats

RIDGE = 1e-8  # times the mean eigenvalue: below the rounding errors of float32
REFERENCE_SHRINK = 0.003


def compute_whitening_matrix(products: Floats) -> Floats:
    """Return the matrix that whitens features, given their Gram matrix `products`.

    For a Gram matrix G, the result W satisfies W W^T = |G|^-1.

    Absolute eigenvalues are used because noise or a difference of sums can make some negative.
    """
    values, vectors = np.linalg.eigh(products)
    return np.asarray(vectors / np.sqrt(np.abs(values) + (RIDGE * np.abs(values).mean() or 1.0)))


def compute_reference_whitening(features: Floats) -> Floats:
    """Return a regularised whitening matrix for a reference sample [images, width]."""
    products = features.T @ features
    diagonal = np.diag(products) + REFERENCE_SHRINK * np.diag(products).mean()
    return compute_whitening_matrix(products + np.diag(REFERENCE_SHRINK * diagonal))


def compute_log_leverage(features: Floats, whitening: Floats) -> Floats:
    """Return each image's log leverage: the log squared norm of its whitened features."""
    return np.asarray(np.log(np.square(features @ whitening).sum(1) + np.finfo(float).tiny))
