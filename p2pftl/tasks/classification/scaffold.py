"""SCAFFOLD's task: training with control variates (Karimireddy et al. 2020)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pftl.learning.distillation.losses import train_with_distillation
from p2pftl.learning.interfaces import CurrentData, LocalTrainingResult, OptimizerState, Teacher
from p2pftl.params import Vector, count_elements, gather_ranges, scatter_ranges
from p2pftl.strategies.knowledge.scaffold import Scaffold, sum_step_lengths
from p2pftl.tasks.classification.extended import ExtendedParametersTask


@dataclass(frozen=True)
class ScaffoldTask(ExtendedParametersTask[Scaffold]):
    """The vector is [model | c_i | c]; the last part is c_i when it is sent, c after a merge."""

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Train with corrected gradients, and renew c_i.

        `teachers` are ignored. While a twin adapts to a changed scanner, it trains without
        correction.

        Raises:
            TrainingDiverged: E340
        """
        if data.adapt:
            return self.train_model_only(vector, round, data, optimizer_state)
        task = self.task
        start, controls = self.split_vector(vector)
        own, mean = np.split(controls, 2)
        student = task.make_student(start, round, data, task.model)
        correction = Teacher(task.name, mean - own, 1.0, len(student.cohort))
        result = train_with_distillation(
            student,
            self.policy.build_loss(student, [correction]),
            task.training_plan(round, data),
            task.transfer,
            optimizer_state,
        )
        trained = task.layout.ranges(set(result.trained) - task.model.statistics)
        gradient = (start - result.vector) / np.float32(
            sum_step_lengths(student.recipe, result.steps)
        )
        own = scatter_ranges(own, trained, gather_ranges(own - mean + gradient, trained))
        return LocalTrainingResult(
            np.concatenate((result.vector, own, own)),
            result.loss,
            result.samples,
            result.steps,
            count_elements(task.layout.ranges(result.trained)) / self.layout.size,
            result.optimizer_state,
        )
