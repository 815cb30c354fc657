"""Classification with a closed-form head (LDA) from all twins' class statistics."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import numpy as np
from torch import Tensor

from p2pftl.data.cohort import Cohort
from p2pftl.learning.distillation.class_statistics import compute_class_statistics, count_classes
from p2pftl.learning.interfaces import CurrentData, LocalTrainingResult, OptimizerState, Teacher
from p2pftl.params import Vector
from p2pftl.strategies.knowledge.policies import LdaHead, StatisticsHead
from p2pftl.tasks.classification.extended import ExtendedParametersTask

P = TypeVar("P", bound=StatisticsHead)


class StatisticsTask(ExtendedParametersTask[P]):
    """The vector is [model | class statistics of the embeddings], merged over the twins.

    The model is scored with the head that follows from the statistics.
    """

    def compute_own_statistics(
        self, model: Vector, images: Cohort, round: int, data: CurrentData
    ) -> Vector:
        """Return the class statistics of the twin's own images."""
        return compute_class_statistics(
            self.task.embed_images(model, images, round, data),
            images.labels,
            count_classes(self.task.layout),
            self.policy.min_images_per_class,
        )

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        """Return the metrics of the model with the head computed from the statistics."""
        return self.task.score(self._attach_head(vector), split, data, round)

    def compute_outputs(self, vector: Vector, images: Tensor) -> list[Tensor]:
        """Return the logits of the model with the head computed from the statistics."""
        return self.task.compute_outputs(self._attach_head(vector), images)

    def _attach_head(self, vector: Vector) -> Vector:
        return self.policy.set_head(*self.split_vector(vector), self.task.layout)


@dataclass(frozen=True)
class LdaTask(StatisticsTask[LdaHead]):
    """Train with an ordinary head, and update the class statistics after each round."""

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Train the model with an ordinary head, then mix the twin's statistics into the merged.

        `teachers` are ignored. While a twin adapts to a changed scanner, its statistics stay as
        they are.

        Raises:
            TrainingDiverged: E340
        """
        result = self.train_model_only(vector, round, data, optimizer_state)
        if data.adapt:
            return result
        cohort = self.task.cohort("train", data)
        model_vector, merged = self.split_vector(result.vector)
        cohorts = [cohort]
        if self.policy.mirror:
            cohorts.append(replace(cohort, pixels=cohort.pixels[..., ::-1]))
        statistics = sum(
            self.compute_own_statistics(model_vector, images, round, data) for images in cohorts
        )
        renew = self.policy.renew if merged.any() else 1.0
        merged = ((1 - renew) * merged + renew * statistics).astype(np.float32)
        return replace(result, vector=np.concatenate((model_vector, merged)))
