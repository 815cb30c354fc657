"""Run a model once, then score any subset of cases with intervals over patients."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.progress import track_items
from p2pftl.data.bags import Floats, Rows, encode_keys_as_integers
from p2pftl.data.boxes import BoxCohort, concatenate_box_annotations
from p2pftl.data.cohort import stack_targets
from p2pftl.experiments.inference.prediction import BATCH, predict_cohort, prepare_input
from p2pftl.experiments.inference.scoring import restore_task
from p2pftl.experiments.inference.series import OUTPUTS, UNFAMILIAR, Row
from p2pftl.experiments.validation.labelled_data import LabelledData
from p2pftl.learning.tasks.box_metrics import Detections
from p2pftl.learning.tasks.estimates import PredictedCases, Scores, resample_scores
from p2pftl.learning.tasks.network_task import NetworkTask

Scorer = Callable[[Rows], Scores]
"""A function that scores the cases with the given indices."""


class PredictionScorer:
    """A helper that runs a model on labelled data and scores its predictions.

    Attributes:
        unfamiliar: number of images that are unlike the training images; None if not checked

    Raises:
        UsageError: E620 if the model's outputs are not finite, or its task has no scores
    """

    def __init__(self, data: LabelledData) -> None:
        self._data = data
        self._model = data.model
        self._task = restore_task(data.model)
        self._classes = data.model.data.classes
        self.unfamiliar: int | None = None

    def detect_boxes(self) -> tuple[Detections, BoxCohort]:
        """Return a detector's predicted boxes for each image, and the ground-truth boxes."""
        boxes = []
        findings = []
        for cohort in self._read_batches(BATCH):
            boxes += self._task.predict(self._forward, cohort, self._model.card)["boxes"]
            findings.append(cohort.without_pixels())
        return boxes, concatenate_box_annotations(findings)

    def make_scorer(self) -> Scorer:
        """Return a function that scores subsets of cases, for models other than classifiers."""
        if not isinstance(self._task, NetworkTask):
            raise self._refuse(
                "the model's task cannot be scored outside a run: it does not support "
                "evaluation on external data"
            )
        return self._score_by_case() if self._task.has_estimates else self._score_by_task()

    def _score_by_case(self) -> Scorer:
        task = self._task
        data = self._data
        if self._model.pooling:
            results = self.compute_outputs()
        else:
            results = np.concatenate(
                [task.measure_cases(self._forward, one) for one in self._read_batches(1)]
            )
        targets = stack_targets(data.scored_samples)

        def score_subset(rows: Rows) -> Any:
            patients = encode_keys_as_integers(data.patients[rows].tolist())
            return task.estimate_scores(
                PredictedCases(results[rows], targets[rows], patients, self._classes)
            )

        return score_subset

    def _score_by_task(self) -> Scorer:
        """Return a function that computes the task's metrics, with uncertainty by resampling."""
        data = self._data
        known = dict[bytes, Any]()

        def predict(inputs: Tensor) -> Tensor:
            keys = [hashlib.sha256(one.contiguous().numpy().data).digest() for one in inputs]
            if not known.keys() >= {*keys}:
                known.update(zip(keys, self._forward(inputs).numpy().copy(), strict=True))
            return torch.from_numpy(np.stack([known[key] for key in keys]))

        def compute_task_metrics(rows: Rows) -> Any:
            images = np.flatnonzero(np.isin(data.bags.bag_indices, rows)) if data.bags else rows
            return self._task.score(predict, data.read([data.samples[row] for row in images]))

        return lambda rows: resample_scores(
            lambda kept: compute_task_metrics(rows[kept]), data.patients[rows]
        )

    def compute_outputs(self) -> Floats:
        """Return the network's outputs [cases, K], combined over images that share a label."""
        outputs = self._check(np.stack([row[OUTPUTS] for row in self._predict_images()]))
        return self._data.bags.pool(outputs) if self._data.bags else outputs

    def _predict_images(self) -> list[Row]:
        model = self._model
        rows = []
        for cohort in self._read_batches(1 if self._data.source.volume_slices else BATCH):
            rows += predict_cohort(model, prepare_input(model, cohort))
        if UNFAMILIAR in rows[0]:
            self.unfamiliar = sum(row[UNFAMILIAR] for row in rows)
        return rows

    def _read_batches(self, size: int) -> Iterator[Any]:
        samples = self._data.samples
        for start in track_items("evaluating batches", range(0, len(samples), size)):
            yield self._data.read(samples[start : start + size])

    def _forward(self, inputs: Tensor) -> Tensor:
        with torch.no_grad():
            outputs: Tensor = self._model.forward(inputs)
        self._check(outputs.numpy())
        return outputs

    def _check(self, outputs: Floats) -> Floats:
        if not np.isfinite(outputs).all():
            raise self._refuse("the model's outputs for these data are not finite")
        return outputs

    def _refuse(self, problem: str) -> UsageError:
        where = str(self._model.path)
        fix = "use p2pftl predict to see the model's predictions"
        return UsageError(codes.CANNOT_USE_MODEL, problem, where=where, fix=fix)
