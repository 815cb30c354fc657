"""Join a twin's sent answers with their current labels, and score them over time."""

from __future__ import annotations

import json
import math
import sqlite3
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from p2pftl.data.sources.dicom import LESION_CLASSES
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.hospital.pacs.watch.windows import (
    LabelledAnswer,
    keep_newest_per_patient,
    score_answers,
)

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
    points = []
    for end in reversed(range(len(answers), size - 1, -math.ceil(len(answers) / MAX_POINTS))):
        found = score_answers(answers[end - size : end])
        if found and found.trivial is not None:
            time = answers[end - 1].created
            points.append(ScorePoint(time, found.metric, found.score, found.trivial))
    newest = score_answers(answers[-size:])
    score = newest.describe() if newest else "the labels are too alike for a score"
    summary = f"{score}, for the last {size} of {len(answers):,} patients with a later label"
    return AnswerHistory(len(answers), summary, tuple(points))


def _pair_with_label(row: sqlite3.Row) -> tuple[Any, Any] | None:
    """Return `answer` and `truth` of a `LabelledAnswer`, or None if the truth is unknown."""
    content = json.loads(row["content"])
    if row["kind"] == "masks":
        return (content["dice"], content["trivial"]) if content else None
    cells = json.loads(row["label"])
    if row["kind"] == "class":
        return (content["label"], cells["label"]) if "label" in cells else None
    if row["kind"] == "boxes":
        return [content["score"]], [float(cells["label"] == LESION_CLASSES[1])]
    if row["kind"] == "labels":
        return [*content.values()], [float(cells.get(name) or "nan") for name in content]
    value = cells.get(content["target"])
    return ((content["estimate"], content["deviation"]), float(value)) if value else None
