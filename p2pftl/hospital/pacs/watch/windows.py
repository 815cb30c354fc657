"""Decide from a stream of labelled answers whether a model has fallen to chance.

The test that admits a model cannot simply be repeated after each label. It calls a gain "chance"
unless it is significant, so it would stop every good model sooner or later. Nor can it be applied
to all answers, because a long good record would hide a recent failure.

A *window* holds the newest 20, 40, 80, ... patients, with one answer each. *Skill* is a score that
is rescaled to 0 for a trivial prediction and 1 for a perfect one. A window fails if:

1. its skill is below `CHANCE_SKILL`,
2. its skill is `STANDARD_ERRORS` below the expected skill, which allows for repeated looks, and
3. it does not pass the test against chance.

The expected skill is `USEFUL_SKILL`, or down to half of that if the older answers were weaker. A
weak but steady model therefore needs more evidence against it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from p2pftl.data.bags import encode_keys_as_integers
from p2pftl.reporting.results import chance
from p2pftl.reporting.results.chance import CHANCE_SKILL, ENOUGH_PATIENTS, USEFUL_SKILL, Floats

WINDOWS = tuple(ENOUGH_PATIENTS * 2**k for k in range(7))
STANDARD_ERRORS = 4


class LabelledAnswer(NamedTuple):
    """A sent answer and its later label.

    | kind   | answer                          | truth                         |
    |--------|---------------------------------|-------------------------------|
    | class  | name of the class               | the same                      |
    | labels | probability of each label       | 0, 1 or NaN for each label    |
    | boxes  | [highest score of a finding]    | [1] with a lesion, else [0]   |
    | values | estimate, and `task.deviation`  | the value                     |
    | masks  | its mean Dice                   | the Dice of a trivial mask    |

    Attributes:
        created: when the answer was made, POSIX seconds
    """

    patient: str
    model: str
    created: float
    kind: str
    answer: Any
    truth: Any


@dataclass(frozen=True)
class WindowScore:
    """The score of some answers.

    Attributes:
        trivial: the score of a trivial prediction, or None if the labels have only one class
        upper_skill: upper confidence limit of the skill
        test: runs the test against chance, which is slow
    """

    metric: str
    score: float
    trivial: float | None
    skill: float
    upper_skill: float
    test: Callable[[], chance.ChanceTestResult]

    def describe(self) -> str:
        """Return the score and the level of chance as text."""
        if self.trivial is None:
            return f"{self.metric} {self.score:.2f} in the only labelled class"
        return f"{self.metric} {self.score:.3g} against {self.trivial:.3g} by chance"


def keep_newest_per_patient(answers: Sequence[LabelledAnswer]) -> list[LabelledAnswer]:
    """Return each patient's last answer. Both lists have the oldest answer first."""
    last = {one.patient: row for row, one in enumerate(answers)}
    return [answers[row] for row in sorted(last.values())]


def find_failing_window(answers: Sequence[LabelledAnswer]) -> list[LabelledAnswer]:
    """Return the smallest window that is at chance, or []. The oldest answer comes first."""
    answers = keep_newest_per_patient(answers)
    if len(answers) < ENOUGH_PATIENTS:
        return []
    for size in sorted({min(size, len(answers)) for size in WINDOWS}):
        found = score_answers(answers[-size:])
        if found is None or found.skill >= CHANCE_SKILL:
            continue
        is_clear = found.upper_skill < _expect_skill(answers[:-size])
        if is_clear and found.test().verdict != "better":
            return answers[-size:]
    return []


def beats_chance(answers: Sequence[LabelledAnswer]) -> bool:
    """Return whether some answers are clearly above chance, and have no failing window."""
    found = score_answers(keep_newest_per_patient(answers))
    if found is None or find_failing_window(answers):
        return False
    # Even a good model often misses significance on 20 patients, and one class allows no test.
    return found.skill >= USEFUL_SKILL / 2 or found.test().verdict == "better"


def score_answers(answers: Sequence[LabelledAnswer]) -> WindowScore | None:
    """Score the answers for distinct patients, or return None if their labels are too alike."""
    if not answers:
        return None
    truth = np.array([one.truth for one in answers])
    return _SCORERS[answers[0].kind](truth, np.array([one.answer for one in answers]))


