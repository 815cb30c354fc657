"""Evaluate a model file on labelled data (docs/how-to/external-validation.md)."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl import __version__
from p2pftl.core import codes
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.data.bags import Rows
from p2pftl.experiments.inference.prediction import check_dataset_range
from p2pftl.experiments.inference.trained_model import TrainedModel
from p2pftl.experiments.runner.evaluation import list_subgroups
from p2pftl.experiments.validation.labelled_data import LabelledData, list_labelled_data
from p2pftl.experiments.validation.scorers import PredictionScorer
from p2pftl.learning.model_card import (
    DecisionThresholdInfo,
)
from p2pftl.learning.tasks.estimates import Scores
from p2pftl.learning.thresholds import DEFAULT_THRESHOLD, Threshold, find_positive_class
from p2pftl.reporting.results.evaluation.detections import DetectorPredictions
from p2pftl.reporting.results.evaluation.prediction_set import (
    HeldOutSet,
    RunPredictionSet,
    TwinPredictions,
)
from p2pftl.reporting.results.evaluation.predictions import MAX_SUBGROUPS, list_largest_subgroups
from p2pftl.reporting.results.evaluation.summary import summarize_classifier, summarize_detector

_ON_SPLITS = f"{codes.PATIENT_IDENTITY} no patients are named"  # nothing is split here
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
    caveats = [*model.card["caveats"], *check_dataset_range(model)]
    with tempfile.TemporaryDirectory() as scratch:
        data = list_labelled_data(model, path, Path(scratch), tuple(subgroups))
        scorer = PredictionScorer(data)
        score = _score_detector if model.task.answer_kind == "boxes" else _score_task
        scores = (_score_classifier if model.is_classifier else score)(data, scorer)
    pooling = data.bags.pooling.describe(model.data.classes) if data.bags else ""
    return {
        "version": __version__,
        "model": {key: model.card[key] for key in ("run", "twin", "digest", "synthetic")},
        "classes": model.data.classes,
        "data": _describe_data(data) | {"unfamiliar": scorer.unfamiliar},
        "data_notes": [note for note in data.catalogue.notes if not note.startswith(_ON_SPLITS)],
        "caveats": caveats,
        "warnings": [*_list_warnings(data, scorer)],
        "evaluation": {"unit": data.prediction_unit, "pooling": pooling, **scores},
    }


def _describe_data(data: LabelledData) -> dict[str, object]:
    return {
        "use": get_policy_name(data.source),
        "synthetic": data.catalogue.synthetic,
        "selection": data.selection,
        "group": data.catalogue.group,
        "are_volumes": bool(data.source.has_masks or data.source.volume_slices),
        "images": len(data.samples),
        "cases": len(data.scored_samples),
        "patients": len(np.unique(data.patients)),
        "unused": len(data.catalogue.samples) - len(data.samples),
    }


def _list_warnings(data: LabelledData, scorer: PredictionScorer) -> Iterator[str]:
    if scorer.unfamiliar:
        yield f"{scorer.unfamiliar:,} of {len(data.samples):,} images are unlike those of training"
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


def _score_classifier(data: LabelledData, scorer: PredictionScorer) -> dict[str, object]:
    card = data.model.card
    classes = data.model.data.classes
    positive: int | None = None
    threshold = None
    if stored := card.get("threshold"):
        positive = stored["positive"]
        threshold = _read_threshold(stored)
    elif len(classes) == 2:
        positive = find_positive_class(classes, None)[0]
        threshold = Threshold(DEFAULT_THRESHOLD, "fixed")
    test = replace(_describe_cases(data), positive=positive)
    own = TwinPredictions(scorer.compute_outputs(), data.labels, threshold)
    run = RunPredictionSet(test, {card["twin"]: own})
    joined = run.combine_class_predictions()
    assert joined is not None
    columns = {"columns": test.columns} if test.columns else {}
    return {"classifier": summarize_classifier(run, joined, classes) | columns}


def _read_threshold(stored: DecisionThresholdInfo) -> Threshold:
    positives = stored.get("positives", 0)
    negatives = stored.get("negatives", 0)
    return Threshold(stored["value"], stored["rule"], positives, negatives)


def _score_detector(data: LabelledData, scorer: PredictionScorer) -> dict[str, object]:
    model = data.model
    run = RunPredictionSet(_describe_cases(data))
    stored = model.card.get("threshold")
    threshold = _read_threshold(stored) if stored else Threshold(model.threshold, "default")
    run.add_twin_predictions(
        model.card["twin"], DetectorPredictions(*scorer.detect_boxes(), threshold)
    )
    detector = summarize_detector(run, model.data.classes)
    return {"metrics": model.task.metrics.to_list(), "detector": detector}


def _score_task(data: LabelledData, scorer: PredictionScorer) -> dict[str, object]:
    """Score a task other than classification or detection, overall and by subgroup."""
    score = scorer.make_scorer()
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
            value, low, high = estimate.interval
            if low is not None and high is not None:
                is_error = not metric.higher_is_better and value >= 0
                low = max(low, 0.0) if metric.is_share or is_error else low
                high = min(high, 1.0) if metric.is_share or metric.key == "r2" else high
            intervals[metric.key] = value, low, high
    return intervals
