"""Dice, HD95 and lesion-wise metrics, on the original voxels against the original masks."""

import math
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from operator import or_

import numpy as np
import numpy.typing as npt
from scipy.ndimage import find_objects, label
from scipy.sparse import csr_array
from scipy.sparse.csgraph import maximum_bipartite_matching
from scipy.spatial import KDTree

from p2pftl.data.volumes.cohort import StructureMask, VolumeCohort, list_structure_labels
from p2pftl.data.volumes.geometry import Geometry
from p2pftl.data.volumes.regions import Box, Mask, Region, join_boxes

MIN_IOU = 0.1  # between a true and a predicted lesion, as in PI-CAI (Saha et al. 2024)
# These two affect only the speed of HD95, see `_find_percentile`.
CUBES_MM = (8, 3)
FEW_POINTS = 5000

Points = npt.NDArray[np.float64]


def compute_segmentation_metrics(
    cohort: VolumeCohort, predictions: Iterable[StructureMask]
) -> dict[str, object]:
    """Return the Dice, HD95 and lesion-wise metrics of the predicted masks for a cohort.

    A structure counts in the volumes where it was contoured. If it is in neither the true nor the
    predicted mask, it has no Dice and no HD95, and counts as a scan without false positives.

    Args:
        predictions: class of each voxel of the training grid, for each volume

    Returns:
        - dice, hd95, lesion_sensitivity, false_positives: mean over the structures
        - the same with _by_structure: structure -> mean over the patients; the sensitivity is that
          of the lesions of all patients together
        - dice_by_patient, hd95_by_patient: structure -> value of each patient, in order

        A value without any voxel to judge is None.
    """
    dice, distance, lesions, found, false = measure_volumes(cohort, predictions)
    totals = np.nansum(lesions, 0)
    sensitivity = np.nansum(found, 0, keepdims=True) / np.where(totals, totals, np.nan)
    by_patient = {"dice": dice, "hd95": distance}
    others = {"lesion_sensitivity": sensitivity, "false_positives": false}
    scores: dict[str, object] = {}
    for key, values in (by_patient | others).items():
        columns = dict(zip(cohort.structures, values.T, strict=True))
        means = {name: _mean_defined(column) for name, column in columns.items()}
        scores[key] = _mean_defined([value for value in means.values() if value is not None])
        scores[f"{key}_by_structure"] = means
        if key in by_patient:
            scores[f"{key}_by_patient"] = {
                name: [None if np.isnan(value) else round(float(value), 4) for value in column]
                for name, column in columns.items()
            }
    return scores


def measure_volumes(
    cohort: VolumeCohort, predictions: Iterable[StructureMask]
) -> npt.NDArray[np.float64]:
    """Return Dice, HD95 in mm and the counts of `match_lesions`, [5, volumes, structures].

    Undefined values are NaN.
    """
    shape = len(cohort), len(cohort.structures)
    dice = np.full(shape, np.nan)
    distance = np.full(shape, np.nan)
    lesions, found, false = np.where(cohort.contoured, np.zeros((3, *shape)), np.nan)
    for row, prediction in zip(range(len(cohort)), predictions, strict=True):
        original = cohort.get_original_masks(row)
        for number, box, true, predicted in iterate_true_and_predicted_masks(
            cohort, row, prediction
        ):
            at = row, number - 1
            dice[at] = compute_dice(true, predicted, original.geometry.thicknesses[box[0]])
            distance[at] = compute_hd95(true, predicted, original.geometry, box, original.undrawn)
            if original.undrawn:
                true, predicted = _close_gaps(original.undrawn.to_mask(box), true, predicted)
            lesions[at], found[at], false[at] = match_lesions(true, predicted)
    return np.stack([dice, distance, lesions, found, false])


def iterate_true_and_predicted_masks(
    cohort: VolumeCohort, row: int, prediction: StructureMask
) -> Iterator[tuple[int, Box, Mask, Mask]]:
    """Yield the true and predicted mask of each contoured structure, at the original resolution.

    Structures that are absent from both are skipped.

    The predicted mask is the one that `predict` writes: it includes the structures nested in it.

    Args:
        prediction: class of each voxel of the training grid

    Yields:
        The number of the structure, a box, and in it the true and the predicted mask.
    """
    original = cohort.get_original_masks(row)
    labels = list_structure_labels(cohort.nested, cohort.structures)
    prediction = original.resample_to_original(prediction)
    boxes = dict(enumerate(find_objects(prediction), 1))
    for number, region in original.regions.items():
        box = join_boxes([region.box, *filter(None, map(boxes.get, labels[number - 1]))])
        if (true := region.to_mask(box)).size:
            yield number, box, true, reduce(or_, (prediction[box] == k for k in labels[number - 1]))


def compute_dice(true: Mask, predicted: Mask, thicknesses: Sequence[float]) -> float:
    """Return the Dice coefficient by volume of two masks, of which at least one is not empty.

    Args:
        thicknesses: of each slice, which differ in a series that is unevenly spaced
    """
    weights = np.divide(thicknesses, max(thicknesses))
    common, first, second = (
        weights @ [np.count_nonzero(image) for image in mask]
        for mask in (true & predicted, true, predicted)
    )
    return float(2 * common / (first + second))


