"""Join the answers for DICOM slices into one for each series or study."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import Any

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.experiments.inference.trained_model import TrainedModel

UNFAMILIAR = "unlike training"
UID_COLUMNS = {"series": ("study", "series"), "study": ("study",)}

Row = dict[str, Any]


def check_level(model: TrainedModel, by: str) -> None:
    """Raise E613 unless the answers of a model can be given by image, series or study."""
    if by != "image" and by not in UID_COLUMNS:
        raise UsageError(codes.INVALID_OPTIONS, f"no level {by}", fix="use image, series or study")
    if by != "image" and (model.task.is_detector or "masks" in model.task.data_kinds):
        problem = f"boxes and masks have no mean for a {by}"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="leave out --by")


def join_rows(model: TrainedModel, rows: Sequence[Row], by: str) -> list[Row]:
    """Return a row for each series or study: means, their class, and whether most are flagged.

    Raises:
        UsageError: E613 if an image names none
    """
    keys, groups = UID_COLUMNS[by], dict[tuple[str, ...], list[Row]]()
    if missing := sum(not _has_uids(row, by) for row in rows):
        problem = f"{missing} of {len(rows)} images name no {by}"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="give DICOM files, or leave out --by")
    for row in rows:
        groups.setdefault(tuple(row[key] for key in keys), []).append(row)
    return [
        dict(zip(keys, uids, strict=True)) | _average_rows(model, group)
        for uids, group in groups.items()
    ]


def add_joint_answers(model: TrainedModel, rows: Sequence[Row]) -> None:
    """Add to each DICOM row of a classifier the class of its series and of its study."""
    for by, keys in UID_COLUMNS.items() if model.is_classifier else ():
        named = [row for row in rows if _has_uids(row, by)]
        answers = {tuple(map(r.get, keys)): r["prediction"] for r in join_rows(model, named, by)}
        for row in named:
            row[f"{by} prediction"] = answers[tuple(map(row.get, keys))]


def _has_uids(row: Row, by: str) -> bool:
    return all(map(row.get, UID_COLUMNS[by]))


def _average_rows(model: TrainedModel, rows: Sequence[Row]) -> Row:
    numbers = [key for key, value in rows[0].items() if isinstance(value, float)]
    answer: Row = {key: fmean(row[key] for row in rows) for key in numbers}
    if model.is_classifier:
        task: Any = model.task
        shares = np.array([[answer[f"p({name})"] for name in model.data.classes]])
        columns = task.tabulate_probabilities(shares, model.card)
        answer = answer | {name: values[0] for name, values in columns.items()}
    if UNFAMILIAR in rows[0]:
        answer[UNFAMILIAR] = fmean(row[UNFAMILIAR] for row in rows) > 0.5
    return {"images": len(rows)} | answer
