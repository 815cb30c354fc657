"""Run a model once, then score any subset of cases with intervals over patients."""

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from p2pftl.core.utils.progress import track_items
from p2pftl.data.bags import Floats, Rows, encode_keys_as_integers
from p2pftl.data.boxes import BoxCohort, concatenate_box_annotations
from p2pftl.data.cohort import stack_targets
from p2pftl.experiments.inference.prediction import BATCH, predict_cohort, prepare_input
from p2pftl.experiments.inference.scoring import (
    NonFiniteOutputError,
    cache_network,
    make_predictor,
    restore_task,
)
from p2pftl.experiments.inference.series import OUTPUTS, UNFAMILIAR
from p2pftl.experiments.validation.labelled_data import LabelledData
from p2pftl.learning.tasks.box_metrics import Detections
from p2pftl.learning.tasks.estimates import PredictedCases, Scores, resample_scores
from p2pftl.learning.tasks.network_task import NetworkTask

Scorer = Callable[[Rows], Scores]
"""A function that scores the cases with the given indices."""


def compute_outputs(data: LabelledData) -> tuple[Floats, int | None]:
    """Return the network's outputs [cases, K], combined over images that share a label.

    The second result counts the images that are unlike the training images; None if not checked.

    Raises:
        NonFiniteOutputError: as do the other functions that run the model
    """
    rows = []
    for cohort in _read_batches(data, 1 if data.source.volume_slices else BATCH):
        rows += predict_cohort(data.model, prepare_input(data.model, cohort))
    outputs = np.stack([row[OUTPUTS] for row in rows])
    if not np.isfinite(outputs).all():
        raise NonFiniteOutputError
    unfamiliar = sum(row[UNFAMILIAR] for row in rows) if UNFAMILIAR in rows[0] else None
    return data.bags.pool(outputs) if data.bags else outputs, unfamiliar


def detect_boxes(data: LabelledData) -> tuple[Detections, BoxCohort]:
    """Return a detector's predicted boxes for each image, and the ground-truth boxes."""
    task = restore_task(data.model)
    boxes = []
    findings = []
    for cohort in _read_batches(data, BATCH):
        boxes += task.predict(make_predictor(data.model), cohort, data.model.card)["boxes"]
        findings.append(cohort.without_pixels())
    return boxes, concatenate_box_annotations(findings)


def make_scorer(data: LabelledData, task: NetworkTask) -> tuple[Scorer, int | None]:
    """Return a function that scores subsets of cases, for models other than classifiers.

    The second result is that of `compute_outputs`.
    """
    if not task.has_estimates:
        return _make_resampling_scorer(data, task), None
    unfamiliar = None
    if data.model.pooling:
        results, unfamiliar = compute_outputs(data)
    else:
        network = make_predictor(data.model)
        results = np.concatenate(
            [task.measure_cases(network, one) for one in _read_batches(data, 1)]
        )
    targets = stack_targets(data.scored_samples)
    classes = data.model.data.classes

    def score_subset(rows: Rows) -> Scores:
        patients = encode_keys_as_integers(data.patients[rows].tolist())
        return task.estimate_scores(PredictedCases(results[rows], targets[rows], patients, classes))

    return score_subset, unfamiliar


def _make_resampling_scorer(data: LabelledData, task: NetworkTask) -> Scorer:
    """Return a function that computes the task's metrics, with uncertainty by resampling."""
    network = cache_network(data.model)

    def compute_task_metrics(rows: Rows) -> Any:
        images = np.flatnonzero(np.isin(data.bags.bag_indices, rows)) if data.bags else rows
        return task.score(network, data.read([data.samples[row] for row in images]))

    return lambda rows: resample_scores(
        lambda kept: compute_task_metrics(rows[kept]), data.patients[rows]
    )


def _read_batches(data: LabelledData, size: int) -> Iterator[Any]:
    for start in track_items("evaluating batches", range(0, len(data.samples), size)):
        yield data.read(data.samples[start : start + size])
