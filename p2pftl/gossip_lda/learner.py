"""The twin's learner, which prepares the statistics in place of training and scores the head.

The twin's parameter vector holds no statistics. It is

    [model | shared head | public head | pooling]

The model's last layer is the head in use. The other parts are small, are never sent, and are 0
while they do not exist. The report compares the uncalibrated shared head with the local head, and a
private run saves the public head. The pooling has a 1 for each block that uses key slices.
"""

import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import ParameterLayout, Vector, gather_ranges, scatter_ranges
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.estimator import Estimator
from p2pftl.gossip_lda.features import SiteData, embed_cohort
from p2pftl.gossip_lda.heads import OWN, SHARED, Heads
from p2pftl.gossip_lda.key_slices.choice import choose_local_pooling
from p2pftl.gossip_lda.key_slices.statistics import measure_label_offset
from p2pftl.gossip_lda.last_result import LastResult
from p2pftl.gossip_lda.record import RecordFormat
from p2pftl.gossip_lda.statistics import SharingLimits, SiteStatistics
from p2pftl.learning.distillation.extension import ParameterExtension
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    Task,
    Teacher,
)
from p2pftl.learning.lda.class_statistics import choose_temperature
from p2pftl.learning.lda.key_slices import measure_logit_offsets
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.ridge import LinearHead, apply_temperature, replace_head
from p2pftl.learning.tasks.extended import ExtendedLearner

if TYPE_CHECKING:
    from torch import Tensor

SHARED_HEAD = "lda.shared_head"
PUBLIC_HEAD = "lda.public_head"
POOLING = "lda.uses_key_slices"


def get_tensor(vector: Vector, layout: ParameterLayout, name: str) -> Vector:
    """Return the flat values of one tensor of a parameter vector."""
    return gather_ranges(vector, layout.ranges([name]))


