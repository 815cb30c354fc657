"""Score a model file on labelled data, with the same decision rule as `predict`."""

import hashlib
import math
from collections.abc import Callable, Sequence
from dataclasses import fields, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from p2pftl.core.intervals import Floats, Integers
from p2pftl.data.bags import encode_keys_as_integers
from p2pftl.data.cohort import Sample, attach_bags
from p2pftl.experiments.inference.trained_model import TrainedModel
from p2pftl.learning.result_cache import Predictor
from p2pftl.learning.thresholds import find_positive_class
from p2pftl.reporting.results import chance
from p2pftl.reporting.results.chance import ChanceTestResult
from p2pftl.reporting.results.evaluation.predictions import TABLE_METRICS, PredictionTable

if TYPE_CHECKING:
    from torch import Tensor


class NonFiniteOutputError(ArithmeticError):
    """A network returned an infinite value or NaN."""


class ModelScore(NamedTuple):
    """The result of scoring a model on labelled data.

    Attributes:
        value: the leading metric of the model's task
        evidence: whether the model beats chance
        kind: "class", "labels", "values" or "masks", or "" if there are no `cases`
        cases: the patient's number, the answer and the truth of each case, in the form that
            `hospital.pacs.answer_scores.LabelledAnswer` gives for this kind
    """

    value: float | None
    evidence: ChanceTestResult
    kind: str = ""
    cases: Sequence[tuple[int, Any, Any]] = ()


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


def score_model(model: TrainedModel, cohort: Any, samples: Sequence[Sample]) -> ModelScore:
    """Score a model by the leading metric of its task, and test whether it beats chance.

    A classifier decides by its threshold. The metric is None if it is undefined, or if an output
    of the network is not finite.

    Args:
        cohort: the images of `samples` as read by a data source; must not be empty
    """
    cohort = attach_bags(cohort, samples, model.pooling)
    patients = encode_keys_as_integers(sample.patient for sample in samples)
    measure = _score_classifier if model.is_classifier else _score_task
    try:
        found = measure(model, cohort, patients)
    except NonFiniteOutputError:
        return ModelScore(None, ChanceTestResult("chance", "its outputs are not numbers"))
    value = math.nan if found.value is None else float(found.value)
    return found._replace(value=value if math.isfinite(value) else None)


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


def make_predictor(model: TrainedModel) -> Predictor:
    """Return `run_network` as the network that a task takes."""
    return Predictor(partial(run_network, model), model.device)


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


def _score_classifier(model: TrainedModel, cohort: Any, patients: Integers) -> ModelScore:
    from p2pftl.learning.tasks.image_network import compute_case_predictions

    network = make_predictor(model)
    logits = compute_case_predictions(network, cohort).double().numpy()
    rows = cohort.case_rows
    table = tabulate_model(model, logits, cohort.labels[rows], patients[rows])
    predicted = table.predicted_classes[0]
    evidence = chance.compare_classifier_to_chance(table.labels, predicted, table.patients)
    names = np.array(model.data.classes)
    cases = [*zip(table.patients, names[predicted], names[table.labels], strict=True)]
    key = model.task.metrics.leading.key
    if key not in TABLE_METRICS:  # only a custom task can compute its own metric
        value = restore_task(model).score(network, cohort).get(key)
        return ModelScore(value, evidence, "class", cases)
    estimate = table.estimate_metric(key)
    return ModelScore(estimate.value if estimate else None, evidence, "class", cases)


def _score_task(model: TrainedModel, cohort: Any, patients: Integers) -> ModelScore:
    task = restore_task(model)
    # For tasks with answers, the test against chance needs the same outputs a second time.
    network = cache_network(model) if task.answer_kind else make_predictor(model)
    scores = task.score(network, cohort)
    value = scores.get(task.metrics.leading.key)
    if "dice_by_patient" in scores:
        own, trivial = chance.tabulate_dice(scores["dice_by_patient"], cohort)
        known = np.isfinite(own)
        rows = known.nonzero()[0]
        evidence = chance.compare_dice_to_chance(own[known], trivial[known], patients[rows])
        means = chance.average_dice(own, trivial)
        return ModelScore(value, evidence, "masks", [(patients[k], *means[k]) for k in means])
    if task.answer_kind == "boxes":  # no cases, because a site answers for whole series
        detections = task.list_answers(network, cohort)[1]
        return ModelScore(value, chance.compare_boxes_to_chance(detections, cohort, patients))
    if task.answer_kind == "labels":
        from p2pftl.learning.tasks.image_network import compute_case_predictions

        truth = cohort.targets[cohort.case_rows]
        logits = compute_case_predictions(network, cohort).double().numpy()
        owners = patients[cohort.case_rows]
        evidence = chance.compare_multilabel_to_chance(truth, logits, owners)
        return ModelScore(value, evidence, "labels", [*zip(owners, logits, truth, strict=True)])
    if task.answer_kind == "values":
        rows = cohort.case_rows[np.isfinite(cohort.targets[cohort.case_rows, 0])]
        truth, estimates = task.list_answers(network, cohort)
        evidence = chance.compare_regression_to_chance(truth, estimates, patients[rows])
        deviation = model.card["outputs"].get("deviation", 1.0)
        answers = [(estimate, deviation) for estimate in estimates]
        cases = [*zip(patients[rows], answers, truth, strict=True)]
        return ModelScore(value, evidence, "values", cases)
    return ModelScore(value, chance.compare_score_to_chance(task.metrics.leading, value))
