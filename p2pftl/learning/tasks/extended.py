"""Base class of the learners whose knowledge policy appends parameters to the model."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.learning.batching import samples_seen
from p2pftl.learning.distillation.extension import ParameterExtension
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    RoundWorkload,
    Task,
)

if TYPE_CHECKING:
    from torch import Tensor

    from p2pftl.learning.tasks.classification.task import ClassificationLearner


@dataclass(frozen=True)
class ExtendedLearner[P: ParameterExtension]:
    """A learner whose vector holds the model followed by a knowledge policy's parameters.

    The policy's parameters start at 0.

    Attributes:
        base: the learner of the model alone, which computes the scores
        start: the initial vector if the twins of a process share one; None to make a new one
    """

    base: ClassificationLearner
    policy: P
    layout: ParameterLayout
    start: Vector | None = field(default=None, kw_only=True)

    @property
    def samples(self) -> int:
        return self.base.samples

    def initial_parameters(self) -> Vector:
        if self.start is not None:
            return self.start
        start = self.base.initial_parameters()
        return np.concatenate((start, np.zeros(self.layout.size - len(start), np.float32)))

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        workload = self.base.workload(round, data)
        plan = self.policy.extend_plan(self.base.training_plan(round), self.layout, round)
        available = workload.available_samples
        seen = samples_seen(self.base.training_config, plan, available)
        samples = self.policy.equivalent_samples(seen, available)
        backbone = self.base.find_cached_backbone(plan, data)
        return replace(workload, shared=plan.shared, samples=samples, backbone=backbone)

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        """Return the metrics of the model."""
        logits, _ = self.compute_logits(vector, split, data, round)
        return self.base.score_outputs(logits, split, data)

    def compute_logits(
        self, vector: Vector, split: str, data: CurrentData, round: int
    ) -> tuple[Tensor, npt.NDArray[np.int64]]:
        """Return the model's logits [N, classes] and the true labels [N] for a data split."""
        return self.base.compute_logits(self.split_vector(vector)[0], split, data, round)

    def compute_outputs(self, vector: Vector, images: Tensor) -> list[Tensor]:
        """Return the logits of the model for images."""
        return self.base.compute_outputs(self.split_vector(vector)[0], images)

    def apply_chosen_pooling(
        self, vector: Vector, split: str, data: CurrentData, round: int
    ) -> CurrentData:
        """Return `data`, with the slices of a split pooled as the model in `vector` expects."""
        return data

    def compare_heads(
        self, vector: Vector, split: str, data: CurrentData
    ) -> dict[str, npt.NDArray[np.float64]]:
        """Return a split's logits [N, classes] under other heads than the one in use, by name."""
        return {}

    def without_exchange(self) -> Task:
        """Return the learner of a baseline that trains alone."""
        return self.base

    def split_vector(self, vector: Vector) -> tuple[Vector, Vector]:
        """Split a vector into the model's parameters and the knowledge policy's parameters."""
        size = self.base.layout.size
        return vector[:size], vector[size:]

    def train_model_only(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        """Run plain local training, leaving the knowledge policy's extra parameters unchanged.

        Raises:
            TrainingDiverged: E340
        """
        model_vector, policy_vector = self.split_vector(vector)
        result = self.base.train_locally(model_vector, round, data, optimizer_state)
        return replace(
            result,
            vector=np.concatenate((result.vector, policy_vector)),
            trained_fraction=result.trained_fraction * len(model_vector) / len(vector),
        )
