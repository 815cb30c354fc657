"""Build the `headline` and `evaluation` entries of summary.json (docs/reference/run-folder.md).

Per-image predictions stay in memory. Only counts, rates and curves are written.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

import numpy as np

from p2pftl.core.intervals import (
    DIGITS,
    Floats,
)
from p2pftl.gossip_lda.heads import SHARED
from p2pftl.learning.thresholds import DEFAULT_THRESHOLD, Threshold
from p2pftl.reporting.results.evaluation.benefit import (
    summarize_federation_benefit,
)
from p2pftl.reporting.results.evaluation.confounding import (
    MIN_PATIENTS,
    assess_site_confounding,
    compute_site_effect_fraction,
    sum_scores_by_site,
)
from p2pftl.reporting.results.evaluation.detections import (
    summarize_baseline_detections,
    summarize_detections,
)
from p2pftl.reporting.results.evaluation.headline import (
    LOCAL,
    EvaluatedRun,
    add_other_scope,
    compute_headline_score,
    select_headline_predictions,
)
from p2pftl.reporting.results.evaluation.prediction_set import HeldOutSet, RunPredictionSet
from p2pftl.reporting.results.evaluation.predictions import (
    PredictionTable,
    list_intervals,
    list_largest_subgroups,
)
from p2pftl.reporting.results.run_state import RunState

MAX_CURVES = 7  # with more classes no curves are kept


def summarize_test_results(
    run: EvaluatedRun, baselines: Mapping[str, EvaluatedRun]
) -> dict[str, Any]:
    """Evaluate a run's test predictions, and return `headline` and `evaluation` of summary.json.

    Args:
        baselines: the finished baselines, under the keys LOCAL and TRANSFER
    """
    selected, compared = select_headline_predictions(run, baselines)
    headline = add_other_scope(compute_headline_score(selected, compared), run, baselines)
    local = compared[LOCAL].predictions if LOCAL in compared else None
    evaluation = _summarize_evaluation(selected.predictions, run.state, local)
    # Confounding shows only when a model is applied across sites, so it needs all predictions.
    labels = "classifier" in evaluation and run.state.facts.data.get("site_labels")
    if labels:
        evaluation |= _summarize_confounding(labels, run)
    return {"headline": headline.to_dict(), "evaluation": evaluation}


def _summarize_evaluation(
    run: RunPredictionSet, state: RunState, alone: RunPredictionSet | None
) -> dict[str, object]:
    summary: dict[str, object] = {"flow": run.test.flow}
    if run.test.unit != "image":
        summary |= {
            "unit": run.test.unit,
            "pooling": state.records.describe_pooling(run.test.pooling),
        }
    # Classifiers and detectors get a full analysis. Other tasks get only their leading metric.
    if predictions := run.tabulate():
        classes = state.plan.classes if state.plan else ()
        thresholds = {name: twin.threshold for name, twin in run.twins.items()}
        classifier = summarize_classifier(predictions, run.test, thresholds, classes)
        summary["classifier"] = classifier
        if by_column := run.test.covariate_baselines:
            classifier["covariates"] = {
                name: _compare_auroc(predictions, own) for name, own in by_column.items()
            }
        if alone and (local := alone.tabulate()):
            classifier["local_baseline"] = _describe_baseline(local, classes, alone.is_calibrated)
    elif state.plan and (detector := summarize_detector(run, state.plan.classes, alone)):
        summary["detector"] = detector
    temperatures = {name: merge.temperature for name, merge in state.records.last.items()}
    if benefit := summarize_federation_benefit(run, alone, state.metrics.leading, temperatures):
        summary["benefit"] = benefit
    return summary


def _summarize_confounding(
    labels: Mapping[str, Sequence[float]], run: EvaluatedRun
) -> dict[str, object]:
    """Measure site confounding of the shared model, using the mean of the twins' logits."""
    test = run.predictions.test
    origins, sites = np.unique(test.origins, return_inverse=True)
    entries: dict[str, object] = {}
    share = None
    if len(origins) > 1:
        twins = [*run.predictions.twins.values()]
        logits = np.mean([twin.heads.get(SHARED, twin.logits) for twin in twins], 0)
        sums = sum_scores_by_site(logits, twins[0].labels, sites)
        if len(np.unique(test.patients)) >= MIN_PATIENTS:
            share = compute_site_effect_fraction(sums)
        # `compare` adds up the sums of all folds. A sum can be one patient's prediction, so only a
        # run that saves its predictions anyway keeps the sums.
        if "test_labels" in run.state.facts.data and np.isfinite(sums).all():
            entries["site_score_sums"] = dict(
                zip(origins.tolist(), sums.round(6).tolist(), strict=True)
            )
    found = assess_site_confounding(labels, share)
    return entries | {"confounding": asdict(found)} if found else {}


