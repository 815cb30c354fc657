"""The learner of a twin that distils from predictions on public images.

`p2pftl.policies.knowledge.predictions` explains the method.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pftl.core.params import Vector
from p2pftl.learning.batching import samples_seen
from p2pftl.learning.distillation.extension import ParameterExtension
from p2pftl.learning.distillation.interfaces import PUBLIC_SPLIT
from p2pftl.learning.distillation.losses import compute_kl_loss
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    RoundWorkload,
    Teacher,
)
from p2pftl.learning.networks.deep_supervision import get_main_output
from p2pftl.learning.tasks.extended import ExtendedLearner
from p2pftl.learning.tasks.network_objective import NetworkObjective
from p2pftl.learning.training_loop import TrainingResult, train_network

MIN_PROBABILITY = 1e-8  # a lossy codec or an attacker may send values that have no logarithm


class PredictionsLearner(ExtendedLearner[ParameterExtension]):
    """A classifier whose vector ends with class probabilities [public images, classes].

    They are the twin's own after training, and the mean with its partners after a merge.
    """

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        plan = self.base.training_plan(round)
        public_images = self.layout.shapes[-1][0]
        distilled = samples_seen(self.base.training_config, plan, public_images)
        workload = super().workload(round, data)
        backbone = replace(workload.backbone, images=workload.backbone.images + public_images)
        return replace(workload, distilled_samples=distilled, backbone=backbone)

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Distil if the last merge had `teachers`, train, and predict the public images.

        The result has the loss on the twin's own images. Its samples and steps include those of
        the distillation.

        Raises:
            TrainingDiverged: E340 if the loss or the parameters are not finite
        """
        base = self.base
        model, merged = self.split_vector(vector)
        distilled = self._distil(model, merged, round, data) if teachers else None
        start = distilled.vector if distilled else model
        result = base.train_locally(start, round, data, optimizer_state)
        logits = base.compute_image_logits(result.vector, base.cohorts[PUBLIC_SPLIT], round)
        return replace(
            result,
            vector=np.concatenate((result.vector, logits.softmax(1).numpy().ravel())),
            samples=result.samples + (distilled.samples if distilled else 0),
            steps=result.steps + (distilled.steps if distilled else 0),
        )

    def _distil(
        self, model: Vector, probabilities: Vector, round: int, data: CurrentData
    ) -> TrainingResult:
        base = self.base
        # The targets belong to the images as they are, so nothing is augmented.
        plain: dict[str, Any] = {"shift": 0, "flip": False, "rescan": 0.0, "augment": None}
        training = replace(base.training_config.at_round(round), **plain)
        public = base.cohorts[PUBLIC_SPLIT]
        numbered = replace(public, labels=np.arange(len(public)))
        targets = torch.from_numpy(probabilities.clip(MIN_PROBABILITY).reshape(len(public), -1))
        key = base.seed, base.name, round
        objective = _SoftTargets(base.cache, base.policy, numbered, training, key, targets.log())
        start = base.update_feature_statistics(model, round, data)
        plan = base.training_plan(round)
        return train_network(base.model, start, objective, training, plan, base.transfer, key)


@dataclass
class _SoftTargets(NetworkObjective):
    """The distillation loss on a cohort whose labels are row numbers of `logits` [N, classes]."""

    logits: Tensor

    def compute_loss(self, outputs: Tensor, targets: Any) -> Tensor:
        student = get_main_output(outputs)
        return compute_kl_loss(self.logits.to(student)[targets], student)
