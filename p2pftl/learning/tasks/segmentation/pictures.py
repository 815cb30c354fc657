"""Draw the outlines of true and predicted segmentation masks."""

import math
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt
from PIL import Image

from p2pftl.data.previews import (
    WHITE,
    draw_contours,
    draw_legend,
    draw_text,
    find_fullest_slice,
    join_images,
    write_report_image,
)
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.learning.tasks.segmentation.metrics import (
    compute_dice,
    iterate_true_and_predicted_masks,
)

MIN_SIDE = 160  # minimum size of a slice in the preview, in pixels

Labels = npt.NDArray[np.uint8]


def write_segmentation_preview(
    cohort: VolumeCohort, predictions: Sequence[Labels], path: Path
) -> None:
    """Save a PNG preview of the patients with the best, median and worst Dice.

    Each column shows a slice with the true outlines above the same slice with the predicted ones.

    Args:
        predictions: class of each voxel, for each volume
    """
    dice = [
        _compute_mean_dice(cohort, row, prediction) for row, prediction in enumerate(predictions)
    ]
    scored = [row for row, value in enumerate(dice) if not math.isnan(value)]
    order = sorted(scored, key=lambda row: (-dice[row], row)) or [0]
    chosen = {"best": order[0], "median": order[len(order) // 2], "worst": order[-1]}
    columns = [
        _draw_patient(cohort, row, predictions[row], dice[row], f"{place} patient: contours")
        for place, row in chosen.items()
    ]
    picture = join_images(columns, axis=1)
    legend = draw_legend(cohort.structures, picture.shape[1])
    write_report_image(Image.fromarray(np.vstack([legend, picture])), path)


def _compute_mean_dice(cohort: VolumeCohort, row: int, prediction: Labels) -> float:
    original = cohort.get_original_masks(row)
    values = [
        compute_dice(true, predicted, original.geometry.thicknesses[box[0]])
        for _, box, true, predicted in iterate_true_and_predicted_masks(cohort, row, prediction)
    ]
    return float(np.mean(values)) if values else math.nan


def _draw_patient(
    cohort: VolumeCohort, row: int, prediction: Labels, dice: float, caption: str
) -> npt.NDArray[np.uint8]:
    """Draw the slice with the most structures, with true outlines above predicted ones."""
    mask = cohort.get_drawn_labels(row)
    level = find_fullest_slice(mask)
    longer = max(mask.shape[1:])
    side = longer * math.ceil(MIN_SIDE / longer)
    true = draw_contours(cohort, row, level, mask, side)
    score = "nothing" if math.isnan(dice) else f"Dice {dice:.2f}"
    return np.vstack([
        draw_text([(caption, WHITE)], true.shape[1]),
        true,
        draw_text([(f"predicted: {score}", WHITE)], true.shape[1]),
        draw_contours(cohort, row, level, prediction, side),
    ])  # fmt: skip
