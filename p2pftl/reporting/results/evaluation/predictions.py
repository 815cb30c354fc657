"""Compute test metrics and curves from the predictions of one or more classifiers.

The twins of a run can end with different models, which are evaluated on the same test images.
Counting each prediction separately would overstate the sample size. Instead, every image counts
once and is divided equally among the models. For example, if two of three twins detect a positive
image, it adds 2/3 to the true positives and 1/3 to the false negatives. The confusion matrix
therefore always sums to the number of images.

ROC curves of several models or sites are averaged vertically, as in Fawcett (2006), "An
introduction to ROC analysis", https://doi.org/10.1016/j.patrec.2005.10.010.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
import numpy.typing as npt

from p2pftl.core.intervals import (
    DIGITS,
    Bools,
    Estimate,
    Floats,
    Integers,
    average_estimates,
    compute_log_odds,
    estimate_auroc,
    estimate_mean,
    estimate_mean_auroc,
    estimate_proportion,
    estimate_within_sites,
)

CURVE_POINTS = 200
MANY_IMAGES = 500  # from this many images, the calibration plot has 10 bins instead of 5
MAX_SUBGROUPS = 24  # per attribute; the largest subgroups are kept
_TINY = np.finfo(np.float64).tiny
Estimates = dict[str, Estimate | None]
Curve = tuple[list[float], list[float]]


@dataclass(frozen=True)
class ScoredPredictions:
    """Class probabilities of M models for N images.

    Attributes:
        probabilities: [M, N, classes]
        labels: true class, [N]
        patients: patient index of each image, [N]
        positive: index of the positive class in a binary task. None for a multiclass task, where
            the most probable class is predicted.
        thresholds: the positive class is predicted above this probability, [M, N]
        sites: the site of each image, [N]. If given, the AUROC and the ROC curve rank images only
            against those of the same site.
        logits: the logits behind `probabilities`, if known. They rank the images even where the
            probabilities round to 0 or 1.
    """

    probabilities: Floats
    labels: Integers
    patients: Integers
    positive: int | None
    thresholds: Floats
    sites: npt.NDArray[np.str_] | None = None
    logits: Floats | None = None

    @cached_property
    def log_probabilities(self) -> Floats:
        """The finite logarithms of the probabilities, [M, N, classes]."""
        if self.logits is None:
            return np.log(np.maximum(self.probabilities, _TINY))
        shifted = self.logits - self.logits.max(2, keepdims=True)
        return np.asarray(shifted - np.logaddexp.reduce(shifted, 2, keepdims=True))

    @cached_property
    def predicted_fractions(self) -> Floats:
        """The fraction of the models that predict each class, [N, classes]."""
        classes = self.probabilities.argmax(2)
        if self.positive is not None:
            is_above = self.probabilities[..., self.positive] > self.thresholds
            classes = np.where(is_above, self.positive, 1 - self.positive)
        numbers = np.arange(self.probabilities.shape[2])
        return np.asarray((classes[..., None] == numbers).mean(0))

    @cached_property
    def one_hot_labels(self) -> Floats:
        """One-hot labels, [N, classes]."""
        return np.eye(self.probabilities.shape[2])[self.labels]

    @property
    def scored_classes(self) -> list[int]:
        """The classes to score: the positive class if there is one, else all classes present."""
        return np.unique(self.labels).tolist() if self.positive is None else [self.positive]

    def select(self, rows: Bools) -> ScoredPredictions:
        """Return the predictions for the images selected by a boolean mask."""
        return ScoredPredictions(
            self.probabilities[:, rows],
            self.labels[rows],
            np.unique(self.patients[rows], return_inverse=True)[1],
            self.positive,
            self.thresholds[:, rows],
            None if self.sites is None else self.sites[rows],
            None if self.logits is None else self.logits[:, rows],
        )

    def pool_patients(self) -> ScoredPredictions:
        """Return one prediction per patient by averaging the probabilities of their images.

        Patients with images of several classes are left out.
        """
        order = np.argsort(self.patients, kind="stable")
        _, starts, counts = np.unique(self.patients[order], return_index=True, return_counts=True)
        means = np.add.reduceat(self.probabilities[:, order], starts, 1) / counts[:, None]
        log_sums = np.logaddexp.reduceat(self.log_probabilities[:, order], starts, 1)
        lowest = np.minimum.reduceat(self.labels[order], starts)
        pooled = ScoredPredictions(
            means,
            lowest,
            np.arange(len(starts)),
            self.positive,
            self.thresholds[:, order[starts]],
            None if self.sites is None else self.sites[order[starts]],
            None if self.logits is None else log_sums,
        )
        return pooled.select(lowest == np.maximum.reduceat(self.labels[order], starts))

    def at_threshold(self, threshold: float) -> ScoredPredictions:
        """Return a copy that uses the same decision threshold for all models and images."""
        return replace(self, thresholds=np.full(self.thresholds.shape, threshold))

    def count_confusion(self) -> Floats:
        """Return the confusion matrix [true, predicted], which sums to the number of images."""
        return self.one_hot_labels.T @ self.predicted_fractions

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
            "auroc": self._estimate_class_auroc(label),
        }

    def score(self) -> Estimates:
        """Estimate the macro-averaged class metrics, the accuracy and the Brier score.

        The Brier score is from 0 to 1 for two classes and from 0 to 2 for more, as in scikit-learn.
        """
        by_class = [self.score_class(label) for label in self.scored_classes]
        scores = {key: average_estimates([one[key] for one in by_class]) for key in by_class[0]}
        # Averaging without a class that is never predicted would overstate the predictive values.
        for key in ("ppv", "npv"):
            if not all(class_scores[key] for class_scores in by_class):
                scores[key] = None
        if self.sites is not None:  # average over classes first, since sites may lack some
            scores["auroc"] = estimate_within_sites(self._estimate_mean_auroc, self.sites)
        ones = np.ones(len(self.labels))
        errors = ((self.probabilities - self.one_hot_labels) ** 2).sum(2).mean(0)
        if self.positive is not None:
            errors /= 2
        return scores | {
            "accuracy": estimate_proportion(
                (self.one_hot_labels * self.predicted_fractions).sum(1), ones, self.patients
            ),
            "brier": estimate_mean(errors, self.patients, ones > 0),
        }

    def compute_roc(self, label: int) -> Curve:
        """Return the false and true positive rates of a class's ROC curve.

        With several models or sites, the true positive rates are averaged at each false positive
        rate, so the area under the curve is the mean AUROC. The class's AUROC must be defined.
        """
        sites = [self]
        if self.sites is not None:
            sites = [self.select(self.sites == name) for name in np.unique(self.sites)]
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
            is_true = self.probabilities.argmax(2) == self.labels
        else:
            stated = self.probabilities[..., self.positive]
            is_true = self.labels == self.positive
        count = 10 if len(self.labels) >= MANY_IMAGES else 5
        bins = np.searchsorted(np.linspace(0, 1, count + 1)[1:-1], stated)
        for is_in in (bins == number for number in range(count)):
            images = is_in.mean(0)
            if observed := estimate_proportion((is_in & is_true).mean(0), images, self.patients):
                yield float(stated[is_in].mean()), float(images.sum()), observed

    def _compute_log_odds(self, label: int) -> Floats:
        """Return a class's log odds [M, N], which differ even where probabilities round to 1."""
        # Rounding keeps equal probabilities tied, whatever the other classes add up from.
        return compute_log_odds(self.log_probabilities, label).round(12)

    def _estimate_class_auroc(self, label: int) -> Estimate | None:
        odds = self._compute_log_odds(label)
        is_positive = self.labels == label
        if self.sites is None:
            return estimate_auroc(odds, is_positive, self.patients)
        return estimate_within_sites(
            lambda rows: estimate_auroc(odds[:, rows], is_positive[rows], self.patients[rows]),
            self.sites,
        )

    def _estimate_mean_auroc(self, rows: Bools) -> Estimate | None:
        logits = self.log_probabilities[:, rows]
        return estimate_mean_auroc(logits, self.labels[rows], self.patients[rows])

    def _count_above(self, label: int) -> Iterator[tuple[Integers, Integers]]:
        """Yield each model's cumulative true and false positive counts by descending score."""
        for scores in self._compute_log_odds(label):
            order = np.argsort(-scores, kind="stable")
            ends = np.r_[np.flatnonzero(np.diff(scores[order])), len(order) - 1]
            true = np.cumsum(self.labels[order] == label)[ends]
            yield true, ends + 1 - true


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
