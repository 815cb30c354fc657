"""KD-PDFL: averaging by the similarity of predictions (Jeong, Kountouris 2023)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from p2pftl.learning.distillation.interfaces import (
    NoDistillation,
    Student,
)
from p2pftl.learning.interfaces import (
    DistillationLoss,
    Teacher,
)
from p2pftl.params import (
    Vector,
    weighted_sum,
)

if TYPE_CHECKING:
    pass


@dataclass(frozen=True)
class Similar:
    """KD-PDFL: average with the received models by similarity, before local training.

    See Jeong, Kountouris 2023. Models are similar if their logits on the twin's own images are:
    D_ij is the 1-D Wasserstein distance between the logits of model j and the own ones, averaged
    over the classes. The weights are exp(-D_ij / T), normalised, with D = 0 for the own model and T
    the median of the others' D_ij. The paper does not publish its map from distance to weight; this
    one is ours.
    """

    def relative_cost(self, teachers: int) -> float:
        return 1.0 + (teachers + 1) / 3 if teachers else 1.0

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        vectors = [student.vector, *(teacher.vector for teacher in teachers)]
        weights = compute_similarity_weights(student, vectors)
        return NoDistillation(weighted_sum(vectors, weights))


def compute_similarity_weights(student: Student, vectors: Sequence[Vector]) -> list[float]:
    """Return a weight for each of `vectors`, by how similar its logits are to those of the first.

    The weights sum to 1; see `Similar`.
    """
    logits = [_compute_cohort_logits(student, vector) for vector in vectors]
    sorted_own = np.sort(logits[0], axis=0)
    distances = [float(np.abs(np.sort(other, axis=0) - sorted_own).mean()) for other in logits]
    temperature = max(1e-6, median(distances[1:])) if len(distances) > 1 else 1.0
    raw = np.exp(-np.array(distances) / temperature)
    return [float(weight) for weight in raw / raw.sum()]


def _compute_cohort_logits(student: Student, vector: Vector) -> npt.NDArray[np.float32]:
    """Return the logits for the student's data, [images or voxels, classes]."""
    import torch

    from p2pftl.learning.distillation.losses import flatten_logits

    student.model.load(vector)
    student.model.freeze()
    with torch.no_grad():
        parts = [flatten_logits(outputs).cpu() for outputs in student.iterate_outputs()]
    return torch.cat(parts).numpy()
