"""Evaluate a model file on labelled data (docs/how-to/evaluate.md)."""

import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl import __version__
from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.intervals import Floats
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.data.bags import Rows
from p2pftl.data.sources.listing import NO_PATIENTS_NAMED
from p2pftl.experiments.inference.prediction import check_reads_files
from p2pftl.experiments.inference.scoring import NonFiniteOutputError, restore_task, tabulate_model
from p2pftl.experiments.inference.trained_model import TrainedModel
from p2pftl.experiments.runner.evaluation import list_subgroups
from p2pftl.experiments.validation.labelled_data import LabelledData, list_labelled_data
from p2pftl.experiments.validation.scorers import Scorer, compute_outputs, detect_boxes, make_scorer
from p2pftl.learning.tasks.estimates import Scores
from p2pftl.learning.tasks.network_task import NetworkTask
from p2pftl.learning.thresholds import RuleName, Threshold
from p2pftl.reporting.results.evaluation.detections import DetectorPredictions
from p2pftl.reporting.results.evaluation.prediction_set import HeldOutSet, RunPredictionSet
from p2pftl.reporting.results.evaluation.predictions import MAX_SUBGROUPS, list_largest_subgroups
from p2pftl.reporting.results.evaluation.summary import summarize_classifier, summarize_detector

NOTE_ON_SPLITS = f"{codes.PATIENT_IDENTITY} {NO_PATIENTS_NAMED}"  # nothing is split here
_FURTHER_METRICS = (
    Metric("sensitivity", description="mean over the labels, at a probability of one half"),
    Metric("specificity", description="mean over the labels, at a probability of one half"),
    Metric("bias", is_share=False, description="mean of the estimates minus the true values"),
)


def evaluate_model(
    model: TrainedModel, path: Path, subgroups: Sequence[str] = ()
) -> dict[str, Any]:
    """Evaluate a model on labelled data, and return the content of evaluation.json.

    Nothing is fitted to the data: preprocessing, pooling and threshold are the model's.

    Args:
        path: a folder that `p2pftl new --data` recognises; a table, COCO or .npz file; a scenario,
            for its data; or the folder of a run, for its test set
        subgroups: columns of the data's table; by default those that a scenario names

    Raises:
        P2pftlError: E3xx if the data cannot be read or do not fit the model, E620 if the model
            cannot be scored
    """
    check_reads_files(model)
    caveats = [*model.card["caveats"]]
    with tempfile.TemporaryDirectory() as scratch:
        data = list_labelled_data(model, path, Path(scratch), tuple(subgroups))
        try:
            scores, unfamiliar = _score_data(data)
        except NonFiniteOutputError:
            raise _refuse(model, "the model's outputs for these data are not finite") from None
    pooling = data.bags.pooling.describe(model.data.classes) if data.bags else ""
    return {
        "version": __version__,
        "model": {key: model.card[key] for key in ("run", "twin", "digest", "synthetic")},
        "classes": model.data.classes,
        "data": _describe_data(data) | {"unfamiliar": unfamiliar},
        "data_notes": [
            note for note in data.catalogue.notes if not note.startswith(NOTE_ON_SPLITS)
        ],
        "caveats": caveats,
        "warnings": [*_list_warnings(data, unfamiliar)],
        "evaluation": {"unit": data.prediction_unit, "pooling": pooling, **scores},
    }


def _score_data(data: LabelledData) -> tuple[dict[str, object], int | None]:
    """Return the model's scores, and the number of unfamiliar images if they were counted."""
    task = restore_task(data.model)
    if task.is_classifier:
        logits, unfamiliar = compute_outputs(data)
        return _score_classifier(data, logits), unfamiliar
    if task.answer_kind == "boxes":
        return _score_detector(data), None
    if not isinstance(task, NetworkTask):
        raise _refuse(
            data.model,
            "the model's task cannot be scored outside a run: it does not support "
            "evaluation on external data",
        )
    score, unfamiliar = make_scorer(data, task)
    return _score_task(data, score), unfamiliar


def _refuse(model: TrainedModel, problem: str) -> UsageError:
    fix = "use p2pftl predict to see the model's predictions"
    return UsageError(codes.CANNOT_USE_MODEL, problem, where=str(model.path), fix=fix)


