"""Additive class statistics of embeddings, and the calibration of the head fitted to them.

Linear discriminant analysis (LDA) needs only the mean embedding of each class and the covariance
within classes. Both follow from sums over images. Twins with the same frozen backbone can therefore
add their sums and obtain the head that pooling their images would give, up to rounding.

The statistics are one float32 vector with three parts:

1. the sum of the embeddings of each class, classes x width values
2. the upper triangle of the sum of all outer products, width (width + 1) / 2 values
3. the number of images of each class

For example, with embeddings of width 1 and two classes:

    twin    class 0    class 1    sums     products    counts
    A       0, 2                  2, 0     4           2, 0
    B                  4          0, 4     16          0, 1
    C                  6          0, 6     36          0, 1
    total                         2, 10    56          2, 2

The class means are 1 and 5, the variance is (56 - 2 * 1^2 - 2 * 5^2) / 4 = 1, and the decision
boundary is at 3. No twin has both classes, so none could have found the boundary alone.

For regression, all images form one class and the value is appended to each embedding. The same
three parts then include the sums of the value, of its square and of its product with the embedding.

`ridge` fits the head. This module imports no torch.
"""

import hashlib
import math
from collections.abc import Callable, Hashable, Sequence
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import ParameterLayout, Vector

ShrinkageTarget = Literal["identity", "diagonal"]
ABSENT_CLASS_BIAS = -1e6  # bias of a class without images
INVERSE_TEMPERATURES = 2.0 ** (np.arange(-40, 5) / 4)
"""Factors on the logits that calibration chooses from."""
REGRESSION = 1
"""The number of classes in the statistics of a regression."""
Moments = tuple[npt.NDArray[np.float64], npt.NDArray[np.float64], npt.NDArray[np.float64]]
"""Sums [classes, width], outer products [width, width] and counts [classes]."""
CHUNK_ROWS = 4096  # limits the memory for copies, since whole studies have many slices
_MAX_RESULTS = 8192  # several for each of 1,000 twins
_results: dict[Hashable, Any] = {}


def get_statistics_shapes(classes: int, width: int) -> tuple[tuple[int, ...], ...]:
    """Return the shapes of the class sums, the packed outer products and the class counts."""
    return (classes, width), (width * (width + 1) // 2,), (classes,)


def compute_class_statistics(
    embeddings: npt.NDArray[np.float64],
    labels: npt.NDArray[np.int64],
    classes: int,
    selected: npt.NDArray[np.bool_] | None = None,
    weights: npt.NDArray[np.float64] | None = None,
) -> Vector:
    """Compute the LDA statistics as one vector. See `compute_moments` for the arguments."""
    return pack_statistics(compute_moments(embeddings, labels, classes, selected, weights))


def compute_moments(
    embeddings: npt.NDArray[np.float64],
    labels: npt.NDArray[np.int64],
    classes: int,
    selected: npt.NDArray[np.bool_] | None = None,
    weights: npt.NDArray[np.float64] | None = None,
) -> Moments:
    """Compute the LDA statistics from embeddings [images, width] and labels [images].

    Args:
        selected: mask of the images to include, [images]. The default is all images.
        weights: number of times that each image counts, [images]. The default is 1.
    """
    rows = np.arange(len(labels)) if selected is None else np.flatnonzero(selected)
    counts = np.bincount(labels[rows], None if weights is None else weights[rows], classes)
    width = embeddings.shape[1]
    sums = np.zeros((classes, width))
    products = np.zeros((width, width))
    for part in np.split(rows, range(CHUNK_ROWS, len(rows), CHUNK_ROWS)):
        chunk = embeddings[part]
        chunk_labels = labels[part]
        weighted = chunk
        if weights is not None:
            weighted = chunk * weights[part, None]
            chunk = chunk * np.sqrt(weights[part, None])
        sums += np.stack([weighted[chunk_labels == label].sum(0) for label in range(classes)])
        products += chunk.T @ chunk
    return sums, products, counts.astype(np.float64)


def pack_statistics(moments: Moments) -> Vector:
    """Join class sums, outer products and counts into one float32 vector."""
    sums, products, counts = moments
    upper = products[mask_upper(*products.shape)]
    return np.concatenate((sums.ravel(), upper, counts)).astype(np.float32)


def get_class_counts(statistics: Vector, classes: int) -> Vector:
    """Extract the (possibly weighted) number of images per class from the LDA statistics."""
    return statistics[-classes:]


def get_squares(statistics: Vector, classes: int) -> Vector:
    """Extract each feature's sum of squares [width] from the LDA statistics."""
    width = _solve_width(len(statistics) - classes, classes)
    row_lengths = np.arange(width, 0, -1)
    row_starts = np.cumsum(row_lengths) - row_lengths
    squares: Vector = statistics[classes * width + row_starts]
    return squares


def compute_scatter(moments: Moments) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.float64]]:
    """Return the class means [classes, width] and the scatter within classes [width, width]."""
    sums, products, counts = moments
    means = np.divide(sums, counts[:, None], out=np.zeros_like(sums), where=counts[:, None] > 0)
    return means, products - (means.T * counts) @ means


