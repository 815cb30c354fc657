"""Similarity of updates, and their division into two groups.

Sums avoid the BLAS library, because its results depend on the number of threads.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import ParameterLayout, TensorKind, Vector

Linkage = Literal["complete", "single"]
SimilarityMatrix = npt.NDArray[np.float64]


def mask_trainable_elements(layout: ParameterLayout) -> npt.NDArray[np.bool_]:
    """Return which elements are trained, [size]: all except norm statistics and sums."""
    return ~mask_kinds(layout, "statistic", "sum")


def mask_kinds(layout: ParameterLayout, *kinds: TensorKind) -> npt.NDArray[np.bool_]:
    """Return which elements belong to tensors of these kinds, [size]."""
    return np.repeat(
        [kind in kinds for kind in layout.kinds], [stop - start for start, stop in layout.spans]
    )


def compute_l2_norm(vector: Vector) -> float:
    """Return the Euclidean norm, summed in float64."""
    return float(np.sqrt(np.square(vector, dtype=np.float64).sum()))


def compute_dot_product(a: Vector, b: Vector) -> float:
    """Return the dot product, summed in float64."""
    return float(np.multiply(a, b, dtype=np.float64).sum())


def normalize_vector(vector: Vector) -> Vector:
    """Return the vector scaled to length 1; a zero vector stays zero."""
    norm = compute_l2_norm(vector)
    return vector / np.float32(norm) if norm > 0 else vector


def compute_cosine_similarities(vectors: Sequence[Vector]) -> SimilarityMatrix:
    """Return the cosine similarity of each pair of n vectors, [n, n]; 0 with a zero vector."""
    units = [normalize_vector(vector) for vector in vectors]
    similarities = np.eye(len(units))
    for row, unit in enumerate(units):
        for column in range(row):
            similarity = compute_dot_product(unit, units[column])
            similarities[row, column] = similarities[column, row] = similarity
    return similarities


def bisect_by_similarity(
    similarity: SimilarityMatrix, linkage: Linkage
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Divide n >= 2 members into two groups; the first holds member 0.

    Agglomerative clustering: the two most similar groups are joined until two are left. Ties go to
    the lowest numbers.

    Args:
        similarity: similarity of each pair, [n, n]
        linkage: "single": two groups are as similar as their most similar members, which gives
            exactly the two groups with the smallest largest similarity between them (Sattler 2020,
            eq. 26); "complete": as their least similar members, as in the authors' code
    """
    remaining = similarity.copy()
    removed = -np.inf
    np.fill_diagonal(remaining, removed)
    groups: dict[int, tuple[int, ...]] = {member: (member,) for member in range(len(remaining))}
    combine = np.maximum if linkage == "single" else np.minimum
    while len(groups) > 2:
        a, b = sorted(divmod(int(remaining.argmax()), len(remaining)))
        groups[a] += groups.pop(b)
        joined = combine(remaining[a], remaining[b])
        remaining[a] = joined
        remaining[:, a] = joined
        remaining[b] = removed
        remaining[:, b] = removed
        remaining[a, a] = removed
    first, second = sorted(tuple(sorted(group)) for group in groups.values())
    return first, second