def _describe_data(data: LabelledData) -> dict[str, object]:
    return {
        "use": get_policy_name(data.source),
        "synthetic": data.catalogue.synthetic,
        "selection": data.selection,
        "group": data.catalogue.name_split_unit(has_volumes=data.source.has_volumes),
        "are_volumes": data.source.has_volumes,
        "images": len(data.samples),
        "cases": len(data.scored_samples),
        "patients": len(np.unique(data.patients)),
        "unused": len(data.catalogue.samples) - len(data.samples),
    }


def _list_warnings(data: LabelledData, unfamiliar: int | None) -> Iterator[str]:
    if unfamiliar:
        yield f"{unfamiliar:,} of {len(data.samples):,} images are unlike those of training"
    learnt = data.model.label_unit
    if data.model.is_label_unit_known and (data.prediction_unit == "image") != (learnt == "image"):
        unit = data.prediction_unit
        yield f"the model was trained on labels by {learnt}, but these labels are by {unit}"


def _describe_cases(data: LabelledData) -> HeldOutSet:
    sites = [case.site for case in data.scored_samples]
    patients = [case.patient for case in data.scored_samples]
    named = data.catalogue.group == "patient"
    groups, order = list_subgroups(
        data.scored_samples, sites, patients, data.columns.subgroups, has_patients=named
    )
    return HeldOutSet(
        {}, data.patients, groups, has_patients=named, unit=data.prediction_unit, columns=order
    )


def _score_classifier(data: LabelledData, logits: Floats) -> dict[str, object]:
    model = data.model
    table = tabulate_model(model, logits, data.labels, data.patients)
    threshold = None if table.positive is None else _read_threshold(model, "fixed")
    thresholds = {model.card["twin"]: threshold}
    test = _describe_cases(data)
    return {"classifier": summarize_classifier(table, test, thresholds, model.data.classes)}


def _read_threshold(model: TrainedModel, default_rule: RuleName) -> Threshold:
    if not (stored := model.card.get("threshold")):
        return Threshold(model.threshold, default_rule)
    positives = stored.get("positives", 0)
    negatives = stored.get("negatives", 0)
    return Threshold(stored["value"], stored["rule"], positives, negatives)


def _score_detector(data: LabelledData) -> dict[str, object]:
    model = data.model
    run = RunPredictionSet(_describe_cases(data))
    found = DetectorPredictions(*detect_boxes(data), _read_threshold(model, "default"))
    run.add_twin_predictions(model.card["twin"], found)
    detector = summarize_detector(run, model.data.classes)
    return {"metrics": model.task.metrics.to_list(), "detector": detector}


def _score_task(data: LabelledData, score: Scorer) -> dict[str, object]:
    """Score a task other than classification or detection, overall and by subgroup."""
    everything = np.arange(len(data.scored_samples))
    whole = score(everything)
    own = data.model.task.metrics
    further = [one for one in _FURTHER_METRICS if (one.key, "") in whole and one.key not in own]
    metrics = MetricSet((*own, *further))
    test = _describe_cases(data)

    def summarize_subset(rows: Rows) -> dict[str, object]:
        counts = {"cases": len(rows), "patients": len(np.unique(data.patients[rows]))}
        return counts | _list_intervals(
            whole if len(rows) == len(everything) else score(rows), metrics
        )

    parts = {part: None for key, part in whole if part and key in metrics}
    return {
        "metrics": metrics.to_list(),
        "scores": summarize_subset(everything),
        "parts": {part: _list_intervals(whole, metrics, part) for part in parts},
        "subgroups": {
            kind: {
                name: summarize_subset(np.flatnonzero(np.array(names) == name))
                for name in test.columns.get(kind, ())[:MAX_SUBGROUPS]
                or list_largest_subgroups(names)
            }
            for kind, names in test.subgroups.items()
        },
    }


def _list_intervals(scores: Scores, metrics: MetricSet, part: str = "") -> dict[str, object]:
    """Return each metric's value and confidence limits, clipped to its valid range."""
    intervals: dict[str, object] = dict.fromkeys(metrics.keys)
    for metric in metrics:
        if estimate := scores.get((metric.key, part)):
            intervals[metric.key] = metric.compute_interval(estimate)
    return intervals
