"""Score a model file on labelled data, with the same decision rule as `predict`."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pftl.data.bags import encode_keys_as_integers
from p2pftl.data.cohort import Sample, attach_bags
from p2pftl.experiments.inference import chance
from p2pftl.experiments.inference.chance import ChanceTestResult
from p2pftl.experiments.inference.trained_model import TrainedModel

if TYPE_CHECKING:
    from torch import Tensor

_TINY = 1e-30  # keeps the odds of the thresholds 0 and 1 finite


def score_model(
    model: TrainedModel, cohort: Any, samples: Sequence[Sample]
) -> tuple[float | None, ChanceTestResult]:
    """Return the leading metric of the model's task, and whether the model beats chance.

    A classifier decides by its threshold. The metric is None if it is undefined, or if an output
    of the network is not finite.

    Args:
        cohort: the images of `samples` as read by a data source; must not be empty
    """
    import torch

    task = restore_task(model)
    cohort = attach_bags(cohort, samples, model.pooling)
    threshold = model.card.get("threshold")
    is_finite = True

    def predict(inputs: Tensor) -> Tensor:
        nonlocal is_finite
        outputs: Tensor = model.forward(inputs)
        is_finite &= bool(outputs.isfinite().all())
        if threshold and task.is_classifier:
            # Shift the positive logit so that argmax applies the threshold. The ranking of the
            # cases does not change.
            limit = threshold["value"]
            outputs = outputs.double().clone()
            outputs[:, threshold["positive"]] -= math.log((limit + _TINY) / (1 - limit + _TINY))
        return outputs

    # For these tasks, the test against chance needs the same outputs a second time.
    runs_twice = task.is_classifier or task.answer_kind is not None
    network = _cache_outputs(predict) if runs_twice else predict
    with torch.no_grad():
        scores = task.score(network, cohort)
        if not is_finite:
            return None, ChanceTestResult("chance", "its outputs are not numbers")
        evidence = _test_against_chance(task, network, cohort, samples, scores)
    score = scores.get(task.metrics.leading.key)
    return float(score) if score is not None and math.isfinite(score) else None, evidence


def restore_task(model: TrainedModel) -> Any:
    """Return a model's task with the values fitted in its run, such as a regression scale."""
    task: Any = model.task
    names = {field.name for field in fields(task)} & model.card["outputs"].keys()
    return replace(task, **{name: model.card["outputs"][name] for name in names})


def _cache_outputs(network: Callable[[Tensor], Tensor]) -> Callable[[Tensor], Tensor]:
    """Wrap a network so that the outputs for each input batch are cached."""
    import torch

    known: dict[bytes, tuple[Any, torch.dtype]] = {}

    def predict(inputs: Tensor) -> Tensor:
        key = hashlib.sha256(inputs.cpu().contiguous().numpy().data).digest()
        if key not in known:  # as lists, for the reason given in `join_batches`
            outputs = network(inputs)
            known[key] = outputs.tolist(), outputs.dtype
        return torch.tensor(known[key][0], dtype=known[key][1])

    return predict


def _test_against_chance(
    task: Any,
    network: Callable[[Tensor], Tensor],
    cohort: Any,
    samples: Sequence[Sample],
    scores: Mapping[str, Any],
) -> ChanceTestResult:
    patients = encode_keys_as_integers(sample.patient for sample in samples)
    if "dice_by_patient" in scores:
        return chance.compare_masks_to_chance(scores["dice_by_patient"], cohort, patients)
    if task.answer_kind == "boxes":
        return chance.compare_boxes_to_chance(
            task.list_answers(network, cohort)[1], cohort, patients
        )
    if task.is_classifier:
        truth, shares = task.list_answers(network, cohort)
        return chance.compare_classifier_to_chance(
            truth, shares.argmax(1), patients[cohort.case_rows]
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
    # Other tasks have no significance test. Only a score at or below chance is conclusive.
    metric = task.metrics.leading
    score = scores.get(metric.key)
    if None not in (score, metric.chance) and metric.improvement(metric.chance, score) <= 0:
        return ChanceTestResult(
            "chance", f"{metric.title} {score:.3g} against {metric.chance:g} by chance"
        )
    return ChanceTestResult("unproven", "its task has no test against chance")
