"""Ridge regression on sums over images, which gives the closed-form head of every task.

The statistics of n images (see `class_statistics`) give the centred sums S_xx and S_xy of the
embeddings x and the targets y. The targets are one-hot classes or a value. With the width d:

    v = diag(S_xx) / n        W = (S_xx + d diag(v))^-1 S_xy        b = mean(y) - W^T mean(x)

The penalty weighs as much as d images, so its effect fades as the number of images grows.

Ridge scores of classes favour the frequent classes and are not logits. A small linear map turns
them into the logits of linear discriminant analysis (LDA) with the same penalty and equal class
priors. See Hastie, Buja and Tibshirani 1995, "Penalized discriminant analysis".

This module imports no torch.
"""

from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import ClassVar, Protocol

import numpy as np

from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.learning.lda.class_statistics import (
    ABSENT_CLASS_BIAS,
    REGRESSION,
    ShrinkageTarget,
    get_shrinkage_target,
    hash_arrays,
    memoize_result,
    unpack_statistics,
)
from p2pftl.learning.lda.factor import Factor
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.scatter import DenseScatter, FactoredScatter, Solver

LinearHead = tuple[Floats, Floats]
"""Weight [outputs, width] and bias [outputs]."""

COVARIATE_PENALTY = 1e-3  # the full penalty would drown one covariate among the image features
VARIANCE_FLOOR = 1e-3  # as a fraction of the mean variance
MAX_SHRINK = 1 - 1e-9  # a shrinkage of 1 is an infinite penalty


@dataclass(frozen=True)
class Penalty:
    """The settings of the ridge penalty.

    Attributes:
        shrink: a fixed shrinkage of the covariance within classes, from 0 to 1. It replaces the
            default penalty, so `covariates`, `factor` and the scale of the statistics have no
            effect.
        towards: "diagonal" penalises each feature by its variance, "identity" by the mean variance
        covariates: number of covariate inputs at the end of an embedding
        factor: multiplier of the default penalty
    """

    shrink: float | None = None
    towards: ShrinkageTarget = "diagonal"
    covariates: int = 0
    factor: float = 1.0


class RidgeProblem(Protocol):
    """The methods of `Ridge` that leave-one-patient-out scores need."""

    @property
    def holds_out_intercept(self) -> bool:
        """Whether the intercept, too, is fitted without the held-out patient."""

    def solve(self) -> RidgeSolution | None: ...

    def whiten_embeddings(self, embeddings: Floats) -> Floats: ...

    def whiten_differences(self, differences: Floats) -> Floats: ...


@dataclass(frozen=True, eq=False)
class Ridge:
    """A ridge regression that fits a linear head from summed class statistics.

    The twins of a process share the solutions of equal problems.

    Attributes:
        statistics: sums over images, see `class_statistics` and `factor`
        classes: number of classes, or `REGRESSION`
        variances: the variances v of the default penalty, [width]. None takes them from
            `statistics`.
        digest: a hash of `statistics`, if the caller already has one
    """

    statistics: Vector | Factor
    classes: int
    penalty: Penalty
    variances: Floats | None = None
    digest: bytes = b""

    holds_out_intercept: ClassVar[bool] = True

    @cached_property
    def cache_key(self) -> tuple[object, ...]:
        """A hashable key under which this ridge regression's solution is cached."""
        variances = None if self.variances is None else hash_arrays(self.variances)
        is_factor = isinstance(self.statistics, Factor)
        arrays = vars(self.statistics).values() if is_factor else [self.statistics]
        return self.digest or hash_arrays(*arrays), self.classes, self.penalty, variances

    def __hash__(self) -> int:
        return hash(self.cache_key)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Ridge) and self.cache_key == other.cache_key

    def solve(self) -> RidgeSolution | None:
        """Solve the ridge regression, reusing a cached solution if there is one.

        Returns:
            The solution, or None if the statistics are empty or cannot stem from images.
        """
        return memoize_result(self.cache_key, _try_solving, self)

    def fit_head(self) -> LinearHead | None:
        """Solve the ridge regression, and return the weight and bias of the linear head.

        The head outputs logits or the regression value. Without a solution, the result is None.
        """
        solution = self.solve()
        return solution.head if solution else None

    def whiten_embeddings(self, embeddings: Floats) -> Floats:
        """Whiten embeddings with the regularised covariance, for leave-one-out predictions.

        Embeddings [N, width] are mapped to Z [N, width + 1], such that Z Z^T is the hat matrix.
        """
        solution, solver = _factorise_and_solve(self)
        whitened = solver.whiten(embeddings - solution.mean)
        intercept = np.full(len(embeddings), solution.counts.sum() ** -0.5)
        return np.column_stack((whitened, intercept))

    def whiten_differences(self, differences: Floats) -> Floats:
        """Map differences of embeddings [N, width] to those of `whiten_embeddings`."""
        _, solver = _factorise_and_solve(self)
        return np.column_stack((solver.whiten(differences), np.zeros(len(differences))))


