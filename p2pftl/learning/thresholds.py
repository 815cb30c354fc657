"""Choose the positive class of a binary classifier, and thresholds on validation data."""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, suggest_name
from p2pftl.core.intervals import Floats

RuleName = Literal["youden", "f1", "sensitivity", "scan_f1", "scan_sensitivity", "fixed", "default"]
DEFAULT_THRESHOLD = 0.5
MIN_YOUDEN_IMAGES = 20
"""Minimum images per class to use Youden's index by default. With fewer it mostly fits noise."""
MIN_FINDINGS = 10  # minimum validation findings to choose a detector's threshold by F1
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|^0$")  # also splits names like "CT_NonCOVID"
_NEGATIVE_WORD = re.compile(
    "normal|healthy|neg(ative)?|benign|controls?|absent|false|not?|non.*|without|0", re.IGNORECASE
)


@dataclass(frozen=True)
class Threshold:
    """A decision threshold for a class probability or a box score, and how it was chosen.

    Attributes:
        rule: "youden", "f1" for boxes, "sensitivity", "fixed" by the scenario, or "default" where
            the validation data are too few or may not be used. "scan_f1" and "scan_sensitivity"
            count the lesions of whole scans instead of boxes.
        positives: number of positive validation images, or for boxes of annotated findings.
            `negatives` is the number of negative images.
    """

    value: float
    rule: RuleName
    positives: int = 0
    negatives: int = 0


@dataclass(frozen=True)
class DetectionCounts:
    """A detector's hits and false positives at each threshold.

    Attributes:
        scores: in descending order, [n]
        hits, false_positives: the counts if the boxes with at least each score are reported, [n]
        findings: the number of annotated findings
    """

    scores: Floats
    hits: Floats
    false_positives: Floats
    findings: int

    @classmethod
    def accumulate(
        cls, scores: Floats, hit_changes: Floats, false_changes: Floats, findings: int
    ) -> DetectionCounts:
        """Compute a detector's cumulative true and false positives at each score threshold.

        `hit_changes` and `false_changes` hold the change that each box makes to the two counts.
        Boxes may be in any order.
        """
        negated, ranks = np.unique(-scores, return_inverse=True)
        hits = np.bincount(ranks, hit_changes).cumsum(dtype=np.float64)
        false = np.bincount(ranks, false_changes).cumsum(dtype=np.float64)
        return cls(-negated, hits, false, findings)


