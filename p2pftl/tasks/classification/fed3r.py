"""Fed3R's task: a closed-form head from all twins' class statistics, then fine-tuning."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pftl.learning.interfaces import CurrentData, LocalTrainingResult, OptimizerState, Teacher
from p2pftl.params import Vector
from p2pftl.strategies.knowledge.policies import Fed3R
from p2pftl.tasks.classification.lda import StatisticsTask


@dataclass(frozen=True)
class Fed3RTask(StatisticsTask[Fed3R]):
    """The statistics become 0 once the head that follows from them is part of the model."""

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Compute the statistics, or train the model once `policy.rounds` are over.

        Raises:
            TrainingDiverged: E340
        """
        model, statistics = self.split_vector(vector)
        if round >= self.policy.rounds or data.adapt:
            model = self.policy.set_head(model, statistics, self.task.layout)
            start = np.concatenate((model, np.zeros_like(statistics)))
            return self.train_model_only(start, round, data, optimizer_state)
        if not statistics.any():
            images = self.task.cohort("train", data)
            statistics = self.compute_own_statistics(model, images, round, data)
        vector = np.concatenate((model, statistics))
        loss = float(self.score(vector, "train", data, round)["loss"])
        return LocalTrainingResult(vector, loss, samples=0, steps=0, trained_fraction=0.0)
