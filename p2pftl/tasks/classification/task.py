"""Classification of images with one twin's studies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import Recipe
from p2pftl.learning.distillation.interfaces import DistillationPolicy, Student
from p2pftl.learning.distillation.losses import compute_embeddings, train_with_teachers
from p2pftl.learning.feature_cache import CachedFeatures, FeatureRequest
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    Teacher,
)
from p2pftl.learning.metrics import flatten_score, iterate_logits, score_logits
from p2pftl.learning.networks.models import Model
from p2pftl.learning.training import (
    ClassificationObjective,
    compute_log_priors,
)
from p2pftl.learning.training_loop import TrainingKey, count_frozen_groups
from p2pftl.metrics import ImageMetric
from p2pftl.params import Vector
from p2pftl.tasks.local_task import LocalTask

OWN_PATIENTS = ("validation", "own_test")
"""Splits with patients of the twin's own site."""


@dataclass(frozen=True)
class ClassificationTask(LocalTask):
    """Trains and scores a model on a twin's own training and validation studies.

    All twins are tested on the same test cohort.

    Attributes:
        features: cached outputs of frozen layers, shared by the twins of a process; None: no cache
        knowledge: how the twin learns from received models; needs `peer_model`
        peer_model: second network, for a received model; shared too
        extra_metrics: further metrics by key
        own_test_rows: rows of the test cohort that are of the twin's own site
    """

    model: Model
    classes: int
    features: CachedFeatures | None = None
    knowledge: DistillationPolicy | None = None
    peer_model: Model | None = None
    extra_metrics: Mapping[str, ImageMetric] = field(default_factory=dict)
    own_test_rows: tuple[int, ...] = field(default=(), kw_only=True)

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Train on the current data.

        Raises:
            TrainingDiverged: E340
        """
        if not teachers or self.knowledge is None or self.peer_model is None:
            return super().train_locally(vector, round, data, optimizer_state)
        student = self.make_student(vector, round, data, self.peer_model)
        plan = self.training_plan(round, data)
        return self.summarise_training(
            train_with_teachers(
                student, teachers, self.knowledge, plan, self.transfer, optimizer_state
            )
        )

    def make_objective(
        self, cohort: Cohort, recipe: Recipe, key: TrainingKey
    ) -> ClassificationObjective:
        return ClassificationObjective(self.model, cohort, recipe, key, self.features)

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        """Return the metrics of `vector`; outputs of layers frozen in `round` may be cached.

        The test split also gives the predictions, and so does the own one where they differ.
        With `own_test_rows` it holds the metrics of the own one too, as "own_test".
        """
        cohort = self.cohort(split, data)
        if len(cohort) == 0:
            return {}
        request = FeatureRequest(cohort, self._count_frozen(round, data), shared=split == "test")
        logits = torch.cat(list(iterate_logits(self.model, vector, request, self.features)))
        return self.score_outputs(logits, split, data)

    def compute_outputs(self, vector: Vector, images: Tensor) -> list[Tensor]:
        """Return the logits of the model `vector` for images, as `score` gets them in 32 bits."""
        self.model.load(vector)
        self.model.freeze()
        with self.model.use_32_bits():
            return [self.model(images).cpu()]

    def score_outputs(self, logits: Tensor, split: str, data: CurrentData) -> Mapping[str, Any]:
        """Return the metrics of logits [N, classes] for the images of `split`, as `score` does."""
        log_priors = None
        if self.recipe.own_prior and split in OWN_PATIENTS:
            log_priors = compute_log_priors(self.cohort("train", data).labels, self.classes)
        score = score_logits(
            logits,
            self.cohort(split, data),
            with_predictions=split == "test" or (split == "own_test" and self.recipe.own_prior),
            extra_metrics=self.extra_metrics,
            log_priors=log_priors,
        )
        metrics = flatten_score(score)
        if split == "test" and self.own_test_rows:  # so that no image is run twice
            own_logits = logits[list(self.own_test_rows)]
            metrics["own_test"] = self.score_outputs(own_logits, "own_test", data)
        return metrics

    def embed_images(
        self, vector: Vector, cohort: Cohort, round: int, data: CurrentData
    ) -> npt.NDArray[np.float64]:
        """Return the embeddings [N, width]; outputs of layers frozen in `round` may be cached."""
        depth = self._count_frozen(round, data)
        return compute_embeddings(self.model, vector, cohort, self.features, depth)

    def _count_frozen(self, round: int, data: CurrentData) -> int:
        phases = self.training_plan(round, data).phases
        return count_frozen_groups(
            self.layout, (name for phase in phases for name in phase.trained)
        )

    def make_student(
        self, vector: Vector, round: int, data: CurrentData, peer_model: Model
    ) -> Student:
        """Return the input of a knowledge policy: this twin's model in `round`, and its data.

        Args:
            peer_model: second network, for another model
        """
        return Student(
            self.model,
            peer_model,
            vector,
            self.cohort("train", data),
            self.recipe.at_round(round),
            (self.seed, self.name, round),
            self.features,
        )
