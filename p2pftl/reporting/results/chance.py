"""Test whether a model's predictions are better than chance.

A model can reach a good-looking score with a trivial prediction, such as the most frequent class.
Each task is therefore tested against its trivial predictor. The tests are one-sided and use one
observation per patient, because the images of a patient are not independent.

The verdict is "better" if the gain is significant at `LEVEL`, and "chance" if there is no gain. A
gain that is not significant is "unproven" with fewer than `ENOUGH_PATIENTS` patients, and "chance"
otherwise. For example, a regression model that beats the best constant for each of 4 patients is
"unproven" (p = 1/16). With 5 such patients it is "better" (p = 1/32).

These tests, the functions `compare_...`, must be passed before a model answers at a site. A run has
only its twins' validation scores, and is trusted unless they are low (`judge_...`).

A classifier's *skill* is its balanced accuracy, rescaled so that a constant prediction gives 0 and
a perfect model gives 1. It is at "chance" if it is below `CHANCE_SKILL` and more than two standard
errors below `USEFUL_SKILL`, and the AUROC agrees. A low skill without this evidence is "unproven".
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from p2pftl.core.metrics import Metric
from p2pftl.learning.tasks.box_metrics import Detections, match_detections

if TYPE_CHECKING:
    from p2pftl.data.boxes import BoxCohort
    from p2pftl.data.volumes.cohort import VolumeCohort

LEVEL = 0.05
ENOUGH_PATIENTS = 20
"""With this many patients per group, a gain that is not significant counts as chance."""
MARGIN = 0.01  # smaller gains in a score or relative error count as the trivial prediction
CHANCE_SKILL = 0.1
USEFUL_SKILL = 0.5
BODY_HU = -500
_MAX_BOSCHLOO = 100  # with more patients, Boschloo's test is slow and no better than Fisher's

Verdict = Literal["better", "unproven", "chance"]
Floats = npt.NDArray[np.float64]
Numbers = npt.NDArray[np.int64]


@dataclass(frozen=True)
class ChanceTestResult:
    """The result of testing whether a model is better than chance.

    Attributes:
        verdict: "better" than chance, "unproven" for lack of patients, or at "chance" level or
            below
        reason: the measured scores, or why no test was possible
    """

    verdict: Verdict
    reason: str


class ChanceAdjustedAccuracy(NamedTuple):
    """Chance-adjusted balanced accuracy, with an upper bound on its standard error."""

    value: float
    error: float

    @property
    def upper_limit(self) -> float:
        return self.value + 2 * self.error


def compare_classifier_to_chance(
    truth: Numbers, predicted: Numbers, patients: Numbers
) -> ChanceTestResult:
    """Test whether a classifier predicts some class better than chance.

    The class must be predicted more often where it is true than elsewhere. All arrays are [cases].
    """
    from scipy.stats import boschloo_exact, fisher_exact

    rows = _pick_cases(truth, patients)
    truth = truth[rows]
    predicted = predicted[rows]
    classes, sizes = np.unique(truth, return_counts=True)
    if len(classes) < 2:
        return ChanceTestResult("unproven", "all validation patients are of one class")
    if len(set(predicted.tolist())) == 1:
        return ChanceTestResult("chance", "it names the same class for all validation patients")
    test = boschloo_exact if len(rows) <= _MAX_BOSCHLOO else fisher_exact
    # With two classes, both tests would be the same one.
    tested = classes[1:] if len({*classes, *predicted}) == 2 else classes
    values = []
    for own in tested:
        sides = (predicted == own, predicted != own)
        table = [[(side & (truth == own)).sum(), (side & (truth != own)).sum()] for side in sides]
        values.append(test(table, alternative="greater").pvalue if sides[0].any() else 1.0)
    recall = np.mean([np.mean(predicted[truth == own] == own) for own in classes])
    measured = f"balanced accuracy {recall:.2f} against {1 / len(classes):.2f} by chance"
    return _conclude(measured, recall - 1 / len(classes), values, int(np.sort(sizes)[-2]))


def compare_multilabel_to_chance(
    truth: Floats, logits: Floats, patients: Numbers
) -> ChanceTestResult:
    """Test whether a multi-label model ranks some label better than chance.

    `truth` and `logits` are [cases, labels]. An unknown true label is NaN.
    """
    from scipy.stats import mannwhitneyu

    values = []
    areas = []
    sizes = []
    for own, scores in zip(truth.T, logits.T, strict=True):
        known = np.flatnonzero(np.isfinite(own))
        rows = known[_pick_cases(own[known].astype(np.int64), patients[known])]
        positive, negative = (scores[rows][own[rows] == value] for value in (1, 0))
        if len(positive) and len(negative):
            result = mannwhitneyu(positive, negative, alternative="greater")
            values.append(result.pvalue)
            areas.append(result.statistic / (len(positive) * len(negative)))
            sizes.append(min(len(positive), len(negative)))
    if not values:
        return ChanceTestResult(
            "unproven", "no label has both positive and negative validation patients"
        )
    measured = f"AUROC {np.mean(areas):.2f} against 0.50 by chance"
    return _conclude(measured, float(np.mean(areas)) - 0.5, values, max(sizes))


def compare_regression_to_chance(
    truth: Floats, estimates: Floats, patients: Numbers
) -> ChanceTestResult:
    """Test whether a regression model beats the best constant. All arrays are [cases]."""
    if len(set(truth.tolist())) < 2:
        return ChanceTestResult("unproven", "all validation patients have the same value")
    errors = _average_by_patient(np.abs(estimates - truth), patients)
    weights = 1 / np.bincount(patients)[patients]
    median = np.quantile(truth, 0.5, weights=weights, method="inverted_cdf")
    trivial = _average_by_patient(np.abs(median - truth), patients)
    measured = f"absolute error {errors.mean():.3g} against {trivial.mean():.3g} of a constant"
    gains = (1 - MARGIN) * trivial - errors
    return _conclude(measured, float(gains.mean()), [_test_mean_gain(gains)], len(gains))


def tabulate_dice(
    dice: Mapping[str, Sequence[float | None]], cohort: VolumeCohort
) -> tuple[Floats, Floats]:
    """Return a model's Dice (NaN if undefined) and the trivial Dice, [volumes, structures] each.

    Args:
        dice: structure -> value for each volume, None where it is undefined
    """
    own = np.array([dice[name] for name in cohort.structures], np.float64).T
    return own, np.array([_score_trivial_masks(cohort, row) for row in range(len(cohort))])


def average_dice(own: Floats, trivial: Floats) -> dict[int, tuple[float, float]]:
    """Average both results of `tabulate_dice` for each volume in which a structure is present."""
    # An absent structure has no Dice if the model is right, so it could count only against it.
    known = np.isfinite(own) & (trivial > 0)
    return {
        row: (float(own[row, present].mean()), float(trivial[row, present].mean()))
        for row, present in enumerate(known)
        if present.any()
    }


def compare_dice_to_chance(own: Floats, trivial: Floats, patients: Numbers) -> ChanceTestResult:
    """Test whether a model's Dice beats the trivial Dice. All arrays are [cases]."""
    if not trivial.any():
        return ChanceTestResult("unproven", "no validation patient has any of the structures")
    model, chance = (_average_by_patient(values, patients) for values in (own, trivial))
    measured = f"Dice {model.mean():.2f} against {chance.mean():.2f} of marking everything"
    return _compare_pairs(measured, model - chance - MARGIN)


