"""Join the answers for slices into one for each series, study, patient or folder."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.data.bags import Bags, Rows, group_rows, number_keys
from p2pftl.experiments.inference.trained_model import TrainedModel

UNFAMILIAR = "unlike training"
KEY_SLICES = "key slices"
OUTPUTS = "network outputs"  # of an image, until they are pooled
LEVEL_COLUMNS = {
    "series": ("study", "series"),
    "study": ("study",),
    "patient": ("patient",),
    "folder": ("folder",),
}

Row = dict[str, Any]


def choose_level(model: TrainedModel, by: str | None) -> str:
    """Return what a row stands for: `by`, or else what the model's labels belonged to.

    Raises:
        UsageError: E613 if the answers of the model cannot be given so
    """
    is_picture = model.card["input"]["unit"] != "HU"
    if model.task.is_detector and not is_picture and by in (None, "series"):
        return "series"  # a row is then a finding
    if by is None:
        return "folder" if is_picture and model.label_unit != "image" else model.label_unit
    if by != "image" and by not in LEVEL_COLUMNS:
        fix = f"use image, {', '.join(LEVEL_COLUMNS)}"
        raise UsageError(codes.INVALID_OPTIONS, f"no level {by}", fix=fix)
    if by != "image" and (model.task.is_detector or "masks" in model.task.data_kinds):
        problem = f"boxes and masks have no mean for a {by}"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="leave out --by")
    return by


def join_rows(model: TrainedModel, rows: Sequence[Row], by: str) -> list[Row]:
    """Return a row for each series or the like: its answer, and whether most images are flagged.

    The entry KEY_SLICES, if there is one, holds their rows, the most telling first.

    Raises:
        UsageError: E613 if an image names none
    """
    names = [_name_group(row, by) for row in rows]
    if missing := sum(not all(name.values()) for name in names):
        problem = f"{missing} of {len(rows)} images name no {by}"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="give DICOM files, or use --by image")
    return [
        _name_group(rows[group[0]], "folder")  # which people know better than UIDs
        | names[group[0]]
        | join_group(model, [rows[k] for k in group])
        for group in group_rows(tuple(name.values()) for name in names)
    ]


def join_group(model: TrainedModel, rows: Sequence[Row]) -> Row:
    """Return the answer for the images of one bag; see `join_rows`."""
    numbers = [key for key, value in rows[0].items() if isinstance(value, float)]
    answer: Row = {key: fmean(row[key] for row in rows) for key in numbers}
    if pooling := model.pooling:
        outputs = np.stack([row[OUTPUTS] for row in rows])
        series = number_keys(
            row.get("series") or _name_group(row, "folder")["folder"] for row in rows
        )
        bags = Bags(model.label_unit, np.zeros(len(rows), np.int64), series, pooling)
        pooled = bags.pool(outputs)
        answer |= {
            key: own[0] for key, own in model.task.tabulate_outputs(pooled, model.card).items()
        }
        if pooling.share < 1 and not model.card["input"]["slices"]:
            answer[KEY_SLICES] = [rows[k] for k in _find_key_rows(bags, outputs, pooled[0])]
    elif model.is_classifier:
        task: Any = model.task
        shares = np.array([[answer[f"p({name})"] for name in model.data.classes]])
        answer |= {k: own[0] for k, own in task.tabulate_probabilities(shares, model.card).items()}
    if UNFAMILIAR in rows[0]:
        answer[UNFAMILIAR] = fmean(row[UNFAMILIAR] for row in rows) > 0.5
    return {"images": len(rows)} | answer


def add_joint_answers(model: TrainedModel, rows: Sequence[Row]) -> None:
    """Add to each DICOM row of a classifier the class of its series and of its study."""
    for by in ("series", "study") if model.is_classifier else ():
        named = [row for row in rows if all(_name_group(row, by).values())]
        keys = LEVEL_COLUMNS[by]
        answers = {tuple(map(r.get, keys)): r["prediction"] for r in join_rows(model, named, by)}
        for row in named:
            row[f"{by} prediction"] = answers[tuple(map(row.get, keys))]


def name_key_slices(rows: Sequence[Row]) -> str:
    """Return the cell for key slices: their files, each with its frame if it has several."""
    return "; ".join(
        row["file"] + f" frame {row.get('frame')}" * (row.get("frames", 1) > 1) for row in rows
    )


def _find_key_rows(bags: Bags, outputs: Any, pooled: Any) -> Rows:
    """Return the key slices of one bag; of several labels, those of each that is probable."""
    scores = bags.pooling.rank_images(outputs)
    ranked = np.argsort(-pooled, kind="stable")
    columns = ranked[: max(1, (pooled > 0).sum())] if scores.shape[1] > 1 else [0]
    found = (row for column in columns for row in bags.find_key_rows(scores[:, column])[0])
    return np.array([*dict.fromkeys(found)], np.int64)


def _name_group(row: Row, by: str) -> dict[str, str]:
    if by == "folder":
        return {by: str(Path(row.get("file", "")).parent)}
    return {key: row.get(key, "") for key in LEVEL_COLUMNS[by]}
