"""Training of a common encoder by twins with different classes, each with a private head."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import cached_property

from torch import Tensor

from p2pftl.core.params import Vector
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    RoundWorkload,
    Teacher,
)
from p2pftl.learning.tasks.classification.policy import Classification
from p2pftl.learning.tasks.classification.task import ClassificationTask
from p2pftl.learning.tasks.encoder.linear_probe import EncoderProbe
from p2pftl.learning.tasks.encoder.model import UniversalModel
from p2pftl.learning.tasks.interfaces import NetworkPolicy


@dataclass(frozen=True)
class PrivateHeadTask(ClassificationTask):
    """Classification with a head for the twin's own classes.

    The head has as many outputs as the largest label set of the run, so that all twins have the
    same layout. Loss and score use only the first `classes` of them. The transfer policy must keep
    the head private (`fedper`).

    Attributes:
        cohorts: images by split, with labels 0..classes-1 of the twin's own classes
        receive_only: whether the twin only receives updates; then it does not train, and its head
            is not scored
    """

    receive_only: bool = False
    policy: NetworkPolicy = field(default=Classification(), kw_only=True)

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        workload = super().workload(round, data)
        if self.receive_only:
            return replace(workload, available_samples=0, receive_only=True)
        return workload

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Train on the current data.

        `teachers` must be empty, because other twins may have other classes.

        Raises:
            TrainingDiverged: E340
        """
        assert not teachers
        with self.use_model():
            return super().train_locally(vector, round, data, optimizer_state)

    def use_model(self) -> AbstractContextManager[None]:
        return self._universal.limit_outputs(self.classes)

    def score(
        self, vector: Vector, split: str, data: CurrentData, round: int
    ) -> Mapping[str, object]:
        """Return the metrics for the twin's own classes, and those of `EncoderProbe`."""
        if self.receive_only:
            return self._encoder_probe(vector, split)
        with self._universal.limit_outputs(self.classes):
            head_metrics = super().score(vector, split, data, round)
        if head_metrics and split != "train":
            return {**head_metrics, **self._encoder_probe(vector, split)}
        return head_metrics

    def compute_outputs(self, vector: Vector, images: Tensor) -> list[Tensor]:
        """Return the features of images, and the logits of the twin's classes if it has trained."""
        with self._universal.limit_outputs(self.classes), self.model.use_32_bits():
            logits = super().compute_outputs(vector, images)
            features = self._universal.compute_pooled_features(images)
        return [features] if self.receive_only else [features, *logits]

    @cached_property
    def _encoder_probe(self) -> EncoderProbe:
        return EncoderProbe(self._universal, self.start, self.cohorts, self.classes)

    @property
    def _universal(self) -> UniversalModel:
        assert isinstance(self.model, UniversalModel)
        assert self.classes <= self.model.classes
        return self.model
