"""Test matching, FROC analysis, thresholds and their intervals."""

from dataclasses import replace

import numpy as np
import pytest

from p2pftl.data.boxes import BoxCohort
from p2pftl.learning.tasks.box_metrics import compute_detection_metrics
from p2pftl.learning.thresholds import ThresholdRule
from p2pftl.reporting.results.chance import compare_boxes_to_chance
from p2pftl.reporting.results.evaluation.detections import ScoredDetections, summarize_detections
from tests.support.learning.squares import squares

SMALL, LARGE, ELSEWHERE = (0, 0, 10, 10), (20, 20, 40, 40), (50, 50, 60, 60)


def make_truth(*images: list) -> BoxCohort:
    boxes = tuple(np.array(own, np.float32).reshape(-1, 4) for own in images)
    kinds = tuple(np.ones(len(own), np.int64) for own in boxes)
    pixels, labels = np.empty((len(boxes), 0, 0)), np.ones(len(boxes))
    return BoxCohort(pixels, labels, "grey", boxes=boxes, kinds=kinds)


def detect(*images: list) -> list[np.ndarray]:
    return [np.array([(*box, score, 1) for box, score in own]).reshape(-1, 6) for own in images]


def test_detection_summary_matches_hand_computed_example() -> None:
    truth = replace(make_truth([SMALL, LARGE], [SMALL], [LARGE], []), spacings=(0.5,) * 4)
    found = detect([(SMALL, 0.9), (SMALL, 0.8), (LARGE, 0.7)], [(SMALL, 0.3)], [], [(LARGE, 0.4)])
    model = ScoredDetections(found, truth, np.arange(4), np.full(4, 0.5))
    summary = summarize_detections([model], {"site": [*"aabc"]}, ("nothing", "spot"))
    curve = {rate: value for rate, value, *_ in summary["froc"]}
    assert [curve[rate] for rate in (0.125, 0.25, 0.5, 8)] == [0.25, 0.5, 0.75, 0.75]
    assert [summary["all"][key][0] for key in ("found", "false_positives")] == [0.5, 0.25]
    precision = (26 + 25 * 2 / 3 + 25 * 3 / 5) / 101
    assert summary["all"]["map_50"][0] == pytest.approx(precision, abs=1e-6)
    sizes = [(own["name"], own["sensitivity"][0]) for own in summary["sizes"]]
    assert sizes == [("under 6 mm", 1), ("8 to 15 mm", 0.5)]
    sites = [own["found"] and own["found"][0] for own in summary["subgroups"]["site"].values()]
    assert sites == [pytest.approx(2 / 3), 0, None]
    assert summarize_detections([model] * 2, {}, ())["all"] == summary["all"]


def test_detections_in_ignored_region_are_neither_true_nor_false_positives() -> None:
    truth = make_truth([SMALL])
    found = detect([(LARGE, 0.9), ((22, 22, 26, 26), 0.8), (SMALL, 0.7)])
    assert compute_detection_metrics(found, truth)["sensitivity"] == 0
    truth = replace(truth, ignored=(np.array([(*LARGE, 1), (*ELSEWHERE, 1)], np.float32),))
    assert {*compute_detection_metrics(found, truth).values()} == {1}


def test_detection_metrics_are_zero_without_predictions_and_none_without_targets() -> None:
    assert {*compute_detection_metrics(detect([]), make_truth([SMALL])).values()} == {0}
    assert {*compute_detection_metrics(detect([(SMALL, 1)]), make_truth([])).values()} == {None}


@pytest.mark.parametrize(
    ("rule", "value"),
    [(ThresholdRule(1), 0.7), (ThresholdRule(1, None, 0.9), 0.1), (ThresholdRule(1, 0.3), 0.3)],
)
def test_detection_score_threshold_follows_configured_rule(
    rule: ThresholdRule, value: float
) -> None:
    findings, false_positives = np.array([0.8] * 8 + [0.2, 0]), np.array([0.9, 0.6, 0.5, 0.4])
    assert rule.choose_for_boxes(findings, false_positives).value == pytest.approx(value)


def test_detector_predicting_constant_location_is_rated_chance_level() -> None:
    patients, truth = np.arange(24), squares(24, empty=False)
    exact = detect(*([(box, 0.9) for box in own] for own in truth.boxes))
    assert compare_boxes_to_chance(exact, truth, patients).verdict == "better"
    fixed = detect(*[[(SMALL, 0.9)]] * 24)
    assert compare_boxes_to_chance(fixed, make_truth(*[[SMALL]] * 24), patients).verdict == "chance"


@pytest.mark.slow
def test_detection_confidence_intervals_keep_coverage_with_correlated_images() -> None:
    generator = np.random.default_rng(0)

    def measure(count: int) -> list:
        patients = np.repeat(np.arange(count), 2)
        scores = generator.normal(size=(count, 2))[patients][:, [0, 1, 1, 1]] + (1, 0, 0, 0)
        scores = 1 / (1 + np.exp(-scores - 0.5 * generator.normal(size=scores.shape)))
        found = detect(*([*zip([SMALL, *[LARGE] * 3], own, strict=True)] for own in scores))
        truth = make_truth(*[[SMALL]] * len(found))
        model = ScoredDetections(found, truth, patients, np.zeros(len(found)))
        return [model.estimate_sensitivity(0.5).interval, model.estimate_precision(0.5).interval]

    truth = np.array(measure(10_000))[:, 0]
    _, lows, highs = np.array([measure(50) for _ in range(300)]).transpose(2, 0, 1)
    coverage = ((lows <= truth) & (truth <= highs)).mean(0)
    assert 0.925 < coverage[0] < 0.98
    assert 0.9 < coverage[1] < 0.98  # COCO's interpolation raises the precision of few patients