@dataclass(frozen=True)
class LdaLearner(ExtendedLearner[ParameterExtension]):
    """A learner with a frozen backbone, whose head is written by the exchange.

    Attributes:
        make_estimator: creates the exact or the private estimator
    """

    record_format: RecordFormat
    limits: SharingLimits
    make_estimator: Callable[[SiteStatistics], Estimator]
    _estimator: LastResult[tuple[Estimator, Cohort]] = field(default_factory=LastResult, init=False)
    _offsets: LastResult[tuple[float, ...]] = field(default_factory=LastResult, init=False)

    def get_estimator(self, data: CurrentData) -> Estimator:
        """Return the estimator of the twin's current images, embedding them if they are new."""
        train = self.base.cohort("train", data)
        validation = self.base.cohort("validation", data)

        def build() -> tuple[Estimator, Cohort]:
            site = SiteData(
                train,
                embed_cohort(self.base, train, self.record_format, self.record_format.rescan),
                embed_cohort(self.base, validation, self.record_format),
            )
            statistics = SiteStatistics(site, self.record_format, self.limits)
            # The cached result refers to both cohorts, so no other object can get their IDs.
            return self.make_estimator(statistics), validation

        estimator, _ = self._estimator.get_or_compute((id(train), id(validation)), build)
        return estimator

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Prepare the statistics and measure the training loss. Only a merge changes the head."""
        loss = self._measure_training_loss(vector, round, data)
        self.get_estimator(data).prepare()
        return LocalTrainingResult(vector, loss, 0, 0, 0.0)

    def without_exchange(self) -> Task:
        if self.record_format.kind == "classes":  # `compare_heads` already scores the local head
            return self.base
        # Keep the closed-form head, so that its benefit is not credited to the exchange.
        model = self.base, self.policy, self.layout, self.record_format
        return LocalLdaLearner(*model, SharingLimits(), self.make_estimator)

    # ------------------------------------------------------------------ heads in the vector

    def write_heads(self, vector: Vector, heads: Heads, temperatures: Sequence[float]) -> Vector:
        """Return `vector` with the calibrated heads of all blocks as the model's last layer."""
        calibrated = [
            apply_temperature(head, temperature) if head else None
            for head, temperature in zip(heads, temperatures, strict=True)
        ]
        if head := self.record_format.join_heads(calibrated):
            return replace_head(vector, head, self.base.layout)
        # An earlier head must not outlive the records that it was fitted to.
        return np.concatenate((self.base.initial_parameters(), self.split_vector(vector)[1]))

    def keep_shared_heads(
        self, vector: Vector, estimator: Estimator, shared: Heads, public: LinearHead | None = None
    ) -> Vector:
        """Return `vector` with the shared head, public head and pooling of a merge."""
        absent = np.zeros((self.record_format.outputs, self.record_format.width + 1))
        heads = self.record_format.join_heads(shared), public
        matrices = [np.column_stack(head) if head else absent for head in heads]
        values = np.append(matrices, estimator.statistics.uses_key_slices).astype(np.float32)
        return scatter_ranges(
            vector, self.layout.ranges([SHARED_HEAD, PUBLIC_HEAD, POOLING]), values
        )

    def build_public_model_vector(self, vector: Vector) -> Vector:
        """Return the initial parameters with the public head, and nothing else of `vector`."""
        head = self.read_public_head(vector)
        return replace_head(self.initial_parameters(), head, self.base.layout)

    def read_public_head(self, vector: Vector) -> LinearHead:
        """Return the head that was fitted to the noisy total alone."""
        return self._read_head(vector, PUBLIC_HEAD)

    def _read_head(self, vector: Vector, name: str) -> LinearHead:
        values = get_tensor(vector, self.layout, name).astype(np.float64)
        matrix = values.reshape(self.record_format.outputs, -1)
        return matrix[:, :-1], matrix[:, -1]

    # ------------------------------------------------------------------ scoring

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        if self.record_format.kind == "classes":
            return super().score(vector, split, data, round)
        data = self.apply_chosen_pooling(vector, split, data, round)
        return self.base.score(self.split_vector(vector)[0], split, data, round)

    def compute_logits(
        self, vector: Vector, split: str, data: CurrentData, round: int
    ) -> tuple[Tensor, npt.NDArray[np.int64]]:
        model = self.split_vector(vector)[0]
        images = self.base.cohort(split, self.apply_chosen_pooling(vector, split, data, round))
        if not (bags := images.bags):
            return self.base.compute_logits(model, split, data, round)
        # The feature cache knows the original cohort.
        logits = self.base.compute_image_logits(
            model, self.base.cohort(split, data), round
        ).double()
        return logits.new_tensor(bags.pool(logits.numpy())), images.labels[bags.first_rows]

    def compare_heads(self, vector: Vector, split: str, data: CurrentData) -> dict[str, Floats]:
        """Compute a split's logits [cases, classes] under the shared head and the local head.

        The shared head is uncalibrated. The result is empty if there is no shared head.
        """
        if not get_tensor(vector, self.layout, SHARED_HEAD).any():
            return {}
        local = self._choose_local_estimator(data)
        (local_head,) = local.fit_local_heads()
        # With more than two classes, the temperature changes the order of a class's probabilities.
        if local_head and self.record_format.classes > 2:
            (losses,) = local.measure_local_losses()
            local_head = apply_temperature(local_head, choose_temperature([losses]))
        (images,) = embed_cohort(self.base, self.base.cohort(split, data), self.record_format)

        def apply_head(head: LinearHead | None, uses_key_slices: Sequence[bool]) -> Floats:
            rows = images if any(uses_key_slices) else images.average_bags()
            return rows.pool_outputs_per_case(rows.apply_head(head))

        choices = self.policy.read_pooling_choices(vector, self.layout)
        return {
            SHARED: apply_head(self._read_head(vector, SHARED_HEAD), choices),
            OWN: apply_head(local_head, local.statistics.uses_key_slices),
        }

    def _measure_training_loss(self, vector: Vector, round: int, data: CurrentData) -> float:
        """Compute the current model's loss on the twin's training images."""
        if self.record_format.kind == "classes":
            return float(self.score(vector, "train", data, round)["loss"])
        from p2pftl.learning.tasks.image_network import compute_case_predictions  # imports torch

        task = self.base.policy
        images = self.base.cohort("train", self.apply_chosen_pooling(vector, "train", data, round))
        if not len(images):
            return 0.0
        network = self.base.make_predictor(self.split_vector(vector)[0], round)
        outputs = compute_case_predictions(network, images).float()
        return float(task.compute_loss(outputs, task.get_targets(images, images.case_rows)))

    # ------------------------------------------------------------------ labels of whole studies

    def can_use_key_slices(self, data: CurrentData) -> bool:
        """Return whether labels cover whole studies, and key slices may compete with the mean."""
        bags = self.base.cohort("train", data).bags or self.base.cohort("test", data).bags
        return self.policy.compares_pooling and bags is not None and bags.pooling.share < 1

    def apply_chosen_pooling(
        self, vector: Vector, split: str, data: CurrentData, round: int
    ) -> CurrentData:
        images = self.base.cohort(split, data)
        if not images.bags:
            return data
        choices = self.policy.read_pooling_choices(vector, self.layout)
        pooling = images.bags.pooling.apply_choices(choices)
        if any(choices) and self.base.cohort("train", data).bags:
            site = self.get_estimator(data).statistics.site
            model = self.split_vector(vector)[0]
            key = site, zlib.crc32(model.data)
            measure = partial(self._measure_offsets, site, model, choices, round)
            pooling = replace(pooling, offsets=self._offsets.get_or_compute(key, measure))
        pooled = replace(images, bags=replace(images.bags, pooling=pooling))
        return replace(data, cohorts={**data.cohorts, split: pooled})

    def _measure_offsets(
        self, site: SiteData, model: Vector, choices: Sequence[bool], round: int
    ) -> tuple[float, ...]:
        """Measure the logit offsets of key-slice pooling on the twin's training studies."""
        images = site.images
        assert images.bags is not None
        if self.record_format.kind == "classes":
            logits = self.base.compute_image_logits(model, images, round).double().numpy()
            return measure_logit_offsets(logits, images.labels, images.bags)
        *_, weight, bias = self.base.layout.unflatten(model).values()
        outputs = site.train[0].apply_head((weight.astype(float), bias.astype(float)))
        return tuple(
            measure_label_offset(rows, outputs[:, k]) if choices[k] else 0.0
            for k, rows in enumerate(site.train)
        )

    def _choose_local_estimator(self, data: CurrentData) -> Estimator:
        estimator = self.get_estimator(data)
        return choose_local_pooling(estimator) if self.can_use_key_slices(data) else estimator


class LocalLdaLearner(LdaLearner):
    """The local baseline of a live twin, which fits its head without an exchange."""

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        loss = self._measure_training_loss(vector, round, data)
        estimator = self._choose_local_estimator(data)
        heads = estimator.fit_local_heads()
        vector = self.keep_shared_heads(vector, estimator, heads)
        vector = self.write_heads(vector, heads, [1.0] * len(heads))
        return LocalTrainingResult(vector, loss, 0, 0, 0.0)
