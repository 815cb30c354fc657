"""Detect from validation scores whether training collapsed, stayed at chance or ended too soon.

A run can finish without errors and still produce useless models. Validation sets are often small,
so the checks for classifiers allow for sampling error.

The module `chance` defines a classifier's *skill*, and decides whether scores are at chance.
Training has *collapsed* if the final skill is less than half of an earlier skill and more than
three standard errors below it.

For example, with two classes of 50 images each, recalls of 0.9 and 0.7 give a skill of 0.6 with a
standard error of at most 0.1. A later fall to 0.1 is a collapse. A fall to 0.25 is not, because
three standard errors of the difference are 0.42.

Other tasks are checked with fixed thresholds on the twins' mean of the leading metric.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import fmean
from typing import Any

from p2pftl.core.metrics import Metric
from p2pftl.reporting.results.chance import (
    estimate_adjusted_balanced_accuracy,
    judge_score,
    judge_skill,
)

MIN_ROUNDS = 10  # a shorter run may be a trial that was not meant to learn
MIN_SAMPLES = 10  # validation samples that a score without an error estimate needs
COLLAPSED_SHARE = 2 / 3
MIN_FALL = 0.2
COLLAPSED_ERROR_FACTOR = 3.0
CONVERGED_LOSS = 0.05  # leaves nothing to gain
# A late gain is significant from 2 % of the score. In a slowly improving run, 1 % is enough if the
# gain is also a tenth of the total gain, or 0.2 % of a loss, which is smoother.
CLEAR_GAIN = 0.02
LEAST_GAIN = 0.01
LEAST_LOSS_GAIN = 0.002
LATE_SHARE = 0.1

_COLLAPSED = "the validation scores collapsed: the last models are far below earlier ones"
AT_CHANCE = "the models are no better than chance on the validation data"
_NOT_JUDGED = "not judged: the validation scores are low, but too few patients were scored to tell"
ONLY_RANKS = (
    "the models can rank the validation patients, but their most probable class is of little use;"
    " check the confusion matrix and the threshold"
)
_PROBLEMS = {"better": "", "only_ranks": ONLY_RANKS, "unproven": _NOT_JUDGED, "chance": AT_CHANCE}

Scores = Mapping[str, Mapping[str, Any]]
"""The validation metrics of one round, by twin."""


def diagnose_validation_scores(
    history: Mapping[int, Scores],
    metric: Metric,
    samples: Mapping[str, int],
    *,
    is_final: bool = False,
    patients: float = math.inf,
) -> tuple[str, bool]:
    """Check whether the final validation scores collapsed or are at chance level.

    Return a description of the problem ("" if there is none) and whether it marks the run as
    degraded. A collapse always does. Scores at chance do so in a run of at least `MIN_ROUNDS`
    rounds.

    Args:
        history: scores of the honest twins, by round from 0
        is_final: whether more rounds would change nothing, so that chance degrades any run
        patients: number of validation patients of all twins
    """
    if not history:
        return "", False
    last = max(history)
    twins = history[last].keys()  # other twins have other patients, so their scores do not compare
    rounds = [
        [scores[name] for name in twins]
        for _, scores in sorted(history.items())
        if scores.keys() >= twins
    ]
    if metric.chance is None and all(scores.get("confusion") for scores in rounds[-1]):
        verdict = _judge_classifier(rounds, patients)
    elif sum(samples.get(name, 0) for name in twins) >= MIN_SAMPLES:
        verdict = _judge_metric(rounds, metric, patients)
    else:
        return "", False
    if verdict == _COLLAPSED or is_final or last + 1 >= MIN_ROUNDS:
        return verdict, verdict in (_COLLAPSED, AT_CHANCE)
    if verdict in ("", _NOT_JUDGED):
        return "", False
    return f"{verdict}; the run may be too short", False


def describe_late_gain(history: Mapping[int, Scores], metric: Metric) -> str:
    """Describe how the twins' mean improved after three quarters of the rounds, or return ""."""
    last = max(history, default=0)
    twins = [name for name, own in history.get(last, {}).items() if own.get(metric.key) is not None]
    means = {
        round: fmean(scores[name][metric.key] for name in twins)
        for round, scores in history.items()
        if twins and all(scores.get(name, {}).get(metric.key) is not None for name in twins)
    }
    # Compare the final mean with the best mean of the first three quarters.
    earlier = [mean for round, mean in means.items() if round + 1 <= 0.75 * (last + 1)]
    if not earlier or (metric.key == "loss" and means[last] < CONVERGED_LOSS):
        return ""
    best = metric.best(earlier)
    margin = LATE_SHARE * abs(means[last] - means[min(means)])
    least = LEAST_LOSS_GAIN if metric.key == "loss" else LEAST_GAIN
    margin = min(max(margin, least * abs(best)), CLEAR_GAIN * abs(best))
    # A curve that wanders may end on its best value by chance, so its largest fall counts too.
    late = [means[round] for round in sorted(means)][(len(means) - 1) // 4 :]
    falls = (metric.improvement(later, before) for before, later in pairwise(late))
    if not metric.is_better(means[last], best, max(margin, max(falls) / 2)):
        return ""
    since = max(round for round, mean in means.items() if mean == best)
    rounds = "round" if last - since == 1 else f"{last - since} rounds"
    return f"{metric.title} went from {best:.3g} to {means[last]:.3g} in the last {rounds}"


def average_over_twins(history: Mapping[int, Scores], key: str) -> dict[int, Scores]:
    """Return the mean of a metric in each round, as if one twin had scored it."""
    means: dict[int, Scores] = {}
    for round, scores in history.items():
        if values := [own[key] for own in scores.values() if own.get(key) is not None]:
            means[round] = {"mean": {key: fmean(values)}}
    return means


def _judge_classifier(rounds: Sequence[Sequence[Mapping[str, Any]]], patients: float) -> str:
    """Return the verdict on a classifier's validation scores, or "" if they are sound."""
    *earlier, last = (
        estimate_adjusted_balanced_accuracy([twin["confusion"] for twin in twins])
        for twins in rounds
    )
    if last is None:
        return ""
    collapsed = any(  # three standard errors, because the best of many rounds is partly luck
        last.value < min(best.value / 2, best.value - 3 * math.hypot(best.error, last.error))
        for best in earlier
        if best
    )
    return _COLLAPSED if collapsed else _PROBLEMS[judge_skill(last, rounds[-1], patients)]


def _judge_metric(
    rounds: Sequence[Sequence[Mapping[str, Any]]], metric: Metric, patients: float
) -> str:
    """Return the verdict on the twins' mean of a metric, or "" if it is sound."""
    defined = [
        [value for twin in twins if (value := twin.get(metric.key)) is not None] for twins in rounds
    ]
    means = [fmean(values) for values in defined if values]
    if not defined[-1]:  # a score that overflows is None
        return _COLLAPSED if means else ""
    best = metric.best(means)
    last = means[-1]
    chance = metric.chance or 0.0
    if not metric.higher_is_better:
        return _COLLAPSED if last > COLLAPSED_ERROR_FACTOR * best > 0 else ""
    if last - chance < COLLAPSED_SHARE * (best - chance) and best - last >= MIN_FALL:
        return _COLLAPSED
    return _PROBLEMS[judge_score(metric, last, patients)]
