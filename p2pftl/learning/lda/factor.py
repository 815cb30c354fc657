"""Class statistics whose scatter is kept as a pivoted Cholesky factor instead of a matrix.

The scatter within classes of n images in C classes has a rank of at most n - C. It therefore equals
F^T F for a factor F with that many rows. For 150 images and a width of 1,536, F has a fifth of the
values of the matrix's triangle. F^T F is positive semidefinite however F is rounded, so F can be
sent in half precision, which the matrix cannot.

The centred embeddings would be a factor too, but they must never be sent. F is computed from the
summed scatter alone, so it reveals no more than the matrix.

Reference: Hammarling, Higham and Lucas 2007, https://doi.org/10.1007/978-3-540-75755-9_17
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import Vector
from p2pftl.learning.lda.class_statistics import CHUNK_ROWS, Moments, compute_scatter, mask_upper
from p2pftl.learning.lda.projection import Floats

RANK_TOLERANCE = 1e-9  # the share of a feature's scatter that the factor may leave out
LEAST_SCALE = 1e-5  # of a feature's sum of squares, so that rounding errors are not scaled up


@dataclass(frozen=True, eq=False)
class Factor:
    """The class statistics of one ridge problem, with the scatter within classes as a factor.

    Attributes:
        counts: the possibly weighted number of images of each class, [classes]
        means: mean embedding of each class, or 0 for a class without images, [classes, width]
        exponents: column j of the factor is stored divided by 2 ** exponents[j], [width]. Its
            length is then below 1, so that features of any scale fit half precision.
        pivots: the column that each row eliminates, and in which all later rows are 0, [rank]
        entries: the upper triangle of the scaled factor, row by row. The pivots are its first
            columns, and the other columns follow in their own order.
    """

    counts: Vector
    means: npt.NDArray[np.floating]
    exponents: npt.NDArray[np.int8]
    pivots: npt.NDArray[np.uint32]
    entries: npt.NDArray[np.floating]

    @staticmethod
    def without_scatter(counts: Floats, means: Floats) -> Factor:
        """Return statistics whose factor has no rows."""
        exponents = np.zeros(means.shape[1], np.int8)
        pivots = np.zeros(0, np.uint32)
        return Factor(counts.astype(np.float32), means, exponents, pivots, np.zeros(0))

    @property
    def rank(self) -> int:
        """The number of rows of the factor."""
        return len(self.pivots)

    @property
    def width(self) -> int:
        """The number of columns of the factor."""
        return len(self.exponents)

    @property
    def sums(self) -> Floats:
        """The sum of the embeddings of each class, [classes, width]."""
        return self.means.astype(np.float64) * self.counts[:, None]

    def unpack_rows(self, centre: Floats | float = 0.0) -> Floats:
        """Return R [rank + classes, width], such that R^T R is the images' scatter around `centre`.

        The rows are those of the factor, and one for the mean of each class.
        """
        triangle = np.zeros((self.rank, self.width), self.entries.dtype)
        triangle[mask_upper(self.rank, self.width)] = self.entries
        positions = _invert_permutation(_order_columns(self.pivots, self.width))
        within = triangle.take(positions, 1) * np.ldexp(1.0, self.exponents)
        between = (self.means - centre) * np.sqrt(self.counts, dtype=np.float64)[:, None]
        return np.vstack((within, between))


def compute_factor(moments: Moments, rows: float) -> Factor:
    """Factorise the scatter of class statistics.

    Statistics that are not finite give means that are not finite.

    Args:
        rows: the number of embeddings that were summed, which limits the rank
    """
    from scipy.linalg.lapack import dpstrf

    sums, products, counts = moments
    if not all(np.isfinite(part).all() for part in moments):
        return Factor.without_scatter(counts, np.full_like(sums, np.nan))
    means, scatter = compute_scatter(moments)
    # Scale the columns by powers of two, which causes no rounding.
    squares = np.maximum(np.diag(scatter), LEAST_SCALE * np.abs(np.diag(products)))
    exponents = np.frexp(np.sqrt(squares))[1].clip(-127, 127).astype(np.int8)
    scales = np.ldexp(1.0, -exponents)
    scatter *= scales
    scatter *= scales[:, None]
    upper, order, rank, _ = dpstrf(scatter.T, tol=RANK_TOLERANCE, overwrite_a=True)
    rank = max(0, min(rank, int(rows) - int(np.count_nonzero(counts))))
    order -= 1  # LAPACK counts from 1
    pivots = order[:rank].astype(np.uint32)
    columns = _invert_permutation(order)[_order_columns(pivots, len(order))]
    entries = upper[:rank].take(columns, 1)[mask_upper(rank, len(order))]
    return Factor(counts.astype(np.float32), means, exponents, pivots, entries)


def sum_factors(factors: Sequence[Factor], weights: Sequence[float]) -> Moments:
    """Add up one or more factors with weights of at least 0, by products of their stacked rows."""
    first = factors[0]
    sums = np.zeros(first.means.shape)
    products = np.zeros((first.width, first.width))
    counts = np.zeros(len(first.counts))
    terms = [(factor, weight) for factor, weight in zip(factors, weights, strict=True) if weight]
    pending = []
    pending_rows = 0
    for number, (factor, weight) in enumerate(terms, 1):
        sums += weight * factor.sums
        counts += weight * factor.counts.astype(np.float64)
        pending.append(np.sqrt(weight) * factor.unpack_rows())
        pending_rows += len(pending[-1])
        if pending_rows >= CHUNK_ROWS or number == len(terms):
            stacked = np.vstack(pending)
            products += stacked.T @ stacked
            pending = []
            pending_rows = 0
    return sums, products, counts


def _order_columns(pivots: npt.NDArray[np.uint32], width: int) -> npt.NDArray[np.int64]:
    return np.concatenate((pivots, np.delete(np.arange(width), pivots)))


def _invert_permutation(order: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    positions = np.empty(len(order), np.int64)
    positions[order] = np.arange(len(order))
    return positions
