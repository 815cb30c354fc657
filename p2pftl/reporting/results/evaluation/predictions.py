"""The table of predictions from which a classifier's test metrics and curves are computed.

A run, a comparison, `p2pftl evaluate` and a site's check of a new model each fill a
`PredictionTable`, and read their scores from it. A site or a subgroup is a selection of rows, and a
cross-validation is the concatenation of its folds.

The twins of a run can end with different models, which are evaluated on the same test images.
Counting each prediction separately would overstate the sample size. Instead, every image counts
once and is divided equally among the models. For example, if two of three twins detect a positive
image, it adds 2/3 to the true positives and 1/3 to the false negatives. The confusion matrix
therefore always sums to the number of images.

ROC curves of several models or sites are averaged vertically, as in Fawcett (2006), "An
introduction to ROC analysis", https://doi.org/10.1016/j.patrec.2005.10.010.
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
import numpy.typing as npt

from p2pftl.core.class_metrics import CLASS_MEANS, count_trials, skips_absent_classes
from p2pftl.core.intervals import (
    DIGITS,
    Bools,
    Estimate,
    Floats,
    Integers,
    average_classes,
    average_models,
    compute_log_odds,
    estimate_auroc,
    estimate_mean,
    estimate_proportion,
    estimate_within_sites,
)
from p2pftl.learning.thresholds import DEFAULT_THRESHOLD

CURVE_POINTS = 200
MANY_IMAGES = 500  # from this many images, the calibration plot has 10 bins instead of 5
MAX_SUBGROUPS = 24  # per attribute; the largest subgroups are kept
PREDICTION_METRICS = ("accuracy", *CLASS_MEANS)
"""Metrics that follow from the predicted classes."""
TABLE_METRICS = (*PREDICTION_METRICS, "auroc")
Estimates = dict[str, Estimate | None]
Curve = tuple[list[float], list[float]]


@dataclass(frozen=True, eq=False)
class PredictionTable:
    """One row for each of N test images or studies, with the outputs of the M models tested on it.

    Attributes:
        logits: [M, N, classes]. They rank the images even where probabilities round to 0 or 1.
        thresholds: the positive class is predicted above this probability, [M, N]
        labels: true class, [N]
        patients: patient number, [N]. Estimates are paired by these numbers, which may have gaps.
        sites: [N]
        folds: [N]. The AUROC ranks an image only against those of the same fold.
        positive: index of the positive class in a binary task. With None, the most probable class
            is predicted.
        is_within_sites: whether the AUROC and the ROC curve rank an image only against those of the
            same site
    """

    logits: Floats
    thresholds: Floats
    labels: Integers
    patients: Integers
    sites: npt.NDArray[np.str_]
    folds: Integers
    positive: int | None = None
    is_within_sites: bool = False

    @classmethod
    def from_logits(
        cls,
        logits: Floats,
        labels: Integers,
        patients: Integers,
        positive: int | None = None,
        thresholds: Floats | float = DEFAULT_THRESHOLD,
    ) -> PredictionTable:
        """Build the table of one fold at one unnamed site. The shapes are those of the class."""
        thresholds = np.full(logits.shape[:2], thresholds)
        sites = np.full(len(labels), "")
        return cls(logits, thresholds, labels, patients, sites, np.zeros_like(labels), positive)

    @classmethod
    def concatenate(cls, folds: Sequence[PredictionTable]) -> PredictionTable:
        """Join the tables of a cross-validation, which must number their patients alike.

        A fold that leaves out an attacker's site has one more honest twin than the others. The
        models of each fold are then repeated up to a common count, which preserves every mean.
        """
        models = np.arange(math.lcm(*(len(fold.logits) for fold in folds)))
        return replace(
            folds[0],
            logits=np.hstack([fold.logits.take(models, 0, mode="wrap") for fold in folds]),
            thresholds=np.hstack([fold.thresholds.take(models, 0, mode="wrap") for fold in folds]),
            labels=np.concatenate([fold.labels for fold in folds]),
            patients=np.concatenate([fold.patients for fold in folds]),
            sites=np.concatenate([fold.sites for fold in folds]),
            folds=np.repeat(np.arange(len(folds)), [len(fold.labels) for fold in folds]),
        )

    @property
    def patient_count(self) -> int:
        """The number of different patients."""
        return len(np.unique(self.patients))

    @property
    def mixed_label_patient_count(self) -> int:
        """The number of patients with several classes, whom `pool_patients` leaves out."""
        return self.patient_count - self.pool_patients().patient_count

    @cached_property
    def probabilities(self) -> Floats:
        """The softmax of the logits, [M, N, classes]."""
        return compute_probabilities(self.logits)

    @cached_property
    def log_odds(self) -> Floats:
        """Each class's log odds [classes, M, N], which differ where probabilities round to 1."""
        # Rounding keeps equal probabilities tied, whatever the other classes add up from.
        return np.moveaxis(compute_log_odds(self.logits).round(12), -1, 0)

    @cached_property
    def predicted_classes(self) -> Integers:
        """The class that each model predicts, [M, N]."""
        if self.positive is None:
            return np.asarray(self.logits.argmax(2))
        is_above = self.probabilities[..., self.positive] > self.thresholds
        return np.where(is_above, self.positive, 1 - self.positive)

    @cached_property
    def predicted_fractions(self) -> Floats:
        """The fraction of the models that predict each class, [N, classes]."""
        numbers = np.arange(self.logits.shape[2])
        return np.asarray((self.predicted_classes[..., None] == numbers).mean(0))

    @cached_property
    def one_hot_labels(self) -> Floats:
        """One-hot labels, [N, classes]."""
        return np.eye(self.logits.shape[2])[self.labels]

    @property
    def scored_classes(self) -> list[int]:
        """The classes to score: the positive class if there is one, else all classes present."""
        return np.unique(self.labels).tolist() if self.positive is None else [self.positive]

    def select(self, rows: Bools | Integers) -> PredictionTable:
        """Return the rows with the given indices, or those of a boolean mask."""
        return replace(
            self,
            logits=self.logits[:, rows],
            thresholds=self.thresholds[:, rows],
            labels=self.labels[rows],
            patients=self.patients[rows],
            sites=self.sites[rows],
            folds=self.folds[rows],
        )

    def split_by_site(self) -> list[PredictionTable]:
        """Return the rows of each site, in the order of the sites' names."""
        return [self.select(self.sites == name) for name in np.unique(self.sites)]

    def pool_patients(self) -> PredictionTable:
        """Return one prediction per patient by averaging the probabilities of their images.

        Patients with images of several classes are left out.
        """
        order = np.argsort(self.patients, kind="stable")
        starts = np.unique(self.patients[order], return_index=True)[1]
        shifted = self.logits - self.logits.max(2, keepdims=True)
        log_probabilities = shifted - np.logaddexp.reduce(shifted, 2, keepdims=True)
        log_sums = np.logaddexp.reduceat(log_probabilities[:, order], starts, 1)
        pooled = replace(self.select(order[starts]), logits=log_sums)
        lowest = np.minimum.reduceat(self.labels[order], starts)
        return pooled.select(lowest == np.maximum.reduceat(self.labels[order], starts))

    def at_threshold(self, threshold: float) -> PredictionTable:
        """Return a copy that uses the same decision threshold for all models and images."""
        return replace(self, thresholds=np.full(self.thresholds.shape, threshold))

    def with_model(self, logits: Floats) -> PredictionTable:
        """Return the same rows for one other model, whose `logits` are [N, classes]."""
        thresholds = np.full((1, len(logits)), DEFAULT_THRESHOLD)
        return replace(self, logits=logits[None], thresholds=thresholds)

    def estimate_metric(self, metric: str) -> Estimate | None:
        """Estimate a metric's mean over the models, as learning/metrics.py defines the metric.

        The result is None if the metric is undefined, or is not one of TABLE_METRICS.
        """
        if metric not in TABLE_METRICS or not len(self.labels):
            return None
        if metric == "auroc":
            is_binary = self.logits.shape[2] == 2
            return self._estimate_auroc([1] if is_binary else self.scored_classes)
        if metric == "accuracy":
            hits = (self.predicted_classes == self.labels).mean(0)
            return estimate_proportion(hits, np.ones(len(hits)), self.patients)
        return average_models(
            [self._estimate_class_mean(metric, classes) for classes in self.predicted_classes]
        )

    def count_confusion(self) -> Floats:
        """Return the confusion matrix [true, predicted], which sums to the number of images."""
        return np.asarray(self.one_hot_labels.T @ self.predicted_fractions)

    def score_class(self, label: int) -> Estimates:
        """Return sensitivity, specificity, PPV, NPV and AUROC of one class against the rest."""
        true = self.one_hot_labels[:, label]
        predicted = self.predicted_fractions[:, label]
        patients = self.patients
        found = true * predicted
        cleared = (1 - true) * (1 - predicted)
        return {
            "sensitivity": estimate_proportion(found, true, patients),
            "specificity": estimate_proportion(cleared, 1 - true, patients),
            "ppv": estimate_proportion(found, predicted, patients),
            "npv": estimate_proportion(cleared, 1 - predicted, patients),
            "auroc": self._estimate_auroc([label]),
        }

    def score(self) -> Estimates:
        """Estimate the macro-averaged class metrics, the accuracy and the Brier score.

        The Brier score is from 0 to 1 for two classes and from 0 to 2 for more, as in scikit-learn.
        """
        by_class = [self.score_class(label) for label in self.scored_classes]
        scores = {
            key: average_classes([one[key] for one in by_class], self.patients)
            for key in by_class[0]
        }
        # Averaging without a class that is never predicted would overstate the predictive values.
        for key in ("ppv", "npv"):
            if not all(class_scores[key] for class_scores in by_class):
                scores[key] = None
        errors = ((self.probabilities - self.one_hot_labels) ** 2).sum(2).mean(0)
        if self.positive is not None:
            errors /= 2
        return scores | {
            "auroc": self.estimate_metric("auroc"),
            "accuracy": self.estimate_metric("accuracy"),
            "brier": estimate_mean(errors, self.patients, np.ones(len(errors), bool)),
        }

    def compute_roc(self, label: int) -> Curve:
        """Return the false and true positive rates of a class's ROC curve.

        With several models or sites, the true positive rates are averaged at each false positive
        rate, so the area under the curve is the mean AUROC. The class's AUROC must be defined.
        """
        sites = self.split_by_site() if self.is_within_sites else [self]
        sites = [site for site in sites if 0 < site.one_hot_labels[:, label].mean() < 1]
        counts = [pair for site in sites for pair in site._count_above(label)]
        steps = np.unique(np.concatenate([np.r_[0, false / false[-1]] for _, false in counts]))
        grid = steps[np.unique(np.linspace(0, len(steps) - 1, CURVE_POINTS).round().astype(int))]
        sides = (grid[:, None] + (-1e-12, 1e-12)).ravel()  # the foot and the top of each step
        rates = [
            np.interp(sides, np.r_[0, false / false[-1]], np.r_[0, true / true[-1]])
            for true, false in counts
        ]
        images = [true[-1] + false[-1] for true, false in counts]
        return _simplify_curve(np.repeat(grid, 2), np.average(rates, axis=0, weights=images))

    def compute_precisions(self, label: int) -> Floats:
        """Return a class's precision at each recall level, averaged over the models.

        The mean of the result is the average precision.
        """
        found = np.arange(1, (self.labels == label).sum() + 1)
        curves = [
            (true / (true + false))[np.searchsorted(true, found)]
            for true, false in self._count_above(label)
        ]
        return np.asarray(np.mean(curves, axis=0))

    def compute_precision_recall(self, label: int) -> Curve:
        """Return the precision-recall step curve of a class that occurs in the test set."""
        precisions = self.compute_precisions(label)
        steps = np.unique(np.linspace(0, len(precisions), CURVE_POINTS).round().astype(int))
        recalls = np.repeat(steps, 2)[1:-1] / len(precisions)
        return _simplify_curve(recalls, np.repeat(precisions[steps[1:] - 1], 2))

    def compute_calibration(self) -> Iterator[tuple[float, float, Estimate]]:
        """Yield the mean probability, size and observed frequency of each calibration bin.

        Empty bins are skipped. With more than two classes, the probability of the predicted class
        is used.
        """
        if self.positive is None:
            stated = self.probabilities.max(2)
            is_true = self.predicted_classes == self.labels
        else:
            stated = self.probabilities[..., self.positive]
            is_true = self.labels == self.positive
        count = 10 if len(self.labels) >= MANY_IMAGES else 5
        bins = np.searchsorted(np.linspace(0, 1, count + 1)[1:-1], stated)
        for is_in in (bins == number for number in range(count)):
            images = is_in.mean(0)
            if observed := estimate_proportion((is_in & is_true).mean(0), images, self.patients):
                yield float(stated[is_in].mean()), float(images.sum()), observed

    def _estimate_auroc(self, classes: Sequence[int]) -> Estimate | None:
        """Average the one-vs-rest AUROC over `classes`, then over sites, which may lack some."""
        if self.is_within_sites:
            plain = replace(self, is_within_sites=False)
            return estimate_within_sites(
                lambda rows: plain.select(rows)._estimate_auroc(classes), self.sites
            )
        by_class = [
            estimate_auroc(self.log_odds[k], self.labels == k, self.patients, self.folds)
            for k in classes
        ]
        return average_classes(by_class, self.patients)

    def _estimate_class_mean(self, metric: str, classes: Integers) -> Estimate | None:
        """Average a rate over the classes, for one model's predicted `classes` [N]."""
        truth = self.one_hot_labels.T
        predicted = np.eye(len(truth))[classes].T
        trials = count_trials(metric, truth, predicted)
        pairs = zip(truth * predicted, trials, strict=True)
        by_class = [estimate_proportion(*pair, self.patients) for pair in pairs]
        if not skips_absent_classes(metric):
            by_class = [one or Estimate(0.0, np.zeros(1), 0, lowest=0.0) for one in by_class]
        return average_classes(by_class, self.patients)

    def _count_above(self, label: int) -> Iterator[tuple[Integers, Integers]]:
        """Yield each model's cumulative true and false positive counts by descending score."""
        for scores in self.log_odds[label]:
            order = np.argsort(-scores, kind="stable")
            ends = np.r_[np.flatnonzero(np.diff(scores[order])), len(order) - 1]
            true = np.cumsum(self.labels[order] == label)[ends]
            yield true, ends + 1 - true


def compute_probabilities(logits: Floats) -> Floats:
    """Return the softmax of finite logits [..., classes]."""
    odds = np.exp(logits - logits.max(-1, keepdims=True))
    return np.asarray(odds / odds.sum(-1, keepdims=True))


def _simplify_curve(x: Floats, y: Floats) -> Curve:
    """Round a curve, and drop the points that lie within a horizontal or vertical stretch."""
    points = np.stack([x, y], 1).round(DIGITS)
    points = points[np.r_[True, np.diff(points, axis=0).any(1)]]
    is_model_stored = np.ones(len(points), bool)
    is_model_stored[1:-1] = (points[2:] != points[:-2]).all(1)
    return points[is_model_stored, 0].tolist(), points[is_model_stored, 1].tolist()


def list_largest_subgroups(names: Sequence[str]) -> list[str]:
    """Return the sorted names of the largest subgroups, given the subgroup of each image."""
    return sorted(name for name, _ in Counter(filter(None, names)).most_common(MAX_SUBGROUPS))


def list_intervals(estimates: Estimates) -> dict[str, object]:
    """Convert each estimate to its value and confidence limits, as stored in summary.json."""
    return {key: estimate and estimate.interval for key, estimate in estimates.items()}
