import math
from typing import Any

import numpy as np
import pytest
from scipy.ndimage import binary_erosion, distance_transform_edt

from p2pftl.data.volumes.cohort import OriginalMasks, VolumeCohort
from p2pftl.data.volumes.geometry import Geometry
from p2pftl.data.volumes.regions import Region
from p2pftl.learning.tasks.segmentation.metrics import (
    compute_dice,
    compute_hd95,
    compute_segmentation_metrics,
    match_lesions,
)
from tests.support.learning.spheres import make_spheres


def block(*corner: int) -> np.ndarray:
    """A block of 4 x 4 x 4 voxels in a volume of 12 x 12 x 12."""
    volume = np.zeros((12, 12, 12), bool)
    volume[tuple(slice(start, start + 4) for start in corner)] = True
    return volume


def score(answer: np.ndarray, *masks: np.ndarray, levels: Any = None) -> dict[str, Any]:
    """Score one volume with the structures "1", "2" ...; its voxels are 5 x 1 x 1 mm."""
    corners = np.outer(5 * np.arange(len(answer)) if levels is None else levels, (0, 0, 1.0))
    geometry = Geometry.from_corners(corners, np.eye(3)[[1, 0]], answer.shape)
    regions = {number: Region.from_mask(mask) for number, mask in enumerate(masks, 1)}
    contoured, names = np.ones((1, len(masks)), bool), tuple(map(str, regions))
    volume, originals = np.zeros(answer.shape, np.int16), [OriginalMasks(regions, geometry)]
    cohort = VolumeCohort([volume], [], contoured, (5, 1, 1), (0, 1), names, originals)
    return compute_segmentation_metrics(cohort, [answer.astype(np.uint8)])


def test_hausdorff_distance_is_in_millimetres() -> None:
    assert score(block(2, 2, 2), block(2, 2, 2))["hd95"] == 0
    assert score(block(2, 2, 2), block(2, 2, 5))["hd95"] == pytest.approx(3)
    assert score(block(2, 2, 2), block(5, 2, 2))["hd95"] == pytest.approx(15)
    uneven = [0, 1, 2, 3, 4, 5, 15, 25, 35, 45, 55, 65]
    assert score(block(2, 2, 2), block(5, 2, 2), levels=uneven)["hd95"] == pytest.approx(30)


def test_hausdorff_distance_of_missed_structure_is_volume_diagonal() -> None:
    found = score(block(2, 2, 2) & False, block(2, 2, 2))["hd95"]
    assert found == pytest.approx(12 * math.sqrt(27))


def test_hausdorff_distance_of_large_surface_matches_distance_transform() -> None:
    answer = np.random.default_rng(0).random((12, 60, 60)) < 0.4
    true = np.pad(block(2, 2, 2), ((0, 0), (0, 48), (20, 28)))
    first, second = (mask ^ binary_erosion(mask) for mask in (true, answer))
    expected = np.percentile(distance_transform_edt(~first, (5, 1, 1))[second], 95)
    assert score(answer, true)["hd95"] == pytest.approx(expected)


def test_dice_gives_no_credit_for_predicting_other_overlapping_structure() -> None:
    large, small = block(2, 2, 2) | block(6, 2, 2), block(2, 2, 4)
    best = score(np.where(small, 2, large), large, small)["dice_by_structure"]
    assert best == {"1": pytest.approx(2 * 96 / (128 + 96)), "2": 1}
    assert score(2 * small, large, small)["dice_by_structure"] == {"1": 0, "2": 1}


def test_dice_weights_voxels_by_slice_thickness() -> None:
    true = np.ones((6, 2, 2), bool)
    thin = true & (np.arange(6) < 5)[:, None, None]
    assert compute_dice(true, thin, [1, 1, 1, 1, 1, 10]) == pytest.approx(0.5)


def test_predicted_lesions_are_matched_to_ground_truth_by_overlap() -> None:
    true = block(0, 0, 0) | block(8, 8, 8)
    assert match_lesions(true, block(1, 1, 1) | block(0, 8, 0)) == (2, 1, 1)
    assert match_lesions(true, true | True) == (2, 0, 1)  # marking everything finds nothing
    row = np.zeros((1, 1, 9), bool)
    row[..., ::2] = True
    assert match_lesions(row, row | True) == (5, 1, 0)  # one finding finds one lesion
    assert match_lesions(block(0, 0, 0), block(3, 3, 3)) == (1, 0, 1)
    assert match_lesions(block(0, 0, 0) | block(4, 4, 4), true & False) == (1, 0, 0)


def test_lesion_sensitivity_is_pooled_and_false_positives_are_per_scan() -> None:
    one, three = block(0, 0, 0), block(0, 0, 0) | block(8, 8, 8) | block(0, 8, 0)
    masks = [mask.astype(np.uint8) for mask in (one, three, one & False, one & False)]
    volumes = [mask.astype(np.int16) for mask in masks]
    cohort = VolumeCohort(volumes, masks, np.ones((4, 1), bool), (1, 1, 1), (0, 1), ("nodule",))
    scores = compute_segmentation_metrics(cohort, [masks[0], masks[0], masks[1], masks[3]])
    assert scores["lesion_sensitivity_by_structure"] == {"nodule": 2 / 4}
    assert scores["false_positives_by_structure"] == {"nodule": 3 / 4}
    assert scores["dice_by_patient"] == {"nodule": [1, 0.5, 0, None]}


def test_dice_is_one_for_ground_truth_and_zero_for_empty_prediction() -> None:
    cohort = make_spheres(3)
    perfect = compute_segmentation_metrics(cohort, cohort.masks)
    assert (perfect["dice"], perfect["hd95"]) == (1, 0)
    assert perfect["dice_by_patient"] == {"bone": [1, 1, 1], "fat": [1, 1, 1]}
    empty = compute_segmentation_metrics(cohort, [mask * 0 for mask in cohort.masks])
    assert empty["dice"] == 0


def test_segmentation_metrics_exclude_unlabelled_structures() -> None:
    cohort, truth = make_spheres(3, contoured=(True, False)), make_spheres(3)
    scores = compute_segmentation_metrics(cohort, truth.masks)  # finds the fat all the same
    assert scores["dice"] == 1
    assert scores["dice_by_structure"] == {"bone": 1, "fat": None}
    assert scores["hd95_by_patient"]["fat"] == [None] * 3


def test_hd95_of_a_picture_is_the_distance_between_outlines() -> None:
    true = np.ones((1, 100, 100), bool)
    predicted = true.copy()
    predicted[:, :4] = False
    geometry = Geometry.from_affine(np.eye(4), true.shape)
    assert compute_hd95(true, predicted, geometry, Region.from_mask(true).box) == 4