def _expect_skill(older: Sequence[LabelledAnswer]) -> float:
    found = score_answers(older) if len(older) >= ENOUGH_PATIENTS else None
    return float(np.clip(found.skill, USEFUL_SKILL / 2, USEFUL_SKILL)) if found else USEFUL_SKILL


def _score_classes(true_names: Any, names: Any) -> WindowScore:
    truth, predicted = np.split(encode_keys_as_integers([*true_names, *names]), 2)
    classes, sizes = np.unique(truth, return_counts=True)
    hits = np.array([np.sum(predicted[truth == own] == own) for own in classes])
    recalls = hits / sizes
    # Agresti and Coull's adjustment keeps a few misses in a rare class from looking certain.
    adjusted = (hits + 2) / (sizes + 4)
    margins = STANDARD_ERRORS * np.sqrt(adjusted * (1 - adjusted) / (sizes + 4))
    upper = min(adjusted.sum() + np.linalg.norm(margins), np.minimum(adjusted + margins, 1).sum())
    test = partial(chance.compare_classifier_to_chance, truth, predicted, np.arange(len(truth)))
    if len(classes) == 1:  # this would be the skill if a second class were always recognised
        return WindowScore("accuracy", recalls[0], None, recalls[0], upper, test)
    others = len(classes) - 1
    skill = (recalls.sum() - 1) / others
    upper_skill = (upper - 1) / others
    trivial = 1 / len(classes)
    return WindowScore("balanced accuracy", recalls.mean(), trivial, skill, upper_skill, test)


def _score_labels(truth: Floats, probabilities: Floats) -> WindowScore | None:
    from scipy.stats import mannwhitneyu

    areas = []
    weights = []  # inverse variances under chance, so that a rare label adds little noise
    for own, scores in zip(truth.T, probabilities.T, strict=True):
        positive = scores[own == 1]
        negative = scores[own == 0]
        if pairs := len(positive) * len(negative):
            areas.append(mannwhitneyu(positive, negative, method="asymptotic").statistic / pairs)
            weights.append(12 * pairs / (len(positive) + len(negative) + 1))
    if not areas:
        return None
    area = float(np.average(areas, weights=weights))
    error = float(np.average(np.power(weights, -0.5), weights=weights))  # labels may be correlated
    upper_skill = 2 * (area + STANDARD_ERRORS * error) - 1
    test = partial(chance.compare_multilabel_to_chance, truth, probabilities, np.arange(len(truth)))
    return WindowScore("weighted AUROC", area, 0.5, 2 * area - 1, upper_skill, test)


def _score_values(truth: Floats, answers: Floats) -> WindowScore | None:
    estimates, deviations = answers.T
    errors = np.abs(estimates - truth)
    trivial = np.abs(np.median(truth) - truth)
    baseline = trivial
    # A constant beats even a good model on similar patients, so only gross errors count there.
    if truth.std() < deviations.mean() / 2:
        if errors.mean() < deviations.mean():
            return None
        baseline = deviations
    ratio = errors.mean() / baseline.mean()
    error = np.std(errors - ratio * baseline) / baseline.mean() / np.sqrt(len(truth))
    upper_skill = 1 - max(0.0, ratio - STANDARD_ERRORS * error) ** 2  # on the scale of R squared
    test = partial(chance.compare_regression_to_chance, truth, estimates, np.arange(len(truth)))
    skill = 1 - ratio**2
    return WindowScore("absolute error", errors.mean(), trivial.mean(), skill, upper_skill, test)


def _score_masks(trivial: Floats, dice: Floats) -> WindowScore:
    gains = dice - trivial
    upper_skill = gains.mean() + STANDARD_ERRORS * gains.std() / np.sqrt(len(gains))
    test = partial(chance.compare_dice_to_chance, dice, trivial, np.arange(len(dice)))
    return WindowScore("Dice", dice.mean(), trivial.mean(), gains.mean(), upper_skill, test)


_SCORERS: dict[str, Callable[[Any, Any], WindowScore | None]] = {
    "class": _score_classes,
    "labels": _score_labels,
    "boxes": _score_labels,
    "values": _score_values,
    "masks": _score_masks,
}
