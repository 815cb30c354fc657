"""Training of a common encoder by twins with different classes, each with a private head."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np
from torch import Tensor, nn

from p2pftl.core.params import Vector
from p2pftl.data.cohort import Cohort
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    PostprocessedModel,
    Teacher,
)
from p2pftl.learning.lda.class_statistics import (
    choose_temperature,
    sum_log_losses,
)
from p2pftl.learning.lda.ridge import Penalty, Ridge, replace_head
from p2pftl.learning.lda.site_rows import SiteRows
from p2pftl.learning.tasks.classification.task import ClassificationLearner

MIN_CENTRED_BATCH = 8  # smaller batches, and those of a few bags, often hold a single class


@dataclass(frozen=True)
class PrivateHeadLearner(ClassificationLearner):
    """Classification with a head for the twin's own classes.

    The head has as many outputs as the largest label set of the run, so that all twins have the
    same layout. Loss and score use only the first `classes` of them.

    Attributes:
        shrink: see `Penalty`
    """

    shrink: float

    @property
    def _last_layer(self) -> nn.Module:
        return self.model.module.get_submodule(self.layout.names[-1].rpartition(".")[0])

    @contextmanager
    def use_model(self) -> Iterator[None]:
        with self._last_layer.register_forward_hook(lambda *call: call[-1][:, : self.classes]):
            yield

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Train for one round, centring each batch's logits to avoid distorting the encoder.

        Pooled features have a large common component. Without centring, the first steps would
        distort the encoder just to shift that component. This is mean-only batch normalisation
        (Salimans and Kingma 2016, https://arxiv.org/abs/1602.07868).
        """
        means = []
        has_bags = self.cohort("train", data).bags is not None

        def centre_logits(_: nn.Module, inputs: object, logits: Tensor) -> Tensor:
            if has_bags or len(logits) < MIN_CENTRED_BATCH:
                return logits
            mean = logits.mean((0, *range(2, logits.dim())), keepdim=True)
            if logits.requires_grad:  # not for other models that an algorithm evaluates
                means.append(mean.detach().flatten())
            return logits - mean

        with self._last_layer.register_forward_hook(centre_logits), self.use_model():
            result = super().train_locally(vector, round, data, optimizer_state, teachers)
        if means:
            result.vector[self.layout.spans[-1][0] :] -= means[-1].cpu().numpy()
        return result

    def compute_image_logits(self, vector: Vector, cohort: Cohort, round: int) -> Tensor:
        return super().compute_image_logits(vector, cohort, round)[:, : self.classes]

    def compute_outputs(self, vector: Vector, images: Tensor) -> list[Tensor]:
        return [logits[:, : self.classes] for logits in super().compute_outputs(vector, images)]

    def finish_round(
        self, vector: Vector, round: int, data: CurrentData, *, is_last: bool
    ) -> PostprocessedModel:
        """Fit the head to the merged encoder by LDA, unless the next round will train it."""
        if not ((is_last or self.receive_only) and len(self.cohort("train", data))):
            return PostprocessedModel(vector)
        with np.errstate(all="ignore"):  # an attacker's encoder may overflow
            fitted = self._fit_head(vector, self.cohort("train", data), round).copy()
            logits, labels = self.compute_logits(fitted, "validation", data, round)
            losses = sum_log_losses(logits.double().numpy(), labels, smooth=True)
            fitted[self.layout.spans[-2][0] :] /= choose_temperature([losses.astype(np.float32)])
        return PostprocessedModel(fitted)

    def _fit_head(self, vector: Vector, cohort: Cohort, round: int) -> Vector:
        embeddings = self.embed_images(vector, cohort, round)
        (outputs,) = self.layout.shapes[-1]
        rows = SiteRows(embeddings, cohort.labels, cohort.get_patients(), cohort.bags, outputs)
        statistics = rows.compute_statistics(rows.mask_local_training_rows(Penalty()))
        head = Ridge(statistics, outputs, Penalty(self.shrink)).fit_head()
        return replace_head(vector, head, self.layout)
