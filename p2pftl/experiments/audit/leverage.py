"""The leverage x^T G^-1 x of an image x under a sum G of outer products.

It is at most 1 for an image in G, and huge outside the span of those images.
"""

from __future__ import annotations

import numpy as np

from p2pftl.learning.lda.projection import Floats

RIDGE = 1e-8  # times the mean eigenvalue: below the rounding errors of float32
REFERENCE_SHRINK = 0.003


def whiten(products: Floats) -> Floats:
    """Return W with W W^T = |G|^-1; a difference, or noise, gives negative eigenvalues."""
    values, vectors = np.linalg.eigh(products)
    return np.asarray(vectors / np.sqrt(np.abs(values) + (RIDGE * np.abs(values).mean() or 1.0)))


def whiten_reference(features: Floats) -> Floats:
    """Return `whiten` for images [images, width] that stand for all, though they may be few."""
    products = features.T @ features
    diagonal = np.diag(products) + REFERENCE_SHRINK * np.diag(products).mean()
    return whiten(products + np.diag(REFERENCE_SHRINK * diagonal))


def compute_log_leverage(features: Floats, whitening: Floats) -> Floats:
    """Return the logarithm of the leverage [images] of features [images, width]."""
    return np.asarray(np.log(np.square(features @ whitening).sum(1) + np.finfo(float).tiny))