def compute_hd95(
    true: Mask, predicted: Mask, geometry: Geometry, box: Box, undrawn: Region | None = None
) -> float:
    """Return the 95th percentile of the distances between the surfaces of two masks, mm.

    It is the larger one of both directions, and the diagonal of the volume if a mask is empty.

    Args:
        box: the part of the volume that the masks cover
        undrawn: the voxels that nobody has drawn. A mask has no known surface towards them.
    """
    if not (true.any() and predicted.any()):
        sides = np.linalg.norm([geometry.row_step, geometry.column_step], axis=1)
        return math.hypot(sum(geometry.thicknesses), *sides * geometry.shape[1:])
    unknown = None
    if undrawn:  # the voxels around the box may be undrawn too
        limits = zip(box, geometry.shape, strict=True)
        margins = [(min(side.start, 1), min(size - side.stop, 1)) for side, size in limits]
        box = tuple(slice(s.start - a, s.stop + b) for s, (a, b) in zip(box, margins, strict=True))
        true, predicted = (np.pad(mask, margins) for mask in (true, predicted))
        unknown = undrawn.to_mask(box)
    part = geometry.crop(box)
    # In a single slice the surface is the outline. Top and bottom would make it the whole area.
    axes = (1, 2) if geometry.shape[0] == 1 else (0, 1, 2)
    first = _find_surface(true, part, axes, unknown)
    second = _find_surface(predicted, part, axes, unknown)
    if not (len(first) and len(second)):
        return math.nan
    return max(_find_percentile(first, second), _find_percentile(second, first))


def match_lesions(true: Mask, predicted: Mask) -> tuple[int, int, int]:
    """Return the numbers of true lesions, detected lesions and false positives.

    Lesions are 26-connected components. A true and a predicted lesion match if their IoU is at
    least `MIN_IOU`. Matching is one to one, so a prediction that covers several lesions detects
    only one. An extra match of a detected lesion is not a false positive.
    """
    common = true & predicted
    (lesions, lesion_sizes), (findings, finding_sizes) = (
        _label_components(mask, common) for mask in (true, predicted)
    )
    # Count the common voxels of each (true, predicted) pair, encoded as one integer.
    keys, overlaps = np.unique(lesions * len(finding_sizes) + findings, return_counts=True)
    lesion, finding = np.divmod(keys, max(len(finding_sizes), 1))
    unions = lesion_sizes[lesion] + finding_sizes[finding] - overlaps
    lesion, finding = (own[overlaps / unions >= MIN_IOU] for own in (lesion, finding))
    if not len(lesion):
        return len(lesion_sizes), 0, len(finding_sizes)
    partners = maximum_bipartite_matching(csr_array((np.ones(len(lesion)), (lesion, finding))))
    return len(lesion_sizes), int((partners >= 0).sum()), len(finding_sizes) - len({*finding})


def _close_gaps(undrawn: Mask, *masks: Mask) -> list[Mask]:
    """Remove the slices that nobody has drawn, so that they do not cut one lesion into several."""
    drawn = [~undrawn.all(plane) for plane in ((1, 2), (0, 2), (0, 1))]
    return [mask[np.ix_(*drawn)] for mask in masks]


def _label_components(mask: Mask, at: Mask) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Return the connected-component index of each voxel in `at`, and the component sizes."""
    parts, count = label(mask, np.ones((3, 3, 3)))
    return parts[at].astype(np.int64) - 1, np.bincount(parts[mask], minlength=count + 1)[1:]


def _find_surface(
    mask: Mask, geometry: Geometry, axes: Sequence[int], unknown: Mask | None = None
) -> Points:
    """Return the coordinates [k, 3] in mm of the voxels that lack a neighbour along `axes`."""
    core = tuple(slice(1, -1) if axis in axes else slice(None) for axis in range(3))
    inner = mask[core].copy()
    filled = mask if unknown is None else mask | unknown
    for axis in axes:
        for side in (slice(2, None), slice(-2)):  # many times as fast as binary_erosion
            inner &= filled[(*core[:axis], side, *core[axis + 1 :])]
    surface = mask.copy()
    surface[core] ^= inner
    slices, *pixels = np.unravel_index(np.flatnonzero(surface), mask.shape)
    within = np.column_stack(pixels) @ np.array([geometry.row_step, geometry.column_step])
    return np.asarray(np.array(geometry.corners)[slices] + within)


def _find_percentile(points: Points, others: Points) -> float:
    """Return the 95th percentile of the distances from `points` to their nearest in `others`.

    An untrained network's prediction has millions of surface points. So one point per cube is
    measured first, which bounds the distances of the rest. Only points that could affect the
    percentile are then measured. The result is exact.
    """
    tree = KDTree(others, leafsize=64, balanced_tree=False, compact_nodes=False)
    if len(points) <= FEW_POINTS:
        return float(np.percentile(tree.query(points)[0], 95))
    distances, errors = np.zeros((2, len(points)))
    rows = np.arange(len(points))
    for side in CUBES_MM:
        cubes = (points[rows] / side).astype(np.int64) @ [2**40, 2**20, 1]
        _, first, cube = np.unique(cubes, return_index=True, return_inverse=True)
        measured = points[rows[first]]
        distances[rows] = tree.query(measured)[0][cube]
        errors[rows] = np.linalg.norm(points[rows] - measured[cube], axis=1)
        low = distances - errors
        high = distances + errors
        # Keep the points whose bounds overlap the possible range of the percentile.
        minimum = np.percentile(low, 95, method="lower")
        maximum = np.percentile(high, 95, method="higher")
        rows = np.flatnonzero((high >= minimum) & (low <= maximum))
    distances[rows] = tree.query(points[rows])[0]
    return float(np.percentile(distances, 95))


def _mean_defined(values: Iterable[float]) -> float | None:
    """Return the mean of the values that are not NaN, None if there are none."""
    defined = [value for value in values if not np.isnan(value)]
    return round(float(np.mean(defined)), 7) if defined else None