def summarize_detector(
    run: RunPredictionSet, classes: Sequence[str], baseline: RunPredictionSet | None = None
) -> dict[str, Any]:
    """Summarise the detectors' test results, or return {} if predictions are missing."""
    if not (models := run.join_detections()):
        return {}
    detector = summarize_detections(models, run.test.subgroups, classes)
    detector["thresholds"] = {name: asdict(one.threshold) for name, one in run.detectors.items()}
    if local := baseline and baseline.join_detections():
        detector["local_baseline"] = summarize_baseline_detections(local)
    return detector


def summarize_classifier(
    predictions: PredictionTable,
    test: HeldOutSet,
    thresholds: Mapping[str, Threshold | None],
    classes: Sequence[str],
) -> dict[str, object]:
    """Summarise a classifier's test metrics, curves and subgroups for summary.json.

    `thresholds` has an entry for every twin that was tested.
    """
    positive = predictions.positive
    patients = predictions.pool_patients()
    # A block contains only one class by construction, so pooling by block would leak the labels.
    has_patients = test.has_patients and len(patients.labels) > 0
    has_patients &= predictions.patient_count < len(predictions.labels)
    is_moved = bool((predictions.thresholds != DEFAULT_THRESHOLD).any())
    return {
        "positive_class": None if positive is None else classes[positive],
        "positive_assumed": test.is_assumed,
        "twins": len(thresholds),
        "within_sites": test.is_within_sites and len({*test.sites}) > 1,
        **({} if test.unit == "image" else {"unit": test.unit}),
        "thresholds": {name: asdict(one) for name, one in thresholds.items() if one},
        "by_image": _describe(predictions),
        "by_patient": _describe(patients) if has_patients else None,
        "at_half": _describe(predictions.at_threshold(DEFAULT_THRESHOLD)) if is_moved else None,
        "confusion": predictions.count_confusion().round(DIGITS).tolist(),
        "classes": _describe_classes(predictions, classes),
        "calibration": [
            [round(stated, DIGITS), round(images, DIGITS), *observed.interval]
            for stated, images, observed in predictions.compute_calibration()
        ],
        "subgroups": {
            kind: _describe_subgroups(predictions, names) for kind, names in test.subgroups.items()
        },
        **({"columns": test.columns} if test.columns else {}),
    }


def _describe_baseline(
    local: PredictionTable, classes: Sequence[str], is_calibrated: bool
) -> dict[str, object]:
    """Return the scores and curves of local training, or only its ROC curves if uncalibrated."""
    described: dict[str, Any] = _describe_classes(local, classes)
    if is_calibrated:
        return {"by_image": _describe(local), "classes": described}
    curves = {name: {"roc": entry["roc"]} for name, entry in described.items() if "roc" in entry}
    return {"by_image": None, "classes": curves}


def _compare_auroc(predictions: PredictionTable, baseline: Floats) -> dict[str, object]:
    """Return a baseline's AUROC, and how much the model improves on it.

    `baseline` holds logits for the same cases, [N, classes].
    """
    own = predictions.estimate_metric("auroc")
    auroc = predictions.with_model(baseline).estimate_metric("auroc")
    return list_intervals({"auroc": auroc, "difference": own - auroc if own and auroc else None})


def _describe(predictions: PredictionTable) -> dict[str, object]:
    return {
        "images": len(predictions.labels),
        "patients": predictions.patient_count,
        "labels": predictions.one_hot_labels.sum(0).astype(int).tolist(),
        **list_intervals(predictions.score()),
    }


def _describe_classes(predictions: PredictionTable, classes: Sequence[str]) -> dict[str, object]:
    """Return the one-vs-rest scores and curves of each evaluated class."""
    described: dict[str, object] = {}
    for label in predictions.scored_classes:
        entry = described[classes[label]] = list_intervals(predictions.score_class(label))
        entry["images"] = int(predictions.one_hot_labels[:, label].sum())
        if entry["auroc"]:
            precision = float(predictions.compute_precisions(label).mean())
            entry["average_precision"] = round(precision, DIGITS)
        if entry["auroc"] and len(classes) <= MAX_CURVES:
            entry["roc"] = predictions.compute_roc(label)
            entry["precision_recall"] = predictions.compute_precision_recall(label)
    return described


def _describe_subgroups(predictions: PredictionTable, names: Sequence[str]) -> dict[str, object]:
    largest = list_largest_subgroups(names)
    of_image = np.array(names)
    return {name: _describe(predictions.select(of_image == name)) for name in largest}
