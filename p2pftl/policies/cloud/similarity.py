"""Similarity of updates, and their division into two groups.

Sums avoid the BLAS library, because its results depend on the number of threads.
"""

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import ParameterLayout, TensorKind, Vector

SimilarityMatrix = npt.NDArray[np.float64]


def mask_trainable_elements(layout: ParameterLayout) -> npt.NDArray[np.bool_]:
    """Return a mask [size] of the trainable parameters, which excludes statistics and sums."""
    return ~mask_tensor_kinds(layout, "statistic", "sum")


def mask_tensor_kinds(layout: ParameterLayout, *kinds: TensorKind) -> npt.NDArray[np.bool_]:
    """Return a mask [size] of the parameters that belong to tensors of the given kinds."""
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


def bisect_by_similarity(similarity: SimilarityMatrix) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Divide n >= 2 members into two groups; the first holds member 0.

    Agglomerative clustering: the two most similar groups are joined until two are left. Groups are
    compared by their least similar pair (complete linkage), as in the code of Sattler et al. 2020.

    Args:
        similarity: similarity of each pair, [n, n]
    """
    from scipy.cluster import hierarchy  # slow to import, and rarely needed

    pairs = similarity[np.triu_indices(len(similarity), k=1)]
    distances = pairs.max() - pairs  # SciPy requires distances that are not negative
    root = hierarchy.to_tree(hierarchy.linkage(distances, "complete"))
    groups = (root.get_left().pre_order(), root.get_right().pre_order())
    first, second = sorted(tuple(sorted(group)) for group in groups)
    return first, second
