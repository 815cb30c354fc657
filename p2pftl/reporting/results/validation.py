"""Detect from validation scores whether training collapsed, stayed at chance or ended too soon.

A run can finish without errors and still produce useless models. Validation sets are often small,
so the checks for classifiers allow for sampling error.

A classifier's *skill* is its balanced accuracy, rescaled so that a constant prediction gives 0 and
a perfect model gives 1. Training has *collapsed* if the final skill is less than half of an earlier
skill and more than three standard errors below it. It is *at chance* if the final skill is below
`CHANCE_SKILL` and more than two standard errors below `USEFUL_SKILL`.

For example, with two classes of 50 images each, recalls of 0.9 and 0.7 give a skill of 0.6 with a
standard error of at most 0.1. A later fall to 0.1 is a collapse. A fall to 0.25 is not, because
three standard errors of the difference are 0.42.

Other tasks are checked with fixed thresholds on the twins' mean of the leading metric.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from p2pftl.core.metrics import Metric

MIN_ROUNDS = 10  # a shorter run may be a trial that was not meant to learn
MIN_SAMPLES = 10  # validation samples that a score without an error estimate needs
# Skill is balanced accuracy on a scale from 0 (a constant prediction) to 1 (no mistake).
CHANCE_SKILL = 0.1
USEFUL_SKILL = 0.5
CHANCE_MARGIN = 0.01
COLLAPSED_SHARE = 2 / 3
MIN_FALL = 0.2
COLLAPSED_ERROR_FACTOR = 3.0
CONVERGED_LOSS = 0.05  # leaves nothing to gain
# A late gain is significant from 2 % of the score. In a slowly improving run, 0.2 % is enough if
# the gain is also a tenth of the total gain.
CLEAR_GAIN = 0.02
LEAST_GAIN = 0.002
LATE_SHARE = 0.1

Scores = Mapping[str, Mapping[str, Any]]
"""The validation metrics of one round, by twin."""


class ChanceAdjustedAccuracy(NamedTuple):
    """Chance-adjusted balanced accuracy, with an upper bound on its standard error."""

    value: float
    error: float

    @property
    def upper_limit(self) -> float:
        return self.value + 2 * self.error


def diagnose_validation_scores(
    history: Mapping[int, Scores],
    metric: Metric,
    samples: Mapping[str, int],
    *,
    is_final: bool = False,
    without_prior: Sequence[Sequence[Sequence[int]]] = (),
) -> tuple[str, bool]:
    """Check whether the final validation scores collapsed or are at chance level.

    Return a description of the problem ("" if there is none) and whether it marks the run as
    degraded. A collapse always does. Scores at chance do so in a run of at least `MIN_ROUNDS`
    rounds.

    Args:
        history: scores of the honest twins, by round from 0
        is_final: whether more rounds would change nothing, so that chance degrades any run
        without_prior: with `training.own_prior`, each twin's test confusion matrix without the
            class prior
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
        collapsed, at_chance = _judge_classifier(rounds)
        # Validation adds the site's class prior, which the model file does not. With a rare class,
        # even a useful model then makes nearly constant predictions.
        if (
            plain := estimate_adjusted_balanced_accuracy(without_prior)
        ) and plain.value >= CHANCE_SKILL:
            at_chance &= not _ranks_above_chance(rounds[-1])
    elif sum(samples.get(name, 0) for name in twins) >= MIN_SAMPLES:
        collapsed, at_chance = _judge_metric(rounds, metric)
    else:
        return "", False
    if collapsed:
        return "the validation scores collapsed: the last models are far below earlier ones", True
    if at_chance:
        degrades = is_final or last + 1 >= MIN_ROUNDS
        return "the models are no better than chance on the validation data", degrades
    return "", False


def diagnose_convergence(history: Mapping[int, Scores], metric: Metric) -> str:
    """Return a warning if `metric` still improved in the last quarter of the rounds, else ""."""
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
    margin = min(max(margin, LEAST_GAIN * abs(best)), CLEAR_GAIN * abs(best))
    if not metric.is_better(means[last], best, margin):
        return ""
    return (
        f"the head has not converged: validation {metric.title} still went from {best:.3g} to"
        f" {means[last]:.3g} in the last rounds; raise rounds"
    )


