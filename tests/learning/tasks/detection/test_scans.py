"""Test the scores, the threshold and the training batches of a detector on whole scans."""

from dataclasses import replace

import numpy as np
import pytest

from p2pftl.data.boxes import BoxCohort, label_images
from p2pftl.data.series_boxes import SlicePlacement
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.networks.flat_module import CPU_FP32
from p2pftl.learning.tasks.detection.policy import Detection
from p2pftl.learning.tasks.interfaces import DataShape, TwinSetup
from p2pftl.learning.tasks.scan_metrics import LUNA16_RATES, match_scans
from p2pftl.learning.thresholds import ThresholdRule
from p2pftl.learning.transfer import Full
from p2pftl.reporting.results.evaluation.detections import ScoredDetections, summarize_detections

SLICES = 20


def make_boxes(scans: int, *entries: tuple) -> list[np.ndarray]:
    """Return boxes of 8 mm for each slice, from entries (scan, slice, x, score)."""
    boxes = [[] for _ in range(scans * SLICES)]
    for scan, number, x, score in entries:
        boxes[scan * SLICES + number].append((x - 4, 6, x + 4, 14, score, 1))
    return [np.array(own, np.float32).reshape(-1, 6) for own in boxes]


def make_scans(scans: int, *lesions: tuple[int, int]) -> BoxCohort:
    """Return scans with pixels of 1 mm and slices of 2 mm. Lesions (scan, x) span slices 4 to 6."""
    boxes = make_boxes(scans, *((scan, k, x, 1) for scan, x in lesions for k in (4, 5, 6)))
    kinds = tuple(np.ones(len(own), np.int64) for own in boxes)
    return BoxCohort(
        np.zeros((len(boxes), 0, 0), np.uint8),
        label_images(kinds),
        "HU",
        boxes=tuple(own[:, :4] for own in boxes),
        kinds=kinds,
        placements=tuple(
            SlicePlacement(bytes([scan]), 2 * k, 2, (0, 0, 2 * k), ((1, 0, 0), (0, 1, 0)))
            for scan, k in np.ndindex(scans, SLICES)
        ),
    )


def summarize_scans(detections: list[np.ndarray], truth: BoxCohort) -> dict:
    patients = np.arange(len(truth)) // SLICES
    scored = ScoredDetections(detections, truth, patients, np.full(len(truth), 0.5))
    return summarize_detections([scored], {}, ("nothing", "nodule"))["by_scan"]


def test_froc_per_scan_and_mean_sensitivity_match_hand_computed_values() -> None:
    truth = make_scans(4, (0, 10), (0, 30), (1, 10), (1, 30), (2, 10))
    ignored = tuple(own[:, :5] for own in make_boxes(4, (3, 5, 50, 1)))
    detections = make_boxes(
        4,
        (3, 5, 50, 0.99),  # ignored
        (0, 5, 8, 0.95),  # hit 1
        (0, 5, 13, 0.94),  # the same lesion again
        *((3, k, 10, 0.9) for k in (4, 5, 6)),  # false positive 1, in a scan without lesions
        (0, 6, 30, 0.8),  # hit 2
        (2, 5, 14.1, 0.7),  # false positive 2, just outside the radius
        (2, 8, 10, 0.6),  # false positive 3, above the lesion
        (1, 5, 13.9, 0.4),  # hit 3, just inside the radius
        *((3, 15, 10 * k, 0.3) for k in range(1, 7)),  # false positives 4 to 9
        (1, 5, 30, 0.3),  # hit 4 ties with them
    )
    scans = summarize_scans(detections, replace(truth, ignored=ignored))
    assert (scans["scans"], scans["findings"]) == (4, 5)
    # The seven rates allow 0, 1, 2, 4, 8, 16 and 32 false positives.
    sensitivities = [value for rate, value, *_ in scans["froc"] if rate in LUNA16_RATES]
    assert sensitivities == [0.2, 0.4, 0.4, 0.6, 0.6, 0.8, 0.8]
    mean, low, high = scans["mean_sensitivity"]
    assert mean == pytest.approx(3.8 / 7)
    assert 0 < low < mean < high < 1
    assert (scans["found"][0], scans["false_positives"][0]) == (0.4, 0.75)


def test_detections_below_threshold_do_not_merge_neighbouring_false_positives() -> None:
    detections = make_boxes(1, (0, 10, 30, 0.9), (0, 12, 30, 0.1), (0, 14, 30, 0.8))
    matches = match_scans(detections, make_scans(1))
    assert [matches.count_by_scan(limit)[1][0] for limit in (0.85, 0.5, 0.05)] == [1, 2, 1]


def test_scans_without_lesions_or_detections_have_no_sensitivity() -> None:
    scans = summarize_scans(make_boxes(2), make_scans(2))
    assert (scans["mean_sensitivity"], scans["froc"], scans["false_positives"][0]) == (None, [], 0)


@pytest.mark.parametrize(
    ("rows", "is_whole"),
    [([*range(9), *range(10, 20)], True), (range(9), False), ([*range(8), 18, 19], False)],
)
def test_scan_missing_many_slices_is_excluded_from_per_scan_metrics(
    rows: list[int], is_whole: bool
) -> None:
    assert bool(make_scans(1, (0, 10)).select(rows).find_whole_scans()) == is_whole


def test_per_scan_detection_threshold_uses_best_scoring_slice_of_each_lesion() -> None:
    entries = [(4, 10, 0.2), (5, 10, 0.9), (6, 10, 0.2), (15, 40, 0.5)]
    detections = make_boxes(10, *((scan, *entry) for scan in range(10) for entry in entries))
    counts = match_scans(detections, make_scans(10, *((scan, 10) for scan in range(10)))).counts
    threshold = ThresholdRule(1).choose_for_scans(counts)
    assert (threshold.rule, threshold.positives) == ("scan_f1", 10)
    assert threshold.value == pytest.approx(0.7)


@pytest.mark.slow
def test_oversampling_balances_slices_within_scan_and_leaves_dp_sgd_batches_alone() -> None:
    cohort = replace(make_scans(2, (0, 30)), pixels=np.zeros((2 * SLICES, 64, 64), np.int16))
    cohort = replace(cohort, boxes=tuple(boxes + np.float32(12) for boxes in cohort.boxes))
    config = TrainingConfig()
    shape = DataShape(("nothing", "nodule"), 64)
    setup = TwinSetup(
        "a", shape, {"train": cohort}, config, Full(), 1, CPU_FP32, 0, None, lambda _, f: f()
    )
    learner = Detection(anchors=(8,), aspect_ratios=(1,), stride=4, crop=64).build_task(setup)

    def measure_boxed_share(objective, scan: int) -> float:
        targets = objective.make_batch(scan * SLICES + np.arange(300) % SLICES, 0).targets
        return np.mean([len(target["boxes"]) for target in targets])

    balanced = learner.make_oversampling_objective(cohort, config, (1, "a", 0))
    assert measure_boxed_share(balanced, 0) == pytest.approx(0.5, abs=0.07)
    assert measure_boxed_share(balanced, 1) == 0
    assert measure_boxed_share(learner.make_objective(cohort, config, (1, "a", 0)), 0) == 3 / SLICES