@dataclass(frozen=True, eq=False)
class RidgeSolution:
    """The coefficients of a solved ridge regression, and their conversion to logits.

    It gives both target estimates (scores) and the head's outputs.

    Attributes:
        coefficients: W, [width, outputs]
        mean: mean embedding, [width]
        target_mean: mean target, [outputs]
        variances: variance of each feature, [width]
        penalty: the diagonal that was added to S_xx, [width]
        counts: images of each class, [outputs]
        output_map: linear map from centred scores to outputs, [outputs, outputs]
        output_bias: outputs of the mean embedding, [outputs]
    """

    coefficients: Floats
    mean: Floats
    target_mean: Floats
    variances: Floats
    penalty: Floats
    counts: Floats
    output_map: Floats
    output_bias: Floats

    @property
    def head(self) -> LinearHead:
        """The weight and bias of the linear layer that maps embeddings to logits or values."""
        weight = (self.coefficients @ self.output_map).T
        return weight, self.output_bias - weight @ self.mean

    def compute_scores(self, embeddings: Floats) -> Floats:
        """Predict the ridge regression's targets from embeddings.

        Embeddings [N, width] give scores [N, outputs].
        """
        intercept = self.target_mean - self.mean @ self.coefficients
        return np.asarray(embeddings @ self.coefficients + intercept)

    def convert_to_outputs(self, scores: Floats) -> Floats:
        """Convert raw ridge regression predictions to class logits or regression values.

        Both have the shape [N, outputs].
        """
        return np.asarray((scores - self.target_mean) @ self.output_map + self.output_bias)


def fit_linear_discriminant(
    statistics: Vector, classes: int, shrink: float | None, towards: ShrinkageTarget = "identity"
) -> LinearHead:
    """Fit a linear discriminant analysis (LDA) classifier from summed class statistics.

    The class priors are equal. See `Penalty` for `shrink` and `towards`.

    A class without images is never predicted.

    Raises:
        LinAlgError: if the statistics cannot stem from images
    """
    return _factorise_and_solve(Ridge(statistics, classes, Penalty(shrink, towards)))[0].head


def apply_temperature(head: LinearHead, temperature: float) -> LinearHead:
    """Apply temperature scaling to the weight and bias of a linear head.

    The logits are divided by `temperature`. An absent class stays absent.
    """
    weight, bias = head
    return weight / temperature, np.where(bias == ABSENT_CLASS_BIAS, bias, bias / temperature)


def replace_head(vector: Vector, head: LinearHead | None, layout: ParameterLayout) -> Vector:
    """Return a flat parameter vector with its last layer replaced by a linear head.

    If `head` is None, the vector is returned unchanged.
    """
    if head is None:
        return vector
    parts = vector[: layout.spans[-2][0]], head[0].ravel(), head[1], vector[layout.size :]
    return np.concatenate(parts, dtype=np.float32)


def _try_solving(ridge: Ridge) -> RidgeSolution | None:
    try:
        with np.errstate(all="ignore"):
            solution = _factorise_and_solve(ridge)[0]
            is_finite = np.isfinite(np.append(*solution.head).astype(np.float32)).all()
    except np.linalg.LinAlgError:
        return None
    return solution if is_finite else None


