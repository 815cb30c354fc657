"""The learner that trains and evaluates one twin's image classifier."""

from __future__ import annotations

from collections.abc import Callable, Mapping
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
    compute_classification_metrics,
    compute_log_priors,
    flatten_metrics,
    iterate_logits,
    join_batches,
    pool_outputs,
    score_logits,
)
from p2pftl.learning.tasks.network_learner import NetworkLearner

MIN_PRIOR_GAIN = 1.645
"""Gain in standard errors that a site's class prior must show (one-sided, 5 %)."""

ComputeLogits = Callable[[str], tuple[Tensor, npt.NDArray[np.int64]]]
"""Returns one model's logits [N, classes] and the labels [N] for the name of a split."""


@dataclass(frozen=True)
class ClassificationLearner(NetworkLearner):
    """A classifier's learner, with per-image predictions and an optional local class prior.

    Attributes:
        own_test_rows: rows of the test cohort that belong to the twin's site
    """

    classes: int
    own_test_rows: tuple[int, ...] = field(default=(), kw_only=True)

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        """Return the metrics of the parameters `vector` on a split.

        The result includes per-image predictions for "test", and for "own_test" if the site's class
        prior is used. With `own_test_rows`, the result for "test" holds the metrics on the site's
        patients under "own_test". Those hold the effect of the class prior under "own_prior".
        """
        return self.score_model(
            lambda name: self.compute_logits(vector, name, data, round), split, data
        )

    def compute_logits(
        self, vector: Vector, split: str, data: CurrentData, round: int
    ) -> tuple[Tensor, npt.NDArray[np.int64]]:
        """Return a split's logits [N, classes], without the class prior, and its labels [N].

        A row stands for a bag if the images have bags.
        """
        cohort = self.cohort(split, data)
        logits = self.compute_image_logits(vector, cohort, round)
        return pool_outputs(logits, cohort), cohort.labels[cohort.case_rows]

    def compute_image_logits(self, vector: Vector, cohort: Cohort, round: int) -> Tensor:
        """Return the logits [images, classes] of a cohort, which may be empty."""
        if not len(cohort):
            return torch.empty(0, self.classes)
        batches = iterate_logits(self.cache, vector, cohort, self.count_cacheable_groups(round))
        return join_batches(batches, len(cohort))

    def score_model(
        self, predict: ComputeLogits, split: str, data: CurrentData
    ) -> Mapping[str, Any]:
        """Return the metrics of the logits that `predict` computes, as `score` does."""
        uses_prior = False
        if self.training_config.own_prior and split in ("test", "own_test"):
            uses_prior = self._has_gain_from_prior(predict, data)
        return self._score_outputs(predict(split)[0], split, data, uses_prior)

    def _has_gain_from_prior(self, predict: ComputeLogits, data: CurrentData) -> bool:
        """Return whether the class prior significantly raises the validation accuracy.

        This is McNemar's test, with the cases of each patient added up first.
        """
        cohort = self.cohort("validation", data)
        if not len(cohort):
            return False
        logits, labels = predict("validation")
        plain = logits.double().cpu().numpy()
        is_right = (plain + self._compute_log_priors(data)).argmax(1) == labels
        changes = is_right.astype(np.float64) - (plain.argmax(1) == labels)
        gains = np.bincount(cohort.get_patients()[cohort.case_rows], changes)
        return bool(gains.sum() > MIN_PRIOR_GAIN * np.linalg.norm(gains))

    def _score_outputs(
        self, logits: Tensor, split: str, data: CurrentData, uses_prior: bool
    ) -> Mapping[str, Any]:
        if not len(logits):
            return {}
        log_priors = None
        if uses_prior and split == "own_test":
            log_priors = self._compute_log_priors(data)
        score = score_logits(
            logits,
            self.cohort(split, data),
            with_predictions=split == "test"
            or (split == "own_test" and self.training_config.own_prior),
            extra_metrics=self.extra_metrics,
            log_priors=log_priors,
        )
        metrics = flatten_metrics(score)
        rows = list(self.own_test_rows) if split == "test" else []
        has_own_test = bool(rows) and len(self.cohort("own_test", data)) > 0
        if has_own_test:  # reuse the test logits, so that no image is run twice
            bags = self.cohort(split, data).bags
            own = self.cohort("own_test", data)
            rows = rows if bags is None else bags.bag_indices[rows][own.case_rows].tolist()
            metrics["own_test"] = self._score_outputs(logits[rows], "own_test", data, uses_prior)
        # At a live site, all test images belong to that site.
        is_own = split == "own_test" or (rows and not has_own_test)
        if is_own and self.training_config.own_prior:
            own = self.cohort(split, data)
            comparison = self._compare_priors(logits, own.labels[own.case_rows], data)
            metrics["own_prior"] = comparison | {"is_used": uses_prior}
        return metrics

    def _compute_log_priors(self, data: CurrentData) -> npt.NDArray[np.float64]:
        train = self.cohort("train", data)
        return compute_log_priors(train.labels[train.case_rows], self.classes)

    def _compare_priors(
        self, logits: Tensor, labels: npt.NDArray[np.int64], data: CurrentData
    ) -> dict[str, Any]:
        """Compare the site's test results with and without its class prior.

        The result holds the fields of `OwnPriorCompared`.
        """
        log_priors = self._compute_log_priors(data)
        scores = [
            compute_classification_metrics(logits + added, torch.from_numpy(labels))
            for added in (0.0, torch.from_numpy(log_priors).to(logits))
        ]
        return {
            "confusions": [score["confusion"] for score in scores],
            "losses": [score["loss"] for score in scores],
            "frequent": int(log_priors.argmax()),
        }
