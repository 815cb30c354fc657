"""Additive class statistics of embeddings, and the closed-form head (LDA) from them.

They are stored as one vector: [sum per class, classes x width | sum of outer products, upper
triangle, width (width + 1) / 2 | images per class].

This module imports no torch.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Hashable
from typing import Literal

import numpy as np
import numpy.typing as npt

from p2pftl.params import ParameterLayout, Vector

ShrinkageTarget = Literal["identity", "diagonal"]
HeadSolver = Callable[[Vector, int, float, ShrinkageTarget], tuple[Vector, Vector]]
ABSENT_CLASS_BIAS = -1e6  # bias of a class without images
RIDGE_TEMPERATURE = 0.1
_MAX_HEADS = 256
_heads: dict[Hashable, tuple[Vector, Vector]] = {}


def get_statistics_shapes(classes: int, width: int) -> tuple[tuple[int, ...], ...]:
    """Return the shapes of the three parts of the statistics."""
    return (classes, width), (width * (width + 1) // 2,), (classes,)


def compute_class_statistics(
    embeddings: npt.NDArray[np.float64],
    labels: npt.NDArray[np.int64],
    classes: int,
    min_images: int,
) -> Vector:
    """Return the statistics of some images.

    Args:
        embeddings: [images, width]
        labels: class of each image, [images]
        min_images: a class with fewer images is left out
    """
    counts = np.bincount(labels, minlength=classes)
    counts[counts < min_images] = 0
    chosen = counts[labels] > 0
    embeddings, labels = embeddings[chosen], labels[chosen]
    sums = np.stack([embeddings[labels == label].sum(0) for label in range(classes)])
    products = embeddings.T @ embeddings
    upper = products[_mask_upper(len(products))]
    return np.concatenate((sums.ravel(), upper, counts)).astype(np.float32)


def get_class_counts(statistics: Vector, classes: int) -> Vector:
    """Return the images per class [classes] in the statistics, weighted as they were merged."""
    return statistics[-classes:]


def fit_linear_discriminant(
    statistics: Vector, classes: int, shrink: float, towards: ShrinkageTarget = "identity"
) -> tuple[Vector, Vector]:
    """Return weight [classes, width] and bias [classes] of the LDA head.

    All classes have the same prior probability. Logits are log densities up to a constant: w_c =
    S^-1 m_c, b_c = -m_c^T S^-1 m_c / 2, with m_c the mean of class c and S = (1 - shrink) W +
    shrink T, W the covariance within classes (Fisher 1936). T is tr(W) / width I (Friedman 1989),
    or with "diagonal" the diagonal of W, for embeddings whose elements have different variances
    (Schaefer and Strimmer 2005, target D). The scale of the statistics does not matter.

    Args:
        statistics: see the module
        classes: number of classes; one without images is never predicted
        shrink: shrinkage of the covariance, 0 to 1
    """
    sums, products, counts = _unpack_statistics(statistics, classes)
    width, present = len(products), counts > 0
    means = np.divide(sums, counts[:, None], out=np.zeros_like(sums), where=present[:, None])
    within = (products - (means.T * counts) @ means) / counts.sum()
    mean_variance = np.trace(within) / width
    if mean_variance > 1e-12 * np.trace(products) / counts.sum():
        target = np.full(width, mean_variance)
        if towards == "diagonal":
            # An element that hardly varies must not outweigh all others.
            target = np.maximum(np.diag(within), 1e-3 * mean_variance)
        within *= 1 - shrink
        within[np.diag_indices(width)] += shrink * target
    else:  # only rounding errors: the identity gives the nearest mean
        within = np.eye(width)
    weight = np.linalg.solve(within, means.T).T
    bias = -0.5 * (weight * means).sum(1)
    # What all classes have in common can be 1e5, and would leave float32 few digits for the rest.
    weight[present] -= weight[present].mean(0)
    bias = np.where(present, bias - bias[present].mean(), ABSENT_CLASS_BIAS)
    return weight.astype(np.float32), bias.astype(np.float32)


def fit_ridge_regression(
    statistics: Vector, classes: int, penalty: float, towards: ShrinkageTarget = "identity"
) -> tuple[Vector, Vector]:
    """Return weight [classes, width] and bias [classes] of the ridge regression of the classes.

    It minimises sum_i |W x_i + b - y_i|^2 + penalty m |W|^2, y_i one-hot and m the sum of |x_i|^2 /
    width (Fani et al. 2024, eq. 3, with a bias that is free). Outputs near 0 and 1 are no logits:
    they are divided by a temperature of 0.1, so that a softmax of them can be trained on. The scale
    of the statistics does not matter.
    """
    sums, products, counts = _unpack_statistics(statistics, classes)
    mean, images = sums.sum(0) / counts.sum(), counts.sum()
    centred = products - images * np.outer(mean, mean)
    targets = sums - np.outer(counts, mean)
    penalties = penalty * np.trace(products) / len(products) * np.eye(len(products))
    weight = np.linalg.solve(centred + penalties, targets.T).T / RIDGE_TEMPERATURE
    bias = counts / images / RIDGE_TEMPERATURE - weight @ mean
    bias[counts == 0] = ABSENT_CLASS_BIAS
    return weight.astype(np.float32), bias.astype(np.float32)


def set_head_from_statistics(
    model: Vector,
    statistics: Vector,
    layout: ParameterLayout,
    shrink: float,
    towards: ShrinkageTarget = "identity",
    solve: HeadSolver = fit_linear_discriminant,
) -> Vector:
    """Return `model` [layout.size] with the classifier of the statistics as its last layer.

    The model does not change if the statistics are empty, or give no classifier: those of real
    images always do, those of an attacker need not.

    Args:
        statistics: class statistics, see the module
        layout: layout of the model; its last two tensors are the weight [classes, width], or
            [classes, width, 1, 1], and the bias [classes]
        shrink: see `fit_linear_discriminant`
        towards: see `fit_linear_discriminant`
        solve: computes weight and bias
    """
    classes = layout.shapes[-1][0]
    if not get_class_counts(statistics, classes).any():
        return model
    try:
        with np.errstate(all="ignore"):
            weight, bias = _solve_once(solve, statistics, classes, shrink, towards)
    except np.linalg.LinAlgError:
        return model
    if not (np.isfinite(weight).all() and np.isfinite(bias).all()):
        return model
    start, _ = layout.spans[-2]
    return np.concatenate((model[:start], weight.ravel(), bias))


def _solve_once(
    solve: HeadSolver, statistics: Vector, classes: int, shrink: float, towards: ShrinkageTarget
) -> tuple[Vector, Vector]:
    """Return the result of `solve`, remembered: a model is scored, probed and saved with it."""
    key = solve, hashlib.sha256(statistics.tobytes()).digest(), classes, shrink, towards
    if (head := _heads.get(key)) is None:
        if len(_heads) >= _MAX_HEADS:
            _heads.clear()
        head = _heads[key] = solve(statistics, classes, shrink, towards)
    return head


def _unpack_statistics(
    statistics: Vector, classes: int
) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.float64], npt.NDArray[np.float64]]:
    """Return sums [classes, width], outer products [width, width] and counts [classes]."""
    values: npt.NDArray[np.float64] = statistics.astype(np.float64)
    width = _solve_width(len(values) - classes, classes)
    products = np.zeros((width, width))
    upper = _mask_upper(width)
    products[upper] = products.T[upper] = values[classes * width : -classes]
    return values[: classes * width].reshape(classes, width), products, values[-classes:]


def _mask_upper(width: int) -> npt.NDArray[np.bool_]:
    """Return the upper triangle with the diagonal; a mask selects faster than indices do."""
    return ~np.tri(width, k=-1, dtype=np.bool_)


def _solve_width(size: int, classes: int) -> int:
    """Return the w for which classes w + w (w + 1) / 2 = size."""
    half = classes + 0.5
    return round(math.sqrt(half * half + 2 * size) - half)


def count_classes(layout: ParameterLayout) -> int:
    """Return the number of classes of a model with this layout."""
    return _last_weight_shape(layout)[0]


def _last_weight_shape(layout: ParameterLayout) -> tuple[int, ...]:
    """Return the shape of the last weight: [classes, width], or [classes, width, 1, 1]."""
    return [shape for shape in layout.shapes if len(shape) > 1][-1]
