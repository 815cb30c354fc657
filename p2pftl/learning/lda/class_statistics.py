"""Additive class statistics of embeddings, and the closed-form head (LDA) from them.

They are stored as one vector: [sum per class, classes x width | sum of outer products, upper
triangle, width (width + 1) / 2 | images per class].

This module imports no torch.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Hashable, Sequence
from typing import Any, Literal, TypeVar

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import ParameterLayout, Vector

ShrinkageTarget = Literal["identity", "diagonal"]
ABSENT_CLASS_BIAS = -1e6  # bias of a class without images
INVERSE_TEMPERATURES = 2.0 ** (np.arange(-40, 5) / 4)
"""Factors on the logits that calibration chooses from."""
CALIBRATION_FOLDS = 3
SHRINK, FEW_IMAGES_SHRINK = 0.3, 0.9  # with many more images than features, and with fewer
Moments = tuple[npt.NDArray[np.float64], npt.NDArray[np.float64], npt.NDArray[np.float64]]
"""Sums [classes, width], outer products [width, width] and counts [classes]."""
T = TypeVar("T")
_CHUNK_ROWS = 4096  # whole studies have so many slices that a copy of all would count
_MAX_RESULTS = 1024
_results: dict[Hashable, Any] = {}


def get_statistics_shapes(classes: int, width: int) -> tuple[tuple[int, ...], ...]:
    """Return the shapes of the three parts of the statistics."""
    return (classes, width), (width * (width + 1) // 2,), (classes,)


def compute_class_statistics(
    embeddings: npt.NDArray[np.float64],
    labels: npt.NDArray[np.int64],
    classes: int,
    selected: npt.NDArray[np.bool_] | None = None,
) -> Vector:
    """Return the statistics of images with embeddings [images, width] and labels [images].

    Args:
        selected: which images count, [images]; by default all
    """
    rows = np.arange(len(labels)) if selected is None else np.flatnonzero(selected)
    counts = np.bincount(labels[rows], minlength=classes)
    width = embeddings.shape[1]
    sums = np.zeros((classes, width))
    products = np.zeros((width, width))
    for part in np.split(rows, range(_CHUNK_ROWS, len(rows), _CHUNK_ROWS)):
        own = embeddings[part]
        own_labels = labels[part]
        sums += np.stack([own[own_labels == label].sum(0) for label in range(classes)])
        products += own.T @ own
    upper = products[_mask_upper(width)]
    return np.concatenate((sums.ravel(), upper, counts)).astype(np.float32)


def get_class_counts(statistics: Vector, classes: int) -> Vector:
    """Return the images per class [classes] in the statistics, weighted as they were merged."""
    return statistics[-classes:]


def fit_linear_discriminant(
    statistics: Vector, classes: int, shrink: float | None, towards: ShrinkageTarget = "identity"
) -> tuple[Vector, Vector]:
    """Return weight [classes, width] and bias [classes] of the LDA head.

    All classes have the same prior probability. Logits are log densities up to a constant: w_c =
    S^-1 m_c, b_c = -m_c^T S^-1 m_c / 2, with m_c the mean of class c and S = (1 - shrink) W +
    shrink T, W the covariance within classes (Fisher 1936). T is tr(W) / width I (Friedman 1989),
    or with "diagonal" the diagonal of W, for embeddings whose elements have different variances
    (Schaefer and Strimmer 2005, target D). Given `shrink`, the statistics' scale is irrelevant.

    Args:
        statistics: see the module
        classes: number of classes; one without images is never predicted
        shrink: shrinkage of the covariance, 0 to 1; None: the more, the fewer images there are
    """
    _, products, counts = moments = unpack_statistics(statistics, classes)
    width = len(products)
    present = counts > 0
    if shrink is None:  # by the rarest class: the negative slices of whole studies are much alike
        features_per_image = width / (counts[present].min() * present.sum())
        shrink = max(SHRINK, FEW_IMAGES_SHRINK * min(1.0, features_per_image))
    means, within = compute_scatter(moments)
    within /= counts.sum()
    if np.trace(within) / width > 1e-12 * np.trace(products) / counts.sum():
        target = get_shrinkage_target(within, towards)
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


def compute_scatter(moments: Moments) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.float64]]:
    """Return the class means [classes, width] and the scatter within classes [width, width]."""
    sums, products, counts = moments
    means = np.divide(sums, counts[:, None], out=np.zeros_like(sums), where=counts[:, None] > 0)
    return means, products - (means.T * counts) @ means


def get_shrinkage_target(
    covariance: npt.NDArray[np.float64], towards: ShrinkageTarget
) -> npt.NDArray[np.float64]:
    """Return the diagonal [width] that a covariance is shrunk towards."""
    mean_variance = np.trace(covariance) / len(covariance)
    # An element that hardly varies must not outweigh all others.
    diagonal = np.maximum(np.diag(covariance), 1e-3 * mean_variance)
    return diagonal if towards == "diagonal" else np.full(len(covariance), mean_variance)


def sum_log_losses(
    logits: npt.NDArray[np.float64], labels: npt.NDArray[np.int64], *, smooth: bool = False
) -> npt.NDArray[np.float64]:
    """Return, by class, the number of images and their log loss at each inverse temperature.

    These add up over sites. Images of a class that the head does not know are left out.

    Args:
        logits: of held-out images, [images, classes]
        smooth: whether a share of 2 / (n + 2) of the label of each of a class's n images goes to
            all classes alike (Platt 1999), so that few images that are all right give no certainty

    Returns:
        [classes, 1 + len(INVERSE_TEMPERATURES)]
    """
    true = logits[np.arange(len(labels)), labels]
    margins = (logits - true[:, None])[..., None] * INVERSE_TEMPERATURES
    is_known = logits > ABSENT_CLASS_BIAS
    losses = np.logaddexp.reduce(np.where(is_known[..., None], margins, -np.inf), 1)
    if smooth:
        shares = 2 / (np.bincount(labels)[labels] + 2) / np.maximum(is_known.sum(1), 1)
        losses -= shares[:, None] * (margins * is_known[..., None]).sum(1)
    rows = np.column_stack((np.ones(len(labels)), losses))
    is_scored = (true > ABSENT_CLASS_BIAS) & (is_known.sum(1) > 1)
    return np.stack([rows[is_scored & (labels == k)].sum(0) for k in range(logits.shape[1])])


def choose_temperature(losses: Sequence[Vector]) -> float:
    """Return the temperature with the least log loss, all classes weighted alike (Guo et al. 2017).

    It is 1 unless two classes have held-out images.

    Args:
        losses: of each site, see `sum_log_losses`; impossible ones are left out
    """
    valid = [site for site in losses if np.isfinite(site).all() and (site >= 0).all()]
    total = np.array(valid, np.float64).sum(0) if valid else np.zeros((0, 1))
    total = total[total[:, 0] >= 1]
    if len(total) < 2:
        return 1.0
    return float(1 / INVERSE_TEMPERATURES[(total[:, 1:] / total[:, :1]).sum(0).argmin()])


def apply_temperature(statistics: Vector, classes: int, temperature: float) -> Vector:
    """Return statistics whose LDA logits are those of `statistics` divided by `temperature`.

    That is the same as a covariance within classes which is so many times as large.
    """
    if temperature == 1:
        return statistics
    sums, products, counts = moments = unpack_statistics(statistics, classes)
    products += (temperature - 1) * compute_scatter(moments)[1]
    upper = products[_mask_upper(len(products))]
    return np.concatenate((sums.ravel(), upper, counts)).astype(np.float32)


def set_head_from_statistics(
    model: Vector,
    statistics: Vector,
    layout: ParameterLayout,
    shrink: float | None,
    towards: ShrinkageTarget = "identity",
) -> Vector:
    """Return `model` [layout.size] with the classifier of the statistics as its last layer.

    The model does not change if `solve_statistics` finds none.

    Args:
        statistics: class statistics, see the module
        layout: layout of the model; its last two tensors are the weight [classes, width], or
            [classes, width, 1, 1], and the bias [classes]
        shrink: see `fit_linear_discriminant`
        towards: see `fit_linear_discriminant`
    """
    head = solve_statistics(statistics, layout.shapes[-1][0], shrink, towards)
    if head is None:
        return model
    return np.concatenate((model[: layout.spans[-2][0]], head[0].ravel(), head[1]))


def solve_statistics(
    statistics: Vector, classes: int, shrink: float | None, towards: ShrinkageTarget
) -> tuple[Vector, Vector] | None:
    """Return the result of `fit_linear_discriminant`, or None if there is no classifier.

    Statistics give none without a positive count, and those of an attacker need not give one.
    """
    if not (get_class_counts(statistics, classes) > 0).any():
        return None
    try:
        with np.errstate(all="ignore"):
            key = hashlib.sha256(statistics.tobytes()).digest(), classes, shrink, towards
            head = remember(key, fit_linear_discriminant, statistics, classes, shrink, towards)
    except np.linalg.LinAlgError:
        return None
    return head if all(np.isfinite(part).all() for part in head) else None


def remember(key: Hashable, compute: Callable[..., T], *arguments: object) -> T:
    """Return `compute(*arguments)`, once for each key: all twins hold the same statistics."""
    result: T | None = _results.get((compute, key))
    if result is None:
        if len(_results) >= _MAX_RESULTS:
            _results.clear()
        result = _results[compute, key] = compute(*arguments)
    return result


def unpack_statistics(statistics: npt.NDArray[np.floating], classes: int) -> Moments:
    """Return the parts of the statistics in float64."""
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


def get_last_weight_shape(layout: ParameterLayout) -> tuple[int, ...]:
    """Return the shape of the last weight: [classes, width], or [classes, width, 1, 1]."""
    return [shape for shape in layout.shapes if len(shape) > 1][-1]
