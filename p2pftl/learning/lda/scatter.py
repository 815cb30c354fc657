"""Solve (S + diag(penalty)) W = B for a scatter S, which is given as a matrix or as a factor.

The matrix costs about width^3 / 3 operations. A factor with r rows costs about r^2 width, through
the Woodbury identity. This module imports no torch.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from p2pftl.learning.lda.projection import Floats


class Solver(NamedTuple):
    """Operations with the inverse of a penalised scatter A.

    Attributes:
        solve: maps B [width, outputs] to A^-1 B
        whiten: maps X [N, width] to Z [N, width], such that Z Z^T = X A^-1 X^T
    """

    solve: Callable[[Floats], Floats]
    whiten: Callable[[Floats], Floats]


@dataclass(frozen=True, eq=False)
class DenseScatter:
    """A scatter `matrix` [width, width], whose eigenvalues may be too low by `rounding`."""

    matrix: Floats
    rounding: float

    @property
    def diagonal(self) -> Floats:
        """The scatter of each feature, [width]."""
        return np.diag(self.matrix)

    def split_off_target(self) -> tuple[DenseScatter, Floats]:
        """Return the scatter without its last column, and that column [width - 1, 1]."""
        return DenseScatter(self.matrix[:-1, :-1], self.rounding), self.matrix[:-1, -1:]

    def make_solver(self, penalty: Floats) -> Solver:
        """Add `penalty` [width] to the diagonal in place, and factorise the result.

        Raises:
            LinAlgError: if the matrix is not positive definite
        """
        from scipy.linalg import cho_solve, cholesky, solve_triangular

        self.matrix[np.diag_indices(len(penalty))] += penalty
        try:
            lower = cholesky(self.matrix.T, lower=True, check_finite=False)
        except np.linalg.LinAlgError:
            lifted = self.matrix + self.rounding * np.eye(len(penalty))
            lower = cholesky(lifted, lower=True, check_finite=False)

        def solve(right: Floats) -> Floats:
            return np.asarray(cho_solve((lower, True), right, check_finite=False))

        def whiten(points: Floats) -> Floats:
            return np.asarray(solve_triangular(lower, points.T, lower=True, check_finite=False).T)

        return Solver(solve, whiten)


@dataclass(frozen=True, eq=False)
class FactoredScatter:
    """The scatter R^T R of the `rows` R [r, width]."""

    rows: Floats

    @property
    def diagonal(self) -> Floats:
        """The scatter of each feature, [width]."""
        return np.asarray(np.square(self.rows).sum(0))

    def split_off_target(self) -> tuple[FactoredScatter, Floats]:
        """Return the scatter without its last column, and that column [width - 1, 1]."""
        features = self.rows[:, :-1]
        return FactoredScatter(features), features.T @ self.rows[:, -1:]

    def make_solver(self, penalty: Floats) -> Solver:
        """Factorise the scatter plus diag(`penalty`), without a matrix of width x width.

        With G = R diag(penalty)^-1/2 and L L^T = I + G G^T, the inverse of I + G^T G is
        I - G^T (L L^T)^-1 G. It has the square root I - G^T L^-T (L + I)^-1 G (Andrews 1968,
        https://doi.org/10.2514/3.4696).

        Raises:
            LinAlgError: if the rows are so large that the penalty is lost in rounding
        """
        from scipy.linalg import cho_solve, cholesky, solve_triangular

        scales = penalty**-0.5
        rows = self.rows * scales
        identity = np.eye(len(rows))
        lower = cholesky(identity + rows @ rows.T, lower=True, check_finite=False)

        def solve(right: Floats) -> Floats:
            scaled = scales[:, None] * right
            inner = cho_solve((lower, True), rows @ scaled, check_finite=False)
            return np.asarray(scales[:, None] * (scaled - rows.T @ inner))

        def whiten(points: Floats) -> Floats:
            scaled = points * scales
            inner = solve_triangular(lower, rows @ scaled.T, lower=True, check_finite=False)
            inner = solve_triangular((lower + identity).T, inner, check_finite=False)
            return np.asarray(scaled - inner.T @ rows)

        return Solver(solve, whiten)