def get_shrinkage_target(
    variances: npt.NDArray[np.float64], towards: ShrinkageTarget
) -> npt.NDArray[np.float64]:
    """Return the diagonal [width] that a covariance with these variances is shrunk towards."""
    mean_variance = variances.mean()
    # An element that hardly varies must not outweigh all others.
    diagonal = np.maximum(variances, 1e-3 * mean_variance)
    return diagonal if towards == "diagonal" else np.full(len(variances), mean_variance)


def sum_log_losses(
    logits: npt.NDArray[np.float64], labels: npt.NDArray[np.int64], *, smooth: bool = False
) -> npt.NDArray[np.float64]:
    """Sum each class's log loss at several softmax temperatures, for calibrating the head.

    These add up over sites. Images of a class that the head does not know are left out.

    Args:
        logits: logits of held-out images, [images, classes]
        smooth: whether to apply label smoothing of 2 / (n + 2) to a class with n images (Platt
            1999), so that a few correct predictions do not lead to full confidence

    Returns:
        [classes, 1 + len(INVERSE_TEMPERATURES)]
    """
    true = logits[np.arange(len(labels)), labels]
    margins = (logits - true[:, None])[..., None] * INVERSE_TEMPERATURES
    is_known = logits > ABSENT_CLASS_BIAS / 2
    losses = np.logaddexp.reduce(np.where(is_known[..., None], margins, -np.inf), 1)
    if smooth:
        shares = 2 / (np.bincount(labels)[labels] + 2) / np.maximum(is_known.sum(1), 1)
        losses -= shares[:, None] * (margins * is_known[..., None]).sum(1)
    rows = np.column_stack((np.ones(len(labels)), losses))
    is_scored = (true > ABSENT_CLASS_BIAS / 2) & (is_known.sum(1) > 1)
    return np.stack([rows[is_scored & (labels == k)].sum(0) for k in range(logits.shape[1])])


def choose_temperature(losses: Sequence[Vector]) -> float:
    """Return the softmax temperature that minimises the class-balanced log loss.

    The result is 1 unless at least two classes have held-out images. See Guo et al. 2017,
    https://arxiv.org/abs/1706.04599.

    Args:
        losses: each site's result of `sum_log_losses`. Sites with negative or non-finite values are
            ignored.
    """
    curve = average_balanced_losses([*filter(are_valid_losses, losses)])
    return 1.0 if curve is None else float(1 / INVERSE_TEMPERATURES[curve.argmin()])


def are_valid_losses(losses: Vector) -> bool:
    """Return whether a site's result of `sum_log_losses` is finite and not negative."""
    return bool(np.isfinite(losses).all() and (losses >= 0).all())


def average_balanced_losses(losses: Sequence[Vector]) -> npt.NDArray[np.float64] | None:
    """Return the sites' class-balanced loss at each temperature, or None without two classes."""
    total = np.array(losses, np.float64).sum(0) if losses else np.zeros((0, 1))
    total = total[total[:, 0] >= 1]
    return (total[:, 1:] / total[:, :1]).mean(0) if len(total) >= 2 else None


def hash_arrays(*arrays: Any) -> bytes:
    """Return 16 bytes that identify the contents of arrays, as a key for `memoize_result`."""
    digest = hashlib.sha256()
    for array in arrays:
        digest.update(repr(array.shape).encode())
        digest.update(array.tobytes())
    return digest.digest()[:16]


def memoize_result[T](key: Hashable, compute: Callable[..., T], *arguments: object) -> T:
    """Return `compute(*arguments)`, memoised under `key`.

    Twins in one process often hold the same statistics, and can then share the result.
    """
    try:
        result: T = _results[compute, key]
    except KeyError:
        if len(_results) >= _MAX_RESULTS:
            _results.clear()
        result = _results[compute, key] = compute(*arguments)
    return result


def unpack_statistics(statistics: npt.NDArray[np.floating], classes: int) -> Moments:
    """Split a statistics vector into class sums, outer products and counts, in float64."""
    values: npt.NDArray[np.float64] = statistics.astype(np.float64)
    width = _solve_width(len(values) - classes, classes)
    products = np.zeros((width, width))
    upper = mask_upper(width, width)
    products[upper] = products.T[upper] = values[classes * width : -classes]
    return values[: classes * width].reshape(classes, width), products, values[-classes:]


def mask_upper(rows: int, width: int) -> npt.NDArray[np.bool_]:
    """Return a mask of the upper triangle and diagonal, which selects faster than indices."""
    return ~np.tri(rows, width, k=-1, dtype=np.bool_)


def _solve_width(size: int, classes: int) -> int:
    """Infer the embedding width from the number of values in the class sums and outer products."""
    half = classes + 0.5
    return round(math.sqrt(half * half + 2 * size) - half)


def get_last_weight_shape(layout: ParameterLayout) -> tuple[int, ...]:
    """Return the shape of the last weight: [classes, width], or [classes, width, 1, 1]."""
    return [shape for shape in layout.shapes if len(shape) > 1][-1]
