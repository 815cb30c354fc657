"""Join a twin's sent answers with their current labels, and score them over time."""

import json
import math
import sqlite3
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from p2pftl.core.intervals import compute_auroc
from p2pftl.data.sources.dicom import LESION_CLASSES
from p2pftl.hospital.pacs.answer_scores import LabelledAnswer, keep_newest_per_patient
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.reporting.results.chance import Floats

SHOWN_PATIENTS = 40  # in each point of the chart
MAX_POINTS = 60
MAX_ANSWERS = 20_000

_ANSWERS = """
SELECT patient, model, created, kind, content, label, acquired
FROM predictions JOIN answers USING (uid) JOIN labelled ON labelled.key = answers.series
WHERE predictions.experiment = this_experiment() AND twin = ? AND answers.state = 'sent'
    AND (label IS NOT NULL OR masks != '') AND NOT in_quarantine
ORDER BY created DESC, answers.rowid DESC LIMIT ?"""


class ScorePoint(NamedTuple):
    """The score of the `SHOWN_PATIENTS` patients who were answered up to a POSIX time."""

    time: float
    metric: str
    score: float
    trivial: float


@dataclass(frozen=True)
class AnswerHistory:
    """The scores of a twin's answers against later labels.

    Attributes:
        patients: number of answered patients who have a label
        summary: the score of the newest of them, or why there is none
    """

    patients: int
    summary: str
    points: tuple[ScorePoint, ...] = ()


def read_labelled_answers(store: StudyStore, twin: str) -> list[LabelledAnswer]:
    """Return a twin's sent answers that have a label, oldest first.

    Series from a quarantine are left out, because their errors may be the scanner's.
    """
    scanner = store.get_scanner_status(twin)
    return [
        LabelledAnswer(row["patient"], row["model"], row["created"], row["kind"], *pair)
        for row in reversed(store.query(_ANSWERS, twin, MAX_ANSWERS))
        if not scanner.was_quarantined(row["acquired"]) and (pair := _pair_with_label(row))
    ]


def summarize_answers(answers: Sequence[LabelledAnswer]) -> AnswerHistory:
    """Score a moving window of the answers from `read_labelled_answers`."""
    answers = keep_newest_per_patient(answers)
    if not answers:
        return AnswerHistory(0, "no sent answer has a label yet")
    size = min(len(answers), SHOWN_PATIENTS)
    ends = reversed(range(len(answers), size - 1, -math.ceil(len(answers) / MAX_POINTS)))
    points = [
        ScorePoint(answers[end - 1].created, *found)
        for end in ends
        if (found := _measure(answers[end - size : end]))
    ]
    score = "the labels are too alike for a score"
    if newest := _measure(answers[-size:]):
        metric, value, trivial = newest
        score = f"{metric} {value:.3g} against {trivial:.3g} by chance"
    summary = f"{score}, for the last {size} of {len(answers):,} patients with a later label"
    return AnswerHistory(len(answers), summary, tuple(points))


def _measure(answers: Sequence[LabelledAnswer]) -> tuple[str, float, float] | None:
    """Return a metric's title, its value and that of a trivial prediction, or None if undefined."""
    kind = answers[0].kind
    truth = np.array([one.truth for one in answers])
    given = np.array([one.answer for one in answers])
    if kind == "masks":
        return "Dice", given.mean(), truth.mean()
    if kind == "values":
        trivial = np.abs(np.median(truth) - truth).mean()
        return "absolute error", np.abs(given[:, 0] - truth).mean(), trivial
    if kind == "class":
        recalls = [np.mean(given[truth == name] == name) for name in np.unique(truth)]
        return ("balanced accuracy", fmean(recalls), 1 / len(recalls)) if len(recalls) > 1 else None
    return _measure_auroc(truth, given)


def _measure_auroc(truth: Floats, probabilities: Floats) -> tuple[str, float, float] | None:
    areas = []
    weights = []  # inverse variances under chance, so that a rare label adds little noise
    for own, scores in zip(truth.T, probabilities.T, strict=True):
        positive = scores[own == 1]
        negative = scores[own == 0]
        if pairs := len(positive) * len(negative):
            areas.append(compute_auroc(positive, negative))
            weights.append(12 * pairs / (len(positive) + len(negative) + 1))
    return ("weighted AUROC", fmean(areas, weights), 0.5) if areas else None


def _pair_with_label(row: sqlite3.Row) -> tuple[Any, ...] | None:
    """Return the fields of a `LabelledAnswer` from `answer` on, or None if the truth is unknown."""
    content = json.loads(row["content"])
    if row["kind"] == "masks":
        return (content["dice"], content["trivial"]) if content else None
    cells = json.loads(row["label"])
    if row["kind"] == "class":
        return (content["label"], cells["label"]) if "label" in cells else None
    if row["kind"] == "boxes":
        return [content["score"]], [float(cells["label"] == LESION_CLASSES[1])]
    if row["kind"] == "labels":
        truth = [float(cells.get(name) or "nan") for name in content]
        return [*content.values()], truth, tuple(content)
    value = cells.get(content["target"])
    return ((content["estimate"], content["deviation"]), float(value)) if value else None
