"""FedProto's task: classification that pulls embeddings towards the prototypes of their classes.

See Tan et al. 2022.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pftl.learning.distillation.losses import train_with_distillation
from p2pftl.learning.distillation.prototypes import sum_class_embeddings
from p2pftl.learning.interfaces import CurrentData, LocalTrainingResult, OptimizerState, Teacher
from p2pftl.params import Vector, count_elements
from p2pftl.strategies.knowledge.policies import Prototypes
from p2pftl.tasks.classification.extended import ExtendedParametersTask


@dataclass(frozen=True)
class PrototypeTask(ExtendedParametersTask[Prototypes]):
    """The vector is [model | sums of embeddings, classes x width | images per class].

    The sums and counts are 0 at first: no class has a prototype yet.
    """

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Train with the merged prototypes in `vector`, and replace them by the twin's own.

        `teachers` are ignored. While a twin adapts to a changed scanner, it does not use the
        prototypes and leaves them as they are.

        Raises:
            TrainingDiverged: E340
        """
        if data.adapt:
            return self.train_model_only(vector, round, data, optimizer_state)
        task = self.task
        model_vector, merged_sums = self.split_vector(vector)
        student = task.make_student(model_vector, round, data, task.model)
        prototypes = Teacher(task.name, merged_sums, 1.0, len(student.cohort))
        result = train_with_distillation(
            student,
            self.policy.build_loss(student, [prototypes]),
            task.training_plan(round, data),
            task.transfer,
            optimizer_state,
        )
        embeddings = task.embed_images(result.vector, student.cohort, round, data)
        own_sums = sum_class_embeddings(
            embeddings, student.cohort.labels, task.classes, self.policy.min_images_per_class
        )
        return LocalTrainingResult(
            np.concatenate((result.vector, own_sums)),
            result.loss,
            result.samples,
            result.steps,
            count_elements(task.layout.ranges(result.trained)) / self.layout.size,
            result.optimizer_state,
        )