@lru_cache(maxsize=3)  # a factor takes 19 MB at a width of 1,536
def _factorise_and_solve(ridge: Ridge) -> tuple[RidgeSolution, Solver]:
    """Solve a ridge regression by Cholesky factorisation.

    Returns:
        The solution, and the solver of the penalised S_xx.
    """
    sums, scatter, counts = _centre_statistics(ridge)
    images = counts.sum()
    mean = _compute_mean(sums, counts)
    if ridge.classes == REGRESSION:
        scatter, cross = scatter.split_off_target()
        target_mean = mean[-1:]
        mean = mean[:-1]
        between_classes = np.zeros(len(mean))
    else:
        cross = (sums.T - np.outer(mean, counts)) * (counts > 0)
        target_mean = counts / images
        between_classes = (cross[:, counts > 0] ** 2 / counts[counts > 0]).sum(1) / images
    # Add the penalty and solve.
    variances = scatter.diagonal / images
    strength, diagonal = _compute_penalty(ridge, variances, between_classes, mean, images)
    penalty = strength * diagonal
    solver = scatter.make_solver(penalty)
    coefficients = solver.solve(cross)
    if ridge.classes == REGRESSION:
        output = np.eye(1), target_mean
    else:
        output = _map_scores_to_logits(cross.T @ coefficients, counts, images + strength)
    solution = RidgeSolution(coefficients, mean, target_mean, variances, penalty, counts, *output)
    return solution, solver


def _centre_statistics(ridge: Ridge) -> tuple[Floats, DenseScatter | FactoredScatter, Floats]:
    """Return the class sums, the scatter around the mean of all images, and the class counts."""
    statistics = ridge.statistics
    if isinstance(statistics, Factor):
        counts = statistics.counts.astype(np.float64)
        rows = statistics.unpack_rows(centre=_compute_mean(statistics.sums, counts))
        return statistics.sums, FactoredScatter(rows), counts
    sums, matrix, counts = unpack_statistics(statistics, ridge.classes)
    counts = np.maximum(counts, 0.0)
    mean = _compute_mean(sums, counts)
    rounding = float(np.finfo(np.float32).eps * np.trace(matrix))
    matrix -= np.outer(counts.sum() * mean, mean)
    return sums, DenseScatter(matrix, rounding), counts


def _compute_mean(sums: Floats, counts: Floats) -> Floats:
    if not counts.sum() > 0:
        raise np.linalg.LinAlgError("the statistics count no images")
    return np.asarray(sums.sum(0) / counts.sum())


def _compute_penalty(
    ridge: Ridge, variances: Floats, between_classes: Floats, mean: Floats, images: float
) -> tuple[float, Floats]:
    """Compute the regularisation that a ridge regression adds to the covariance diagonal.

    Returns:
        The strength as an equivalent number of images, and the diagonal per image.
    """
    penalty = ridge.penalty
    width = len(mean)
    if penalty.shrink is not None:
        variances = variances - between_classes
    elif ridge.variances is not None:
        variances = ridge.variances
    if variances.mean() <= 1e-12 * (mean @ mean):  # only rounding errors are left
        variances = np.ones(width)
    if penalty.shrink is not None:
        shrink = min(penalty.shrink, MAX_SHRINK)
        return images * shrink / (1 - shrink), get_shrinkage_target(variances, penalty.towards)
    if penalty.towards == "identity":
        variances = np.full(width, variances.mean())
    diagonal = np.maximum(variances, 0.0) + VARIANCE_FLOOR * variances.mean()
    diagonal[width - penalty.covariates :] *= COVARIATE_PENALTY
    return penalty.factor * width, diagonal


def _map_scores_to_logits(explained: Floats, counts: Floats, scale: float) -> tuple[Floats, Floats]:
    """Return the matrix and the bias that turn centred ridge scores into LDA logits.

    By the Woodbury identity, the LDA weights are `scale` W (diag(counts) - S_xy^T W)^-1.

    Args:
        explained: S_xy^T W, [classes, classes]
        scale: number of images, including those that the penalty is worth
    """
    present = counts > 0
    block = np.ix_(present, present)
    inverse = scale * np.linalg.inv(np.diag(counts[present]) - explained[block])
    offsets = -0.5 * np.diag(explained[block] @ inverse) / counts[present]
    # Remove the part that all classes share, which does not affect the softmax.
    output_map = np.zeros_like(explained)
    output_map[block] = inverse - inverse.mean(1, keepdims=True)
    bias = np.full(len(counts), ABSENT_CLASS_BIAS)
    bias[present] = offsets - offsets.mean()
    return output_map, bias
