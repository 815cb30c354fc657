"""A task that takes microseconds: each twin estimates the mean of its own goal."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    TrainingDiverged,
)
from tests.support.learning.toy_algorithms import ToyLearner


@dataclass(frozen=True)
class GoalTask(ToyLearner):
    """Moves a twin's parameters towards its goal, with momentum; now and then training diverges.

    With rate 0 training changes nothing, so that only the exchange moves the parameters.
    """

    training_config = TrainingConfig(decay=0.9)

    @cached_property
    def goal(self) -> Vector:
        """The parameters with the lowest loss."""
        generator = make_generator(self.seed, "goal", self.name)
        return generator.standard_normal(self.layout.size).astype(np.float32)

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        if self.rate == 0:
            self.take_steps(vector, data, lambda values: values)  # the correction is discarded
            return LocalTrainingResult(vector.copy(), 0.0, self.samples, 1, 1.0)
        if make_generator(self.seed, "diverge", self.name, round).random() < 0.02:
            raise TrainingDiverged("E700", "the loss is not finite")
        momentum = (optimizer_state or {}).get("momentum", np.zeros(self.layout.size, np.float32))
        momentum = (0.5 * momentum + self.rate * (self.goal - vector)).astype(np.float32)
        moved = self.take_steps(vector, data, lambda values: values + momentum)
        return LocalTrainingResult(
            moved, self._loss(moved), self.samples, 1, 1.0, {"momentum": momentum}
        )

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        return {"loss": self._loss(vector), "accuracy": 1 / (1 + self._loss(vector))}

    def _loss(self, vector: Vector) -> float:
        return float(np.square(self.goal - vector).mean())


@dataclass(frozen=True)
class UnequalTask(GoalTask):
    """Twin k has 7 + k samples."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "samples", 7 + int(self.name[3:]))
