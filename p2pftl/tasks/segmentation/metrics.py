"""Dice and HD95 of segmented volumes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
import numpy.typing as npt
from scipy.ndimage import binary_erosion, find_objects
from scipy.spatial import KDTree

from p2pftl.data.volumes.cohort import VolumeCohort

Mask = npt.NDArray[np.bool_]


def compute_segmentation_metrics(
    cohort: VolumeCohort, answers: Iterable[npt.NDArray[np.uint8]]
) -> dict[str, Any]:
    """Return Dice and HD95 of the answers for some volumes.

    A structure counts in the volumes where it was contoured and where the mask or the answer has
    it.

    Args:
        answers: class of each voxel, for each volume

    Returns:
        - dice, hd95: mean over the structures
        - dice_by_structure, hd95_by_structure: structure -> mean over the patients
        - dice_by_patient, hd95_by_patient: structure -> value of each patient, in order

        A value without any voxel to judge is None.
    """
    shape = len(cohort), len(cohort.structures)
    dice, distance = np.full(shape, np.nan), np.full(shape, np.nan)
    for row, (mask, answer) in enumerate(zip(cohort.masks, answers, strict=True)):
        for column in np.flatnonzero(cohort.contoured[row]):
            true, predicted = mask == column + 1, answer == column + 1
            if true.any() or predicted.any():
                dice[row, column] = compute_dice(true, predicted)
                distance[row, column] = compute_hd95(true, predicted, cohort.spacing_mm)
    scores: dict[str, Any] = {}
    for key, values in (("dice", dice), ("hd95", distance)):
        columns = dict(zip(cohort.structures, values.T, strict=True))
        means = {name: _mean_defined(column) for name, column in columns.items()}
        scores[key] = _mean_defined([value for value in means.values() if value is not None])
        scores[f"{key}_by_structure"] = means
        scores[f"{key}_by_patient"] = {
            name: [None if np.isnan(value) else round(float(value), 4) for value in column]
            for name, column in columns.items()
        }
    return scores


def compute_dice(true: Mask, predicted: Mask) -> float:
    """Return the Dice coefficient of two masks, of which at least one is not empty."""
    return float(2 * (true & predicted).sum() / (true.sum() + predicted.sum()))


def compute_hd95(true: Mask, predicted: Mask, spacing_mm: tuple[float, float, float]) -> float:
    """Return the 95th percentile of the distances between the surfaces of two masks, mm.

    It is the larger one of both directions, and the diagonal of the volume if a mask is empty.
    """
    if not (true.any() and predicted.any()):
        return float(np.linalg.norm(np.multiply(true.shape, spacing_mm)))
    (box,) = find_objects((true | predicted).astype(np.uint8))
    first, second = (
        np.argwhere(part ^ binary_erosion(part)) * spacing_mm
        for part in (true[box], predicted[box])
    )
    return max(
        float(np.percentile(KDTree(other).query(surface)[0], 95))
        for surface, other in ((first, second), (second, first))
    )


def _mean_defined(values: Iterable[float]) -> float | None:
    """Return the mean of the values that are not NaN, None if there are none."""
    defined = [value for value in values if not np.isnan(value)]
    return round(float(np.mean(defined)), 7) if defined else None
