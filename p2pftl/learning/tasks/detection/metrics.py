"""COCO average precision and other detection metrics.

It is implemented here because torchmetrics' MeanAveragePrecision needs pycocotools or
faster-coco-eval. A test compares the two.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from p2pftl.learning.tasks.detection.cascade import Detections
from p2pftl.learning.tasks.detection.geometry import GroundTruth, compute_iou

IOUS = tuple(round(0.5 + 0.05 * step, 2) for step in range(10))
STRICT_IOU = 0.7  # overlap from which a cascade should be better than one stage
RECALL_POINTS = np.linspace(0, 1, 101)
POSITIVE_SCORE = 0.5  # an image is positive if its best detection has at least this score

Floats = npt.NDArray[np.float64]
DetectionScore = dict[str, float | list[list[int]] | None]


def compute_detection_metrics(
    detections: Sequence[Detections], truth: Sequence[GroundTruth], classes: int
) -> DetectionScore:
    """Return the metrics of the detections in some images.

    Args:
        classes: number of classes, with the background

    Returns:
        The metrics by name. A value that is undefined (no findings) is None, never NaN.

        - map: mean average precision over IoU 0.5:0.05:0.95 and the classes that occur
        - map_50, map_70, map_75: the same at one IoU
        - map_strict: the same over IoU 0.7:0.05:0.95
        - recall: share of the findings covered (IoU >= 0.5) by any detection
        - accuracy: share of whole images with the right class, which is that of the best detection
          if its score is 0.5 or more, else 0
        - confusion: number of images, rows true and columns predicted class
    """
    precision = np.array(
        [average_precision(detections, truth, kind) for kind in range(1, classes)], np.float64
    ).reshape(-1, len(IOUS))
    confusion = _count_confusion(detections, truth, classes)
    correct = sum(confusion[kind][kind] for kind in range(classes))
    return {
        "map": _mean_defined(precision),
        "map_50": _mean_defined(precision[:, IOUS.index(0.5)]),
        "map_70": _mean_defined(precision[:, IOUS.index(STRICT_IOU)]),
        "map_75": _mean_defined(precision[:, IOUS.index(0.75)]),
        "map_strict": _mean_defined(precision[:, IOUS.index(STRICT_IOU) :]),
        "recall": _compute_recall(detections, truth),
        "accuracy": round(correct / len(truth), 7) if truth else None,
        "confusion": confusion,
    }


def average_precision(
    detections: Sequence[Detections],
    truth: Sequence[GroundTruth],
    kind: int,
    ious: Sequence[float] = IOUS,
) -> list[float]:
    """Return the average precision of one class at each IoU, by 101-point interpolation.

    In the order of their scores, detections are matched with the free finding that they overlap
    most, if the overlap is at least the IoU. Each finding is matched once.

    Args:
        ious: smallest overlaps of a match

    Returns:
        One value per IoU; NaN if no image has a finding of the class.
    """
    findings = sum(int((expected.kinds == kind).sum()) for expected in truth)
    if not findings:
        return [float("nan")] * len(ious)
    scores, hits = [np.empty(0)], [np.empty((0, len(ious)), bool)]
    for detected, expected in zip(detections, truth, strict=True):
        selected = detected.kinds == kind
        image_scores = detected.scores[selected].double().cpu().numpy()
        order = np.argsort(-image_scores, kind="stable")
        boxes = detected.boxes[selected].double().cpu()
        expected_boxes = expected.boxes[expected.kinds == kind].double().cpu()
        overlaps = compute_iou(boxes, expected_boxes).numpy()[order]
        image_hits = np.array([_match_detections(overlaps, iou) for iou in ious], bool)
        scores.append(image_scores[order])
        hits.append(image_hits.reshape(len(ious), -1).T)
    ranking = np.argsort(-np.concatenate(scores), kind="stable")
    ranked_hits = np.concatenate(hits)[ranking]
    return [_interpolate_precision(ranked_hits[:, column], findings) for column in range(len(ious))]


def _match_detections(overlaps: Floats, iou: float) -> list[bool]:
    """Return which detections are matched with a finding of their own.

    Args:
        overlaps: IoU of detections (rows, best score first) and findings (columns)
        iou: smallest overlap of a match
    """
    free = np.ones(overlaps.shape[1], bool)
    matched = []
    for row in overlaps:
        best = int(np.argmax(np.where(free, row, -1.0))) if free.any() else -1
        hit = best >= 0 and row[best] >= iou
        if hit:
            free[best] = False
        matched.append(bool(hit))
    return matched


def _interpolate_precision(hits: npt.NDArray[np.bool_], findings: int) -> float:
    """Return the mean, over 101 recalls, of the best precision at that recall or a higher one."""
    correct = np.cumsum(hits)
    recall, precision = correct / findings, correct / np.arange(1, len(hits) + 1)
    best = np.maximum.accumulate(precision[::-1])[::-1]
    positions = np.searchsorted(recall, RECALL_POINTS - 1e-12)
    return float(np.append(best, 0.0)[positions].mean())


def _compute_recall(detections: Sequence[Detections], truth: Sequence[GroundTruth]) -> float | None:
    covered, findings = 0, 0
    for detected, expected in zip(detections, truth, strict=True):
        for kind, box in zip(expected.kinds.tolist(), expected.boxes, strict=True):
            boxes = detected.boxes[detected.kinds == kind]
            covered += bool(len(boxes)) and bool(compute_iou(boxes, box[None]).max() >= IOUS[0])
            findings += 1
    return round(covered / findings, 7) if findings else None


def _count_confusion(
    detections: Sequence[Detections], truth: Sequence[GroundTruth], classes: int
) -> list[list[int]]:
    confusion = [[0] * classes for _ in range(classes)]
    for detected, expected in zip(detections, truth, strict=True):
        positive = len(detected.scores) and float(detected.scores[0]) >= POSITIVE_SCORE
        predicted = int(detected.kinds[0]) if positive else 0
        actual = int(expected.kinds.min()) if len(expected.kinds) else 0
        confusion[actual][predicted] += 1
    return confusion


def _mean_defined(values: Floats) -> float | None:
    """Return the mean of the values that are not NaN, rounded to the precision of float32."""
    defined = values[~np.isnan(values)]
    return round(float(defined.mean()), 7) if len(defined) else None
