"""The learner that trains and evaluates one twin's image classifier."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pftl.core.params import Vector
from p2pftl.data.cohort import Cohort
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.metrics import (
    flatten_metrics,
    iterate_logits,
    join_batches,
    pool_outputs,
    score_logits,
)
from p2pftl.learning.tasks.network_learner import NetworkLearner


@dataclass(frozen=True)
class ClassificationLearner(NetworkLearner):
    """A classifier's learner, with per-image predictions.

    Attributes:
        own_test_rows: rows of the test cohort that belong to the twin's site
    """

    classes: int
    own_test_rows: tuple[int, ...] = field(default=(), kw_only=True)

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

        def compute() -> npt.NDArray[np.float32]:
            batches = iterate_logits(self.cache, vector, cohort, self.count_cacheable_groups(round))
            return join_batches(batches, len(cohort)).numpy(force=True)

        is_head_alone = self.count_cacheable_groups(round) == self.layout.depth - 1
        if is_head_alone and self.cache.has_joined_vectors(cohort):
            return torch.from_numpy(compute())  # this is quicker than sharing the result
        return torch.from_numpy(self.test_once("logits", vector, cohort, round, compute).copy())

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
