"""Estimate metrics over patients from a run's predictions on the common test set."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pftl.core.events import PredictionsRecorded
from p2pftl.core.intervals import (
    Bools,
    Estimate,
    Floats,
    Integers,
    average_classes,
    average_estimates,
    average_models,
    estimate_mean_auroc,
    estimate_proportion,
    estimate_within_sites,
)
from p2pftl.reporting.results.evaluation.predictions import ScoredPredictions

PREDICTION_METRICS = ("accuracy", "balanced_accuracy", "precision", "recall", "f1")
"""Metrics that follow from the predicted classes."""
SITE_AUROC = "site_auroc"
MAX_REPEATED_LOGITS = 1 << 25


@dataclass(frozen=True, eq=False)
class RunPredictions:
    """Predictions of the final models of T twins for N test images.

    Attributes:
        patients: patient number of each image, [N]; `labels`, `sites` and `folds` are also [N]
        logits: [T, N, classes]
        classes: predicted classes, [T, N]
        serves: whether a twin's model is used at the image's site, [T, N]
    """

    patients: Integers
    labels: Integers
    sites: npt.NDArray[np.str_]
    folds: Integers
    logits: Floats
    classes: Integers
    serves: Bools

    @classmethod
    def join_folds(cls, folds: Sequence[RunPredictions]) -> RunPredictions | None:
        """Concatenate the predictions of all folds, or return None if twins cannot be matched.

        A fold that leaves out an attacker's site has one more honest twin than the others. The
        twins of each fold are then repeated up to a common count, which preserves every mean.
        """
        counts = {len(one.logits) for one in folds}
        twins = math.lcm(*counts)
        fits = twins * sum(one.logits[0].size for one in folds) <= MAX_REPEATED_LOGITS
        if len(counts) > 1 and not (fits and all(one.serves.all() for one in folds)):
            return None
        numbered = [replace(one._repeat(twins), folds=one.folds + k) for k, one in enumerate(folds)]
        columns = ([getattr(one, item.name) for one in numbered] for item in fields(cls))
        return cls(*(np.concatenate(parts, int(parts[0].ndim > 1)) for parts in columns))

    def _repeat(self, twins: int) -> RunPredictions:
        rows = np.arange(twins) % len(self.logits)
        columns = (getattr(self, item.name) for item in fields(self))
        return RunPredictions(*(one[rows] if one.ndim > 1 else one for one in columns))

    @property
    def probabilities(self) -> Floats:
        """The class probabilities, [T, N, classes]."""
        return np.asarray(np.exp(self.logits - np.logaddexp.reduce(self.logits, 2, keepdims=True)))

    @property
    def mixed_label_patient_count(self) -> int:
        """The number of patients with several classes, whom per-patient metrics exclude."""
        return len(np.unique(self.patients)) - len(self._by_patient.labels)

    def estimate_metric(self, metric: str, site: str | None = None) -> Estimate | None:
        """Estimate a metric's mean over the twins, or return None if undefined or unsupported.

        Args:
            metric: "auroc", SITE_AUROC, or one of PREDICTION_METRICS with an optional prefix "own_"
                or "patient_"
            site: for SITE_AUROC; None for the mean over the sites, weighted by their images
        """
        if metric == "auroc":
            return estimate_mean_auroc(self.logits, self.labels, self.patients, self.folds)
        if metric == SITE_AUROC:
            if site is None:
                return estimate_within_sites(self._estimate_site_auroc, self.sites)
            return self._estimate_site_auroc(self.sites == site)
        labels = self.labels
        patients = self.patients
        classes = self.classes
        counted = np.ones(classes.shape, np.bool_)
        # The prefix selects the rows: each twin's own site, or one pooled row per patient.
        if metric.startswith("own_"):
            metric = metric.removeprefix("own_")
            counted = self.serves
        elif metric.startswith("patient_") and len(np.unique(patients)) < len(patients):
            metric = metric.removeprefix("patient_")
            pooled = self._by_patient
            labels = pooled.labels
            patients = pooled.patients
            classes = pooled.probabilities.argmax(2)
            counted = np.ones(classes.shape, np.bool_)
        if metric not in PREDICTION_METRICS:
            return None
        one_hot = np.eye(self.logits.shape[2])
        by_twin = [
            _estimate_metric(metric, one_hot[labels[rows]], one_hot[own[rows]], patients[rows])
            for own, rows in zip(classes, counted, strict=True)
            if rows.any()
        ]
        return average_models(by_twin) if counted.all() else average_estimates(by_twin)

    def _estimate_site_auroc(self, rows: Bools) -> Estimate | None:
        if not len(logits := self.logits[:, rows][self.serves[:, rows].any(1)]):
            return None
        return estimate_mean_auroc(logits, self.labels[rows], self.patients[rows], self.folds[rows])

    @cached_property
    def _by_patient(self) -> ScoredPredictions:
        unused = np.zeros(self.classes.shape)
        return ScoredPredictions(
            self.probabilities, self.labels, self.patients, None, unused
        ).pool_patients()


def _estimate_metric(
    metric: str, truth: Floats, predicted: Floats, patients: Integers
) -> Estimate | None:
    """Return a metric as learning/metrics.py defines it, for one-hot classes [N, classes]."""
    hits = truth * predicted
    if metric == "accuracy":
        return estimate_proportion(hits.sum(1), truth.sum(1), patients)
    trials = {"precision": predicted, "f1": (truth + predicted) / 2}.get(metric, truth)
    by_class = [estimate_proportion(*pair, patients) for pair in zip(hits.T, trials.T, strict=True)]
    # Balanced accuracy skips a class whose rate is undefined. The other metrics count it as 0.
    undefined = None if metric == "balanced_accuracy" else Estimate(0.0, np.zeros(1), 0, lowest=0.0)
    return average_classes([one or undefined for one in by_class], patients)


def list_test_sites(data: Mapping[str, Any]) -> list[str]:
    """Return the site of each test case from `PlanInfo.data`, or [] if it is not recorded."""
    sites = [*sorted(data.get("tests", {}).get("own", ())), data.get("tested_site", "")]
    return [sites[number] for number in data.get("test_sites", ())]


def join_predictions(
    data: Mapping[str, Any],
    classes: int,
    recorded: Mapping[str, PredictionsRecorded],
    confusions: Mapping[str, Sequence[Sequence[int]]],
) -> RunPredictions | None:
    """Join the recorded predictions of the twins with the patients and labels of the test images.

    Returns None if a twin's last score has no predictions. This happens if the run is from an older
    version or has too many test images, or if the twin left before the end.

    Args:
        data: description of the run's data, `PlanInfo.data`
        confusions: confusion matrix of the last score by twin, which the predictions must match
    """
    patients, labels = (
        np.array(data.get(f"test_{key}", ()), int) for key in ("patients", "labels")
    )
    if not (confusions and len(labels) and confusions.keys() <= recorded.keys()):
        return None
    predicted = []
    logits = []
    for name, confusion in confusions.items():
        predicted.append(np.frombuffer(recorded[name].classes, np.uint8).astype(np.int64))
        logits.append(np.frombuffer(recorded[name].logits, "<f4").reshape(-1, classes))
        if not len(predicted[-1]) == len(logits[-1]) == len(labels):
            return None
        # The predictions belong to the last score only if they reproduce its confusion matrix.
        cells = np.bincount(labels * classes + predicted[-1], minlength=classes**2).tolist()
        if cells != [cell for row in confusion for cell in row]:
            return None
    twins = sorted(data.get("tests", {}).get("own", ()))
    sites = np.array(list_test_sites(data))
    # The pooled model serves all sites. A site without a twin is served by every model.
    serves = np.array([(sites == name) | (name not in twins) for name in confusions])
    serves |= ~np.isin(sites, twins)
    folds = np.zeros_like(labels)
    all_logits = np.array(logits, np.float64)
    return RunPredictions(patients, labels, sites, folds, all_logits, np.array(predicted), serves)
