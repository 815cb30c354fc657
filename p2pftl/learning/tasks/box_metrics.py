"""Match detected to annotated boxes with pycocotools, for average precision and FROC."""

import io
import threading
from collections.abc import Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pftl.data.boxes import BoxCohort

MAX_DETECTIONS = 100  # per image, as in COCO
MIN_SCORE = 0.001
HIT_IOU = 0.3  # lenient, since a 6-pixel box that is one pixel off has an IoU of about 0.5
IOUS = (HIT_IOU, *(round(0.5 + 0.05 * step, 2) for step in range(10)))
PRECISION_IOUS = {"map_30": HIT_IOU, "map_50": 0.5, "map_75": 0.75}
FROC_RATES = (0.25, 0.5, 1.0, 2.0, 4.0)  # false positives per image
_SILENCE = threading.Lock()  # pycocotools prints, and all threads have one sys.stdout

Detections = Sequence[npt.NDArray[np.float32]]
"""For each image [k, 6]: left, top, right and bottom in pixels, score, and class from 1."""


@dataclass(frozen=True)
class DetectionMatches:
    """The result of matching D detections, sorted by score, to F annotated findings.

    Attributes:
        rows: the image of each detection, [D]
        boxes: as in `Detections`, [D, 6]
        is_hit: whether each detection is a true positive, at each of IOUS, [IOUS, D]
        is_false: whether each detection is a false positive, [IOUS, D]. A detection in an ignored
            region is neither.
        finding_rows: the image of each finding, [F]
        finding_scores: the score of each finding's matching detection at HIT_IOU, or 0, [F]
        precisions: mean average precision for each of IOUS; NaN without findings
    """

    images: int
    rows: npt.NDArray[np.int64]
    boxes: npt.NDArray[np.float64]
    is_hit: npt.NDArray[np.bool_]
    is_false: npt.NDArray[np.bool_]
    finding_rows: npt.NDArray[np.int64]
    finding_scores: npt.NDArray[np.float64]
    precisions: npt.NDArray[np.float64]

    @property
    def false_positive_scores(self) -> npt.NDArray[np.float64]:
        """The scores of the false positives at HIT_IOU, highest first."""
        return np.asarray(self.boxes[self.is_false[0], 4])

    def find_threshold(self, rate: float) -> float:
        """Return the lowest score threshold with at most `rate` false positives per image."""
        allowed = int(rate * self.images)
        scores = self.false_positive_scores
        return float(scores[allowed]) if allowed < len(scores) else 0.0

    def compute_sensitivity(self, rate: float) -> float:
        """Return the fraction of findings detected at `rate` false positives per image."""
        return float((self.finding_scores > self.find_threshold(rate)).mean())


def compute_detection_metrics(detections: Detections, truth: BoxCohort) -> dict[str, float | None]:
    """Return the mAP values and the sensitivity. All are None if no box is annotated."""
    if not any(map(len, truth.kinds)):
        return dict.fromkeys((*PRECISION_IOUS, "map", "sensitivity"))
    matches = match_detections(detections, truth)
    scores = {key: matches.precisions[IOUS.index(iou)] for key, iou in PRECISION_IOUS.items()}
    scores |= {"map": matches.precisions[1:].mean(), "sensitivity": matches.compute_sensitivity(1)}
    return {key: round(float(value), 7) for key, value in scores.items()}


def match_detections(detections: Detections, truth: BoxCohort) -> DetectionMatches:
    """Match each annotated box to the best overlapping detection of its class, as COCO does."""
    boxes = np.concatenate([np.empty((0, 6)), *detections])
    scorer = _run_coco(list_coco_results(detections), list_coco_annotations(truth), len(truth))
    is_hit, is_false = np.zeros((2, len(IOUS), len(boxes)), np.bool_)
    finding_rows = _list_rows(truth.kinds)
    finding_scores = np.zeros(len(finding_rows))
    # COCO's ids start at 1, and a match of 0 means that the detection is unmatched.
    for image in filter(None, scorer.evalImgs):
        own = np.array(image["dtIds"], int) - 1
        partners = image["dtMatches"].astype(int)
        is_hit[:, own] = (partners > 0) & ~image["dtIgnore"]
        is_false[:, own] = partners == 0
        finding_scores[partners[0, is_hit[0, own]] - 1] = boxes[own[is_hit[0, own]], 4]
    table = scorer.eval["precision"].reshape(len(IOUS), -1)  # -1 for a class without findings
    order = np.argsort(-boxes[:, 4], kind="stable")
    return DetectionMatches(
        len(truth),
        _list_rows(detections)[order],
        boxes[order],
        is_hit[:, order],
        is_false[:, order],
        finding_rows,
        finding_scores,
        table[:, table[0] >= 0].mean(1) if len(finding_rows) else np.full(len(IOUS), np.nan),
    )


def list_coco_results(detections: Detections) -> list[dict[str, Any]]:
    """Convert detections to COCO's result format, with image ids starting at 0."""
    return [
        _describe_box(row, box, kind) | {"score": score}
        for row, found in enumerate(detections)
        for *box, score, kind in found.tolist()
    ]


def list_coco_annotations(truth: BoxCohort) -> list[dict[str, Any]]:
    """Return all findings, and then all ignored regions, as COCO's annotations."""
    findings = [
        _describe_box(row, box, kind) | {"iscrowd": 0}
        for row in range(len(truth))
        for box, kind in zip(truth.boxes[row].tolist(), truth.kinds[row], strict=True)
    ]
    return findings + [
        _describe_box(row, box, kind) | {"iscrowd": 1}
        for row in range(len(truth))
        for *box, kind in truth.get_ignored(row).tolist()
    ]


def build_coco_dataset(
    boxes: Sequence[dict[str, Any]], images: int, classes: Sequence[str]
) -> dict[str, Any]:
    """Return the content of a COCO annotation file. `classes` excludes the background."""
    return {
        "images": [{"id": row} for row in range(images)],
        "categories": [{"id": kind, "name": name} for kind, name in enumerate(classes, 1)],
        "annotations": [
            box | {"id": number, "area": box["bbox"][2] * box["bbox"][3]}
            for number, box in enumerate(boxes, 1)
        ],
    }


def _describe_box(row: int, box: Sequence[float], kind: float) -> dict[str, Any]:
    left, top, right, bottom = box
    edges = [left, top, right - left, bottom - top]
    return {"image_id": row, "category_id": int(kind), "bbox": edges}


def _list_rows(parts: Sequence[np.ndarray]) -> npt.NDArray[np.int64]:
    return np.repeat(np.arange(len(parts)), np.array([*map(len, parts)], np.int64))


def _run_coco(found: list[dict[str, Any]], annotated: list[dict[str, Any]], images: int) -> Any:
    from pycocotools.coco import COCO
    from pycocotools.cocoeval import COCOeval

    classes = [""] * max((box["category_id"] for box in (*found, *annotated)), default=1)
    with _SILENCE, redirect_stdout(io.StringIO()):
        sets = COCO(), COCO()
        for coco, boxes in zip(sets, (annotated, found), strict=True):
            coco.dataset = build_coco_dataset(boxes, images, classes)
            coco.createIndex()
        scorer = COCOeval(*sets, "bbox")
        scorer.params.iouThrs = np.array(IOUS)
        scorer.params.areaRng = [[0, np.inf]]
        scorer.params.maxDets = [MAX_DETECTIONS]
        scorer.evaluate()
        scorer.accumulate()
    return scorer