@dataclass(frozen=True)
class ThresholdRule:
    """The rule for choosing a twin's decision threshold, from the scenario's `evaluate` section."""

    positive: int
    threshold: float | Literal["youden"] | None = None
    sensitivity: float | None = None

    def choose(
        self, probabilities: npt.NDArray[np.float64], labels: npt.NDArray[np.int64]
    ) -> Threshold:
        """Choose a binary classifier's decision threshold on validation images.

        It lies midway between the probabilities of two images. Of equally good ones, Youden's index
        takes 0.5 or the closest; a target sensitivity takes the highest that reaches it.

        `probabilities` has the shape [N, 2], and `labels` has the shape [N].
        """
        if isinstance(self.threshold, float):
            return Threshold(self.threshold, "fixed")
        scores = probabilities[:, self.positive]
        is_positive = labels == self.positive
        positives = np.sort(scores[is_positive])
        negatives = np.sort(scores[~is_positive])
        counts = (len(positives), len(negatives))
        ordered = np.unique(np.r_[0.0, scores])
        if self.sensitivity is not None and len(positives):
            lowest = positives[-math.ceil(self.sensitivity * len(positives) - 1e-9)]
            below = ordered[max(0, np.searchsorted(ordered, lowest) - 1)]
            return Threshold(float(below + lowest) / 2, "sensitivity", *counts)
        if self.sensitivity or min(counts) < (1 if self.threshold else MIN_YOUDEN_IMAGES):
            return Threshold(DEFAULT_THRESHOLD, "default", *counts)
        # Maximise Youden's index: sensitivity + specificity - 1.
        candidates = np.r_[DEFAULT_THRESHOLD, (ordered[1:-1] + ordered[2:]) / 2]
        missed, cleared = (
            np.searchsorted(own, candidates, "right") for own in (positives, negatives)
        )
        index = cleared * len(positives) - missed * len(negatives)  # in integers, for exact ties
        best = candidates[index == index.max()]
        return Threshold(float(best[np.abs(best - DEFAULT_THRESHOLD).argmin()]), "youden", *counts)

    def choose_for_boxes(
        self, findings: npt.NDArray[np.float64], false_positives: npt.NDArray[np.float64]
    ) -> Threshold:
        """Choose a detector's score threshold, by default the one with the best F1.

        Args:
            findings: the score of each validation finding's matching detection, or 0
            false_positives: the scores of the false positives
        """
        hits = findings[findings > 0]
        scores = np.r_[hits, false_positives]
        is_hit = np.r_[np.ones(len(hits)), np.zeros(len(false_positives))]
        counts = DetectionCounts.accumulate(scores, is_hit, 1 - is_hit, len(findings))
        return self._choose_from_counts(counts, "sensitivity" if self.sensitivity else "f1")

    def choose_for_scans(self, counts: DetectionCounts) -> Threshold:
        """Choose a detector's score threshold from its results on whole validation CT scans."""
        return self._choose_from_counts(
            counts, "scan_sensitivity" if self.sensitivity else "scan_f1"
        )

    def _choose_from_counts(self, counts: DetectionCounts, rule: RuleName) -> Threshold:
        if isinstance(self.threshold, float):
            return Threshold(self.threshold, "fixed")
        hits = counts.hits
        count = counts.findings
        if not hits.any() or (count < MIN_FINDINGS and not self.sensitivity):
            return Threshold(DEFAULT_THRESHOLD, "default", count)
        if self.sensitivity:
            best = np.argmax(np.minimum(hits, math.ceil(self.sensitivity * count - 1e-9)))
        else:
            best = np.argmax(hits / (count + hits + counts.false_positives))
        scores = np.r_[counts.scores, 0.0]
        value = float(scores[best] + scores[best + 1]) / 2
        return Threshold(value, rule, count)


def find_positive_class(classes: Sequence[str], named: str | None) -> tuple[int, bool]:
    """Return the index of the positive class in a binary task, and whether it is a guess.

    Without `named`, a class with a name like "normal" or "non-covid" is taken as negative. If the
    names do not decide, the second class is guessed.

    Raises:
        ScenarioError: E118 if `named` is not one of the classes
    """
    if named is None:
        is_negative = [*map(_sounds_negative, classes)]
        return int(is_negative != [False, True]), is_negative[0] == is_negative[1]
    if named not in classes:
        problem = f"the data have no class {named}"
        where = "evaluate.positive_class"
        raise ScenarioError(
            codes.OUT_OF_RANGE, problem, where=where, fix=suggest_name(named, classes)
        )
    return classes.index(named), False


def find_negative_class(classes: Sequence[str], positive: str | None, *, guess: bool) -> int | None:
    """Return the index of the negative (no finding) class, or None if there is none.

    With two classes, this is the class that `find_positive_class` does not return. With more, it is
    the only class with a name like "normal".

    Args:
        guess: whether to take the first of two classes if their names do not decide
    """
    if len(classes) == 2:
        found, is_guess = find_positive_class(classes, positive)
        return 1 - found if guess or not is_guess else None
    negatives = [number for number, name in enumerate(classes) if _sounds_negative(name)]
    return negatives[0] if len(negatives) == 1 and len(classes) > 2 else None


def _sounds_negative(name: str) -> bool:
    return any(map(_NEGATIVE_WORD.fullmatch, _WORD.findall(name)))
