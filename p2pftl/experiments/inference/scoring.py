"""Score a model file on labelled data, with the same decision rule as `predict`."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pftl.core.intervals import Floats, Integers
from p2pftl.data.bags import encode_keys_as_integers
from p2pftl.data.cohort import Sample, attach_bags
from p2pftl.experiments.inference.trained_model import TrainedModel
from p2pftl.learning.thresholds import find_positive_class
from p2pftl.reporting.results import chance
from p2pftl.reporting.results.chance import ChanceTestResult
from p2pftl.reporting.results.evaluation.predictions import TABLE_METRICS, PredictionTable

if TYPE_CHECKING:
    from torch import Tensor


class NonFiniteOutputError(ArithmeticError):
    """A network returned an infinite value or NaN."""


def tabulate_model(
    model: TrainedModel, logits: Floats, labels: Integers, patients: Integers
) -> PredictionTable:
    """Return the table of a classifier's `logits` [N, classes], at the threshold in its card."""
    positive: int | None = None
    if stored := model.card.get("threshold"):
        positive = stored["positive"]
    elif len(model.data.classes) == 2:
        positive = find_positive_class(model.data.classes, None)[0]
    return PredictionTable.from_logits(logits[None], labels, patients, positive, model.threshold)


def score_model(
    model: TrainedModel, cohort: Any, samples: Sequence[Sample]
) -> tuple[float | None, ChanceTestResult]:
    """Return the leading metric of the model's task, and whether the model beats chance.

    A classifier decides by its threshold. The metric is None if it is undefined, or if an output
    of the network is not finite.

    Args:
        cohort: the images of `samples` as read by a data source; must not be empty
    """
    cohort = attach_bags(cohort, samples, model.pooling)
    patients = encode_keys_as_integers(sample.patient for sample in samples)
    measure = _score_classifier if model.is_classifier else _score_task
    try:
        score, evidence = measure(model, cohort, patients)
    except NonFiniteOutputError:
        return None, ChanceTestResult("chance", "its outputs are not numbers")
    return float(score) if score is not None and math.isfinite(score) else None, evidence


def restore_task(model: TrainedModel) -> Any:
    """Return a model's task with the values fitted in its run, such as a regression scale."""
    task: Any = model.task
    names = {field.name for field in fields(task)} & model.card["outputs"].keys()
    return replace(task, **{name: model.card["outputs"][name] for name in names})


def run_network(model: TrainedModel, inputs: Tensor) -> Tensor:
    """Return a model's outputs for a batch, or raise `NonFiniteOutputError`."""
    import torch

    with torch.no_grad():
        outputs = model.forward(inputs)
    if not outputs.isfinite().all():
        raise NonFiniteOutputError
    return outputs


def cache_network(model: TrainedModel) -> Callable[[Tensor], Tensor]:
    """Return a version of `run_network` that remembers the output for each image.

    A task's `score` takes a network, not outputs, so scoring twice would run the network twice.
    """
    import torch

    known: dict[bytes, tuple[bytes, Any, tuple[int, ...]]] = {}

    def recall(key: bytes) -> Any:
        content, dtype, shape = known[key]
        return np.frombuffer(content, dtype).reshape(shape)

    def predict(inputs: Tensor) -> Tensor:
        keys = [hashlib.sha256(one.cpu().contiguous().numpy().data).digest() for one in inputs]
        if not known.keys() >= {*keys}:
            for key, output in zip(keys, run_network(model, inputs).numpy(), strict=True):
                # Keep no tensors, for the reason given in `join_batches`.
                known[key] = output.tobytes(), output.dtype, output.shape
        return torch.from_numpy(np.stack([*map(recall, keys)]))

    return predict


def _score_classifier(
    model: TrainedModel, cohort: Any, patients: Integers
) -> tuple[float | None, ChanceTestResult]:
    from p2pftl.learning.tasks.image_network import compute_case_predictions

    network = partial(run_network, model)
    logits = compute_case_predictions(network, cohort).double().numpy()
    rows = cohort.case_rows
    table = tabulate_model(model, logits, cohort.labels[rows], patients[rows])
    predicted = table.predicted_classes[0]
    evidence = chance.compare_classifier_to_chance(table.labels, predicted, table.patients)
    key = model.task.metrics.leading.key
    if key not in TABLE_METRICS:  # only a custom task can compute its own metric
        return restore_task(model).score(network, cohort).get(key), evidence
    estimate = table.estimate_metric(key)
    return estimate.value if estimate else None, evidence


def _score_task(
    model: TrainedModel, cohort: Any, patients: Integers
) -> tuple[float | None, ChanceTestResult]:
    task = restore_task(model)
    # For tasks with answers, the test against chance needs the same outputs a second time.
    network = cache_network(model) if task.answer_kind else partial(run_network, model)
    scores = task.score(network, cohort)
    evidence = _test_against_chance(task, network, cohort, patients, scores)
    return scores.get(task.metrics.leading.key), evidence


def _test_against_chance(
    task: Any,
    network: Callable[[Tensor], Tensor],
    cohort: Any,
    patients: Integers,
    scores: Mapping[str, Any],
) -> ChanceTestResult:
    if "dice_by_patient" in scores:
        return chance.compare_masks_to_chance(scores["dice_by_patient"], cohort, patients)
    if task.answer_kind == "boxes":
        return chance.compare_boxes_to_chance(
            task.list_answers(network, cohort)[1], cohort, patients
        )
    if task.answer_kind == "labels":
        from p2pftl.learning.tasks.image_network import compute_case_predictions

        truth = cohort.targets[cohort.case_rows]
        logits = compute_case_predictions(network, cohort).double().numpy()
        return chance.compare_multilabel_to_chance(truth, logits, patients[cohort.case_rows])
    if task.answer_kind == "values":
        rows = cohort.case_rows[np.isfinite(cohort.targets[cohort.case_rows, 0])]
        truth, estimates = task.list_answers(network, cohort)
        return chance.compare_regression_to_chance(truth, estimates, patients[rows])
    metric = task.metrics.leading
    return chance.compare_score_to_chance(metric, scores.get(metric.key))