def compare_boxes_to_chance(
    detections: Detections, cohort: BoxCohort, patients: Numbers
) -> ChanceTestResult:
    """Test whether a detector locates findings better than chance.

    Chance is the hit rate of the boxes that were predicted for another patient's image.

    The boxes are those up to one false positive per image. A model that knows only where findings
    usually are gains nothing.
    """
    rows = np.array([row for row in np.argsort(patients, kind="stable") if len(cohort.kinds[row])])
    if not len(rows) or len({*patients[rows]}) < 2:
        return ChanceTestResult("unproven", "fewer than two validation patients have a finding")
    limit = match_detections(detections, cohort).find_threshold(1.0)
    truth = cohort.without_pixels().select(rows)
    shares = []
    # Score each image with its own boxes, then with those of the image half the list away.
    for sources in (rows, np.roll(rows, len(rows) // 2)):
        matches = match_detections([detections[row] for row in sources], truth)
        hits = (matches.finding_scores > limit).astype(np.float64)
        shares.append(_average_by_patient(hits, patients[rows][matches.finding_rows]))
    own, chance = shares
    measured = f"sensitivity {own.mean():.2f} against {chance.mean():.2f} of other images' boxes"
    return _compare_pairs(measured, own - chance)


def compare_score_to_chance(metric: Metric, score: float | None) -> ChanceTestResult:
    """Judge a task without a significance test. Only a score at or below chance is conclusive."""
    if score is None or not _is_at_chance(metric, score):
        return ChanceTestResult("unproven", "its task has no test against chance")
    return ChanceTestResult(
        "chance", f"{metric.title} {score:.3g} against {metric.chance:g} by chance"
    )


def describe_chance_caveat(metric: Metric, limits: Sequence[float | None] | None) -> str:
    """Return a caveat unless a score's confidence limits (low, high) are beyond chance.

    The result is also "" if the limits or the metric's chance level are unknown.
    """
    level = _get_chance_level(metric)
    low, high = limits or (None, None)
    if level is None or low is None or high is None:
        return ""
    if low <= level <= high:
        return "the interval includes chance"
    return "" if metric.is_better(low, level) else "below chance"


def is_beyond_chance(metric: Metric, limits: Sequence[float | None] | None) -> bool:
    """Return whether both confidence limits are known, and better than a trivial prediction."""
    known = replace(metric, chance=_get_chance_level(metric))
    return known.chance is not None and all(
        limit is not None and not _is_at_chance(known, limit) for limit in limits or [None]
    )


def _get_chance_level(metric: Metric) -> float | None:
    return 0.5 if metric.key.endswith("auroc") else metric.chance


def judge_score(metric: Metric, score: float, patients: float) -> Verdict:
    """Judge a run's mean validation score. It passes if the metric declares no chance level."""
    if not _is_at_chance(metric, score):
        return "better"
    # A Dice or mAP of zero is not bad luck, but an accuracy or AUROC at chance can be.
    return "chance" if metric.chance == 0 else _judge_missing_gain(patients)


def judge_skill(
    skill: ChanceAdjustedAccuracy, twins: Sequence[Mapping[str, Any]], patients: float
) -> Verdict | Literal["only_ranks"]:
    """Judge a run's classifiers by their skill and by the validation scores of each twin."""
    if skill.value >= CHANCE_SKILL:
        return "better"
    if _may_be_hidden_by_label_skew([twin["confusion"] for twin in twins]):
        return "unproven"
    # A model with a badly placed threshold predicts one class, but may rank the patients well.
    ranking = _estimate_ranking_skill(twins) or skill
    if ranking.value > max(2 * ranking.error, CHANCE_SKILL):
        return "only_ranks"
    # A score below chance is mostly noise, so it does not make up for too few patients.
    if max(skill.upper_limit, ranking.upper_limit, 2 * ranking.error) < USEFUL_SKILL:
        return _judge_missing_gain(patients)
    return "unproven"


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
    if pooled := _compute_pooled_skill(confusions):
        estimates.append(pooled)
    return min(estimates, key=lambda skill: skill.upper_limit, default=None)


def _may_be_hidden_by_label_skew(confusions: Sequence[Sequence[Sequence[int]]]) -> bool:
    """Return whether the pooled skill is good, and some twin lacks a class that others have.

    The skill within twins then misses how well the models separate the classes of different sites.
    """
    pooled = _compute_pooled_skill(confusions)
    if pooled is None or pooled.value < CHANCE_SKILL:
        return False
    has_class = np.sum(confusions, axis=2) > 0  # [twins, classes]
    return bool((has_class != has_class.any(axis=0)).any())


def _compute_pooled_skill(
    confusions: Sequence[Sequence[Sequence[int]]],
) -> ChanceAdjustedAccuracy | None:
    has_common_classes = len(set(map(len, confusions))) == 1
    return _compute_skill(np.sum(confusions, 0).tolist()) if has_common_classes else None


def _compute_skill(confusion: Sequence[Sequence[int]]) -> ChanceAdjustedAccuracy | None:
    counts = np.sum(confusion, axis=1)
    present = counts > 0
    if (others := int(present.sum()) - 1) < 1:
        return None
    recalls = np.diagonal(confusion)[present] / counts[present]
    variance = np.sum(0.25 / counts[present])  # p (1 - p) is at most 0.25
    return ChanceAdjustedAccuracy(float(recalls.sum() - 1) / others, math.sqrt(variance) / others)


def _estimate_ranking_skill(twins: Sequence[Mapping[str, Any]]) -> ChanceAdjustedAccuracy | None:
    """Return the twins' mean AUROC rescaled to 2 AUROC - 1 (0 is chance), or None if undefined.

    The error follows from the variance of the Mann-Whitney statistic.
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
        return None
    return ChanceAdjustedAccuracy(2 * fmean(aurocs, weights) - 1, 2 / math.sqrt(sum(weights)))


def _is_at_chance(metric: Metric, score: float) -> bool:
    if metric.chance is None:
        return False
    # An error has a unit, so no fixed margin suits it.
    return score < metric.chance + MARGIN if metric.higher_is_better else score >= metric.chance


def _judge_missing_gain(patients: float) -> Verdict:
    return "chance" if patients >= ENOUGH_PATIENTS else "unproven"


def _score_trivial_masks(cohort: VolumeCohort, row: int) -> list[float]:
    """Return each structure's baseline Dice score, from marking the whole volume or body."""
    from p2pftl.data.volumes.cohort import list_structure_labels

    is_drawn = cohort.masks[row] <= len(cohort.structures)
    mask = cohort.masks[row][is_drawn]
    body = (cohort.volumes[row] > BODY_HU)[is_drawn]
    scores = []
    for labels in list_structure_labels(cohort.nested, cohort.structures):
        true = np.isin(mask, [*labels])
        size, inside, room = map(np.count_nonzero, (true, true & body, body))
        # Marking the body is not a trivial prediction if the structure fills half of it or more.
        of_body = 2 * inside / (size + room) if 2 * inside < room else 0.0
        scores.append(float(max(2 * size / ((size + true.size) or 1), of_body)))
    return scores


def _pick_cases(truth: Numbers, patients: Numbers) -> Numbers:
    """Pick one case per patient, preferring the rarest class, to get independent samples."""
    order = np.argsort(np.bincount(truth)[truth], kind="stable")
    return order[np.unique(patients[order], return_index=True)[1]]


def _average_by_patient(values: Floats, patients: Numbers) -> Floats:
    numbers = np.unique(patients, return_inverse=True)[1]
    return np.asarray(np.bincount(numbers, values) / np.bincount(numbers), np.float64)


def _test_mean_gain(gains: Floats) -> float:
    """Return the one-sided p value of a paired permutation test of the mean gain.

    A rank test would fail a good model if most patients have one value, such as a calcium score of
    0. The constant is exact for those patients, so the model loses a little on each of them.
    """
    from scipy.stats import permutation_test

    if len(gains) < 2:
        return 1.0
    result = permutation_test(
        (gains,),
        np.mean,
        permutation_type="samples",
        alternative="greater",
        batch=500,
        random_state=0,
    )
    return float(result.pvalue)


def _compare_pairs(measured: str, gains: Floats) -> ChanceTestResult:
    from scipy.stats import wilcoxon

    value = wilcoxon(gains[gains != 0], alternative="greater").pvalue if gains.any() else 1.0
    return _conclude(measured, float(gains.mean()), [value], len(gains))


def _conclude(
    measured: str, gain: float, values: Sequence[float], patients: int
) -> ChanceTestResult:
    """Decide the verdict from the gain over chance and Bonferroni-corrected p values."""
    if gain <= 1e-9:
        return ChanceTestResult("chance", measured)
    value = min(1.0, min(values) * len(values))
    reason = f"{measured}, p = {value:.2g}"
    if value <= LEVEL:
        return ChanceTestResult("better", reason)
    return ChanceTestResult(_judge_missing_gain(patients), reason)
