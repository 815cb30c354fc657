"""The learner that trains and evaluates one twin's image classifier."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, cast

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn.functional import linear

from p2pftl.core.params import Vector, are_bitwise_equal
from p2pftl.data.cohort import Cohort
from p2pftl.data.datasets.cohort import DatasetCohort
from p2pftl.learning.feature_cache import HEAD_ROWS, AugmentedView, FrozenLayers
from p2pftl.learning.head_stack import HeadTraining, is_small_enough, train_heads
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    StackedTraining,
    Teacher,
    TrainingDiverged,
)
from p2pftl.learning.metrics import (
    compute_log_priors,
    flatten_metrics,
    iterate_logits,
    join_batches,
    pool_outputs,
    score_logits,
)
from p2pftl.learning.networks.linear_head import HeadValues, LinearHead
from p2pftl.learning.tasks.network_learner import NetworkLearner
from p2pftl.learning.training_loop import shuffle_batches
from p2pftl.learning.transfer import Transfer

MAX_KEPT_VALUES = 1 << 16  # comparing a longer vector would cost more than folding its head


@dataclass(frozen=True)
class ClassificationLearner(NetworkLearner):
    """A classifier's learner, with per-image predictions.

    Attributes:
        own_test_rows: rows of the test cohort that belong to the twin's site
        is_plain: whether the network's outputs and the loss are the built-in ones, so that a
            linear head can be computed without them
    """

    classes: int
    own_test_rows: tuple[int, ...] = field(default=(), kw_only=True)
    is_plain: bool = field(default=False, kw_only=True)
    _last_head: list[HeadValues] = field(
        default_factory=list, init=False, compare=False, repr=False
    )

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        """Return the metrics of the parameters `vector` on a split.

        The result for "test" includes per-image predictions. With `own_test_rows`, it also holds
        the metrics on the site's patients under "own_test".
        """
        return self.score_outputs(self.compute_logits(vector, split, data, round)[0], split, data)

    def compute_logits(
        self, vector: Vector, split: str, data: CurrentData, round: int
    ) -> tuple[Tensor, npt.NDArray[np.int64]]:
        """Return a split's logits [N, classes] and its labels [N].

        A row stands for a bag if the images have bags.
        """
        cohort = self.cohort(split, data)
        logits = self.compute_image_logits(vector, cohort, round)
        return pool_outputs(logits, cohort), cohort.labels[cohort.case_rows]

    def compute_image_logits(self, vector: Vector, cohort: Cohort, round: int) -> Tensor:
        """Return the logits [images, classes] of a cohort, which may be empty."""
        if not len(cohort):
            return torch.empty(0, self.classes)

        if head := self._find_lone_head(round):  # this is quicker than sharing the result
            layers = self._load_frozen_layers(vector)
            parameters = self._read_head(head, vector).folded
            view = AugmentedView(cohort)
            parts = (slice(first, first + HEAD_ROWS) for first in range(0, len(cohort), HEAD_ROWS))
            return torch.cat([linear(layers.read_vectors(view, one), *parameters) for one in parts])

        def compute() -> npt.NDArray[np.float32]:
            batches = iterate_logits(self.cache, vector, cohort, self.count_cacheable_groups(round))
            return join_batches(batches, len(cohort)).numpy(force=True)

        return torch.from_numpy(self.test_once("logits", vector, cohort, round, compute).copy())

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        if teachers or not self.can_stack(round, data):
            return super().train_locally(vector, round, data, optimizer_state, teachers)
        (result,) = self.train_stacked([(self, vector, round, data, optimizer_state)])
        if isinstance(result, TrainingDiverged):
            raise result
        return result

    def can_stack(self, round: int, data: CurrentData) -> bool:
        """Return whether the round trains a small linear head alone, by cross-entropy alone."""
        config = self.training_config
        head = self._find_lone_head(round)
        cohort = self.cohort("train", data)
        if head is None or not len(cohort) or cohort.bags is not None or cohort.target_names:
            return False
        augments = config.shift or config.flip or config.rescan or config.augment
        is_random = isinstance(cohort, DatasetCohort) and cohort.is_random
        has_terms = data.hooks or config.proximal or type(self.transfer).loss is not Transfer.loss
        is_custom = config.function or config.max_gradient_norm or not isinstance(config.loss, str)
        phase = self.training_plan(round).phase
        return (
            not (augments or is_random or has_terms or is_custom or phase.epochs == 0)
            and self.model.parameters.keys() & phase.trained == {*head.trained_names}
            and config.has_standard_optimizer
            and is_small_enough(head, config.batch)
        )

    @staticmethod
    def train_stacked(
        trainings: Sequence[StackedTraining],
    ) -> list[LocalTrainingResult | TrainingDiverged]:
        """Train the heads of several twins, each as `train_locally` would; see `head_stack`."""
        learners = [cast(ClassificationLearner, one[0]) for one in trainings]
        pairs = zip(learners, trainings, strict=True)
        results = train_heads([learner._describe_head(*one[1:]) for learner, one in pairs])
        return [
            one if isinstance(one, TrainingDiverged) else learner.summarise_training(one)
            for learner, one in zip(learners, results, strict=True)
        ]

    def _describe_head(
        self, vector: Vector, round: int, data: CurrentData, state: OptimizerState | None
    ) -> HeadTraining:
        assert self._head is not None
        config = self.training_config.at_round(round)
        key = self.seed, self.name, round
        cohort = self.cohort("train", data)
        phase = self.training_plan(round).phase
        vector = self.update_feature_statistics(vector, round, data)
        batches = [rows for _, rows in shuffle_batches(len(cohort), config, phase, key)]
        used = np.flatnonzero(np.bincount(np.concatenate(batches)))
        features = self._load_frozen_layers(vector).read_vectors(AugmentedView(cohort), used)
        log_priors = np.zeros(self._head.classes)
        if config.loss == "balanced":
            log_priors = compute_log_priors(cohort.labels, self._head.classes)
        trained = (self.model.parameters.keys() | self.model.statistics) & set(phase.trained)
        return HeadTraining(
            self._head,
            vector,
            self._read_head(self._head, vector).scaling,
            features.numpy(),
            cohort.labels[used],
            [used.searchsorted(rows) for rows in batches],
            log_priors,
            config,
            self.transfer,
            key,
            state if state and not config.reset_optimizer else {},
            tuple(trained),
        )

    @cached_property
    def _head(self) -> LinearHead | None:
        return LinearHead.find(self.model) if self.is_plain else None

    def _find_lone_head(self, round: int) -> LinearHead | None:
        """Return the linear head if all layers before it are frozen in `round`."""
        is_alone = self._head and self.count_cacheable_groups(round) == self.layout.depth - 1
        return self._head if is_alone else None

    def _read_head(self, head: LinearHead, vector: Vector) -> HeadValues:
        """Return the head of a vector, and keep it for later calls with the same values."""
        if len(vector) > MAX_KEPT_VALUES:
            return HeadValues(head, vector)
        if not (self._last_head and are_bitwise_equal(self._last_head[0].vector, vector)):
            self._last_head[:] = [HeadValues(head, vector.copy())]
        return self._last_head[0]

    def _load_frozen_layers(self, vector: Vector) -> FrozenLayers:
        if min(self.layout.groups) < self.layout.depth - 1:  # else they are not in the vector
            self.model.load(vector)
        self.model.freeze()
        return self.cache.wrap_frozen_layers(self.layout.depth - 1)

    def score_outputs(self, logits: Tensor, split: str, data: CurrentData) -> Mapping[str, Any]:
        """Return the metrics of a split's logits [N, classes], as `score` does."""
        if not len(logits):
            return {}
        score = score_logits(
            logits,
            self.cohort(split, data),
            with_predictions=split == "test",
            extra_metrics=self.extra_metrics,
        )
        metrics = flatten_metrics(score)
        rows = list(self.own_test_rows) if split == "test" else []
        # Reuse the test logits, so that no image is run twice.
        if rows and len(self.cohort("own_test", data)):
            bags = self.cohort(split, data).bags
            own = self.cohort("own_test", data)
            rows = rows if bags is None else bags.bag_indices[rows][own.case_rows].tolist()
            metrics["own_test"] = self.score_outputs(logits[rows], "own_test", data)
        return metrics
