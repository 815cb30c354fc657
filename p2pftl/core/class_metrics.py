"""The metrics that follow from predicted classes, for runs, sites and tables alike."""

import numpy as np
import numpy.typing as npt

from p2pftl.core.intervals import Floats

CLASS_MEANS = ("balanced_accuracy", "precision", "recall", "f1")
"""Each is the mean over the classes of a rate: the correct predictions divided by its trials."""


def count_trials(metric: str, true: Floats, predicted: Floats) -> Floats:
    """Return the denominators of one of `CLASS_MEANS`, from the true and the predicted cases."""
    if metric == "f1":
        return (true + predicted) / 2
    return predicted if metric == "precision" else true


def skips_absent_classes(metric: str) -> bool:
    """Return whether a class without trials is left out of the mean, instead of counting as 0."""
    return metric == "balanced_accuracy"


def score_confusion(confusion: npt.ArrayLike) -> dict[str, float]:
    """Return the accuracy and `CLASS_MEANS` of a matrix [true, predicted], or {} if it is empty."""
    matrix = np.asarray(confusion, np.float64)
    if not matrix.any():
        return {}
    hits = matrix.diagonal()
    scores = {"accuracy": float(hits.sum() / matrix.sum())}
    totals = matrix.sum(1), matrix.sum(0)
    for metric in CLASS_MEANS:
        trials = count_trials(metric, *totals)
        occurring = trials.nonzero()
        rates = hits[occurring] / trials[occurring]
        scores[metric] = float(rates.sum()) / len(rates if skips_absent_classes(metric) else hits)
    return scores
