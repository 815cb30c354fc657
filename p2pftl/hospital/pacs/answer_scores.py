"""Turn the labelled answers of any task into series of scores from 0 (wrong) to 1 (right).

Each class or label has a series of its own, so that a common class cannot hide a failure in a rare
one. A further series covers the task as a whole:

| kind   | series                                     | one score for each                        |
|--------|--------------------------------------------|-------------------------------------------|
| class  | recall of each class                       | patient of that class                     |
|        | pairwise balanced accuracy                 | pair of patients of different classes     |
| labels | AUROC of each label, and of all together   | pair with different labels                |
| boxes  | AUROC                                      | pair with and without a lesion            |
| values | share of errors below half a deviation     | patient                                   |
|        | concordance                                | pair more than half a deviation apart     |
| masks  | Dice above that of a trivial mask          | patient                                   |

A pair scores 1 if the answers order its two patients as the labels do, 0 if they reverse them, and
0.5 for a tie. Any guess therefore scores 0.5 on average, whatever the prevalence. No patient is in
two pairs of a series, so its scores are independent.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from p2pftl.reporting.results.chance import CHANCE_SKILL, Floats, Numbers

LEAST_OF_PAIRS = 0.6
LEAST_OF_DETECTOR = 0.65  # about the AUROC of a classifier with an accuracy of 0.6
LEAST_OF_CLASS = 0.25  # low, because a useful model can be weak in one class or label
TOLERANCE = 0.5  # values that differ by up to this share of `task.deviation` count as equal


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
        names: the name of each label, for the kind "labels"
    """

    patient: str
    model: str
    created: float
    kind: str
    answer: Any
    truth: Any
    names: tuple[str, ...] = ()


class ScoreSeries(NamedTuple):
    """The scores of one class, label or task, oldest first.

    Attributes:
        rows: position of the answer that completes each score, [scores]
        values: from 0 to 1, [scores]
        least: the lowest mean that is expected of a model, unless its validation shows less
        unit: the subject of one score
        validation_weight: how much a validation score counts, compared with a later one
    """

    rows: Numbers
    values: Floats
    least: float
    unit: str = "patient"
    validation_weight: float = 1.0


def keep_newest_per_patient(answers: Sequence[LabelledAnswer]) -> list[LabelledAnswer]:
    """Return each patient's last answer. Both lists have the oldest answer first."""
    last = {one.patient: row for row, one in enumerate(answers)}
    return [answers[row] for row in sorted(last.values())]


def score_answers(answers: Sequence[LabelledAnswer]) -> dict[str, ScoreSeries]:
    """Return the series of the answers for distinct patients, by title. None of them is empty."""
    if not answers:
        return {}
    truth = np.array([one.truth for one in answers])
    given = np.array([one.answer for one in answers])
    found = _SCORERS[answers[0].kind](truth, given)
    for column, name in enumerate(answers[0].names):
        own = _score_pairs(truth[:, [column]], given[:, [column]])
        found[f"AUROC of '{name}'"] = own._replace(least=LEAST_OF_CLASS)
    return {title: series for title, series in found.items() if len(series.rows)}


def _score_classes(truth: Any, predicted: Any) -> dict[str, ScoreSeries]:
    classes = np.unique(truth)
    one_hot = [np.equal.outer(names, classes).astype(np.float64) for names in (truth, predicted)]
    # A threshold is often tuned to maximise this score on the validation patients.
    found = {"pairwise balanced accuracy": _score_pairs(*one_hot)._replace(validation_weight=0.25)}
    for name in classes:
        rows = np.flatnonzero(truth == name)
        hits = (predicted[rows] == name).astype(np.float64)
        found[f"recall of '{name}'"] = ScoreSeries(rows, hits, LEAST_OF_CLASS)
    return found


def _score_labels(truth: Floats, probabilities: Floats) -> dict[str, ScoreSeries]:
    return {"AUROC": _score_pairs(truth, probabilities)}


def _score_boxes(truth: Floats, scores: Floats) -> dict[str, ScoreSeries]:
    return {"AUROC": _score_pairs(truth, scores)._replace(least=LEAST_OF_DETECTOR)}


def _score_values(truth: Floats, answers: Floats) -> dict[str, ScoreSeries]:
    estimates, deviations = answers.T
    is_close = (np.abs(estimates - truth) <= TOLERANCE * deviations).astype(np.float64)
    return {
        "share of small errors": ScoreSeries(np.arange(len(truth)), is_close, LEAST_OF_CLASS),
        "concordance": _score_pairs(truth[:, None], estimates[:, None], TOLERANCE * deviations[0]),
    }


def _score_masks(trivial: Floats, dice: Floats) -> dict[str, ScoreSeries]:
    gains = np.maximum(dice - trivial, 0)
    return {"Dice above a trivial mask": ScoreSeries(np.arange(len(dice)), gains, CHANCE_SKILL)}


def _score_pairs(truth: Floats, answers: Floats, gap: float = 0.0) -> ScoreSeries:
    """Pair each patient with the latest unpaired one if their labels differ, and score the order.

    Both arrays are [patients, labels]. A pair's score is the mean over the labels that differ by
    more than `gap`.
    """
    labels = truth.tolist()
    unpaired: list[int] = []
    pairs = []
    for row in np.flatnonzero(np.isfinite(truth).any(1)).tolist():
        latest = labels[unpaired[-1] if unpaired else row]
        if any(abs(own - other) > gap for own, other in zip(labels[row], latest, strict=True)):
            pairs.append((unpaired.pop(), row))
        else:
            unpaired.append(row)
    earlier, later = np.array(pairs, np.int64).reshape(-1, 2).T
    differences = truth[later] - truth[earlier]
    agreement = np.sign(differences) * np.sign(answers[later] - answers[earlier])
    values = (1 + agreement.mean(1, where=np.abs(differences) > gap)) / 2
    return ScoreSeries(later, values, LEAST_OF_PAIRS, "patient pair")


_SCORERS: dict[str, Callable[[Any, Any], dict[str, ScoreSeries]]] = {
    "class": _score_classes,
    "labels": _score_labels,
    "boxes": _score_boxes,
    "values": _score_values,
    "masks": _score_masks,
}
