"""Draw the outlines of true and predicted segmentation masks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt
from PIL import Image, ImageDraw, ImageFont
from scipy.ndimage import binary_erosion

from p2pftl.core.utils.atomic_write import make_private_folder
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.learning.tasks.segmentation.metrics import (
    compute_dice,
    iterate_true_and_predicted_masks,
)
from p2pftl.learning.tasks.segmentation.patches import scale_to_window

MIN_SIDE = 160  # minimum size of a slice in the preview, in pixels
CAPTION_HEIGHT = 15  # pixels
COLOURS = (
    (80, 200, 255), (255, 150, 40), (255, 90, 120), (120, 220, 90), (220, 140, 255), (255, 225, 70),
)  # fmt: skip
"""RGB of the structures, in order; repeated if there are more."""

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
    height = max(map(len, columns))  # volumes may have different sizes
    picture = np.hstack(
        [np.pad(column, ((0, height - len(column)), (0, 0), (0, 0))) for column in columns]
    )
    make_private_folder(path.parent)
    Image.fromarray(np.vstack([_draw_legend(cohort, picture.shape[1]), picture])).save(
        path, optimize=True
    )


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
    mask = cohort.masks[row]
    level = max(
        range(len(mask)), key=lambda z: (len(np.unique(mask[z])), np.count_nonzero(mask[z]))
    )
    grey = scale_to_window(cohort.volumes[row][level], cohort.window).numpy()
    scale = -(-MIN_SIDE // max(grey.shape))
    side = grey.shape[1] * scale
    return np.vstack([
        _draw_text(caption, side),
        _draw_outlines(grey, mask[level], scale),
        _draw_text("predicted: " + ("nothing" if math.isnan(dice) else f"Dice {dice:.2f}"), side),
        _draw_outlines(grey, prediction[level], scale),
    ])  # fmt: skip


def _draw_outlines(
    grey: npt.NDArray[np.float32], labels: Labels, scale: int
) -> npt.NDArray[np.uint8]:
    """Return an image with the outline of every structure, `scale` times as large."""
    height, width = (side * scale for side in grey.shape)
    smooth = Image.fromarray(np.rint(grey * 255).astype(np.uint8)).resize((width, height), 3)
    image = np.repeat(np.asarray(smooth)[..., None], 3, 2)
    large = labels.repeat(scale, 0).repeat(scale, 1)
    for structure in np.unique(labels[labels > 0]):
        inside = large == structure
        image[inside & ~binary_erosion(inside, iterations=2)] = _get_colour(structure - 1)
    return image


def _draw_text(text: str, width: int) -> npt.NDArray[np.uint8]:
    strip = Image.new("RGB", (width, CAPTION_HEIGHT))
    ImageDraw.Draw(strip).text((3, 1), text, fill="white", font=ImageFont.load_default(11))
    return np.asarray(strip)


def _draw_legend(cohort: VolumeCohort, width: int) -> npt.NDArray[np.uint8]:
    strip = Image.new("RGB", (width, CAPTION_HEIGHT))
    draw = ImageDraw.Draw(strip)
    font = ImageFont.load_default(11)
    left = 3.0
    for number, name in enumerate(cohort.structures):
        draw.text((left, 1), name, fill=_get_colour(number), font=font)
        left += draw.textlength(name, font=font) + 12
    return np.asarray(strip)


def _get_colour(number: int) -> tuple[int, int, int]:
    return COLOURS[number % len(COLOURS)]