def estimate_adjusted_balanced_accuracy(
    confusions: Sequence[Sequence[Sequence[int]]],
) -> ChanceAdjustedAccuracy | None:
    """Estimate the chance-adjusted balanced accuracy (skill) of the twins' models.

    Under label skew, twins that each predict their most common class look good when pooled, while a
    twin with a single class gives no estimate by itself. The skill is therefore estimated both
    within each twin and over all images, and the estimate with the lower upper limit is returned.
    The result is None if the data have fewer than two classes.

    Args:
        confusions: matrix of each twin, [true class, predicted class]
    """
    estimates = []
    if within := [skill for skill in map(_compute_skill, confusions) if skill]:
        weights = [skill.error**-2 for skill in within]
        estimates.append(
            ChanceAdjustedAccuracy(fmean([s.value for s in within], weights), sum(weights) ** -0.5)
        )
    if len(set(map(len, confusions))) == 1 and (pooled := _compute_skill(np.sum(confusions, 0))):
        estimates.append(pooled)
    return min(estimates, key=lambda skill: skill.upper_limit, default=None)


def _compute_skill(confusion: Sequence[Sequence[int]]) -> ChanceAdjustedAccuracy | None:
    counts = np.sum(confusion, axis=1)
    present = counts > 0
    if (others := int(present.sum()) - 1) < 1:
        return None
    recalls = np.diagonal(confusion)[present] / counts[present]
    variance = np.sum(0.25 / counts[present])  # p (1 - p) is at most 0.25
    return ChanceAdjustedAccuracy(float(recalls.sum() - 1) / others, math.sqrt(variance) / others)


def _judge_classifier(rounds: Sequence[Sequence[Mapping[str, Any]]]) -> tuple[bool, bool]:
    """Return whether the balanced accuracy collapsed, and whether it ended at chance level."""
    *earlier, last = (
        estimate_adjusted_balanced_accuracy([twin["confusion"] for twin in twins])
        for twins in rounds
    )
    if last is None:
        return False, False
    collapsed = any(  # three standard errors, because the best of many rounds is partly luck
        last.value < min(best.value / 2, best.value - 3 * math.hypot(best.error, last.error))
        for best in earlier
        if best
    )
    return collapsed, last.value < CHANCE_SKILL and last.upper_limit < USEFUL_SKILL


def _ranks_above_chance(twins: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether the twins' mean AUROC is significantly better than chance.

    The test uses the variance of the Mann-Whitney statistic.
    """
    aurocs = []
    weights = []
    for twin in twins:
        counts = [sum(row) for row in twin["confusion"] if any(row)]
        if len(counts) > 1 and twin.get("auroc") is not None:
            rarest = min(counts)
            total = sum(counts)
            aurocs.append(twin["auroc"])
            weights.append(12 * rarest * (total - rarest) / (total + 1))
    if not aurocs:
        return False
    return fmean(aurocs, weights) - 0.5 > max(2 / math.sqrt(sum(weights)), CHANCE_SKILL / 2)


def _judge_metric(
    rounds: Sequence[Sequence[Mapping[str, Any]]], metric: Metric
) -> tuple[bool, bool]:
    """Return whether the twins' mean of a metric collapsed, and whether it ended at chance."""
    defined = [
        [value for twin in twins if (value := twin.get(metric.key)) is not None] for twins in rounds
    ]
    means = [fmean(values) for values in defined if values]
    if not defined[-1]:  # a score that overflows is None
        return bool(means), False
    best = metric.best(means)
    last = means[-1]
    chance = metric.chance or 0.0
    if not metric.higher_is_better:
        return last > COLLAPSED_ERROR_FACTOR * best > 0, False
    collapsed = last - chance < COLLAPSED_SHARE * (best - chance) and best - last >= MIN_FALL
    return collapsed, metric.chance is not None and last < chance + CHANCE_MARGIN
