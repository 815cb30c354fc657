"""Pool slice predictions into one prediction per series, study, patient or folder."""

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.data.bags import Bags, Rows, encode_keys_as_integers, group_rows
from p2pftl.experiments.inference.trained_model import TrainedModel
from p2pftl.learning.model_card import InputPreprocessingInfo

UNFAMILIAR = "unlike training"
KEY_SLICES = "key slices"
OUTPUTS = "network outputs"  # row key of an image's raw outputs, kept until they are pooled
LEVEL_COLUMNS = {
    "series": ("study", "series"),
    "study": ("study",),
    "patient": ("patient",),
    "folder": ("folder",),
}

Row = dict[str, Any]


def choose_grouping_level(
    model: TrainedModel, images: InputPreprocessingInfo, by: str | None
) -> str:
    """Choose whether to report predictions per image or per group, such as a series.

    Raises:
        UsageError: E613 if the level is unknown or the model's predictions cannot be grouped by it
    """
    is_plain_image = images["unit"] != "HU"
    if model.task.is_detector and not is_plain_image and by in (None, "series"):
        return "series"  # a row is then a finding
    if by is None:
        return "folder" if is_plain_image and model.label_unit != "image" else model.label_unit
    if by != "image" and by not in LEVEL_COLUMNS:
        fix = f"use image, {', '.join(LEVEL_COLUMNS)}"
        raise UsageError(
            codes.INVALID_OPTIONS, f"unknown grouping level {by} for predictions", fix=fix
        )
    if by != "image" and (model.task.is_detector or "masks" in model.task.data_kinds):
        problem = f"boxes and masks cannot be averaged over a {by}"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="leave out --by")
    return by


def pool_predictions_by_group(model: TrainedModel, rows: Sequence[Row], by: str) -> list[Row]:
    """Combine per-image predictions into one prediction per group, such as a series or study.

    A group is flagged as unlike the training data if most of its images are. The optional entry
    KEY_SLICES holds the rows of its key slices, highest score first.

    Raises:
        UsageError: E613 if an image has no identifier for that level
    """
    names = [name_group(row, by) for row in rows]
    if missing := sum(not all(name.values()) for name in names):
        problem = f"{missing} of {len(rows)} images have no {by} identifier"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="give DICOM files, or use --by image")
    return [
        name_group(rows[group[0]], "folder")  # easier to recognise than UIDs
        | names[group[0]]
        | pool_group_predictions(model, [rows[k] for k in group])
        for group in group_rows(tuple(name.values()) for name in names)
    ]


def pool_group_predictions(model: TrainedModel, rows: Sequence[Row]) -> Row:
    """Pool the per-image rows of one group, such as a series, into a single prediction."""
    # Start from the mean of each numeric column. The model's pooling rule, if any, overrides it.
    numbers = [key for key, value in rows[0].items() if isinstance(value, float)]
    prediction: Row = {key: fmean(row[key] for row in rows) for key in numbers}
    if pooling := model.pooling:
        outputs = np.stack([row[OUTPUTS] for row in rows])
        series = encode_keys_as_integers(
            row.get("series") or name_group(row, "folder")["folder"] for row in rows
        )
        bags = Bags(model.label_unit, np.zeros(len(rows), np.int64), series, pooling)
        pooled = bags.pool(outputs)
        prediction |= {
            key: own[0] for key, own in model.task.tabulate_outputs(pooled, model.card).items()
        }
        if pooling.share < 1 and not model.card["input"]["slices"]:
            prediction[KEY_SLICES] = [rows[k] for k in _find_key_rows(bags, outputs, pooled[0])]
    elif model.is_classifier:
        task: Any = model.task
        shares = np.array([[prediction[f"p({name})"] for name in model.data.classes]])
        prediction |= {
            k: own[0] for k, own in task.tabulate_probabilities(shares, model.card).items()
        }
    if UNFAMILIAR in rows[0]:
        prediction[UNFAMILIAR] = fmean(row[UNFAMILIAR] for row in rows) > 0.5
    return {"images": len(rows)} | prediction


def add_group_predictions(model: TrainedModel, rows: Sequence[Row]) -> None:
    """Add a classifier's series-level and study-level predictions to each DICOM image row."""
    if not model.is_classifier:
        return
    for by in ("series", "study"):
        named = [row for row in rows if all(name_group(row, by).values())]
        keys = LEVEL_COLUMNS[by]
        predictions = {
            tuple(map(r.get, keys)): r["prediction"]
            for r in pool_predictions_by_group(model, named, by)
        }
        for row in named:
            row[f"{by} prediction"] = predictions[tuple(map(row.get, keys))]


def format_key_slices(rows: Sequence[Row]) -> str:
    """Format key slices as a list of files, with frame numbers for multi-frame files."""
    return "; ".join(
        f"{row['file']} frame {row.get('frame')}" if row.get("frames", 1) > 1 else row["file"]
        for row in rows
    )


def _find_key_rows(bags: Bags, outputs: Any, pooled: Any) -> Rows:
    """Return the indices of the slices with the highest scores in their group.

    With several labels, these are the key slices of the top label and of every other probable one.
    Labels that are scored by the mean have no key slices.
    """
    scores = bags.pooling.rank_images(outputs)
    ranked = np.argsort(-pooled, kind="stable")
    ranked = ranked[~np.isin(ranked, bags.pooling.averaged)]
    columns = ranked[: max(1, (pooled[ranked] > 0).sum())] if scores.shape[1] > 1 else [0]
    found = (row for column in columns for row in bags.find_top_scoring_rows(scores[:, column])[0])
    return np.array([*dict.fromkeys(found)], np.int64)


def name_group(row: Row, by: str) -> dict[str, str]:
    if by == "folder":
        return {by: str(Path(row.get("file", "")).parent)}
    return {key: row.get(key, "") for key in LEVEL_COLUMNS[by]}
