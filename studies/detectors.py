"""Score and compare detectors from the boxes that their runs have saved."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.core import codes
from p2pftl.core.intervals import average_models
from p2pftl.data.boxes import BoxCohort, label_images
from p2pftl.errors import UsageError
from p2pftl.experiments.comparison.analysis.statistics import SeedEstimate
from p2pftl.reporting.results.evaluation.detections import ScoredDetections
from studies.measure import compare_estimates

METRICS = ("map_50", "map_30", "map_75", "sensitivity")
TEST_FILE = "test.coco.json"

Detectors = Sequence[ScoredDetections]
"""The distinct models of one run, scored on the same images."""


def find_detections(run: Path) -> Path:
    """Return the folder of a run's boxes, or raise E618 if the run has failed."""
    folder = run / "detections"
    if not (folder / TEST_FILE).exists():
        fix = "see the log in this folder"
        raise UsageError(codes.ALL_RUNS_FAILED, "a run saved no boxes", where=str(run), fix=fix)
    return folder


def read_detectors(run: Path, twin: str = "*") -> Detectors:
    """Return the saved boxes of one twin, or by default of each distinct model of the run."""
    folder = find_detections(run)
    test = json.loads((folder / TEST_FILE).read_text())
    patients = np.array([image["patient"] for image in test["images"]])
    findings = _group_by_image(test["annotations"], len(patients))
    boxes = tuple(rows[:, :4] for rows in findings)
    kinds = tuple(rows[:, 5].astype(int) for rows in findings)
    no_pixels = np.empty((len(boxes), 0, 0), np.uint8)
    truth = BoxCohort(no_pixels, label_images(kinds), "grey", boxes=boxes, kinds=kinds)
    files = [file for file in sorted(folder.glob(f"{twin}.json")) if file.name != TEST_FILE]
    detectors = []
    for text in dict.fromkeys(file.read_text() for file in files):
        found = _group_by_image(json.loads(text), len(patients))
        detectors.append(ScoredDetections(found, truth, patients, np.zeros(len(patients))))
    return detectors


def _group_by_image(entries: Sequence[Mapping[str, Any]], images: int) -> list[np.ndarray]:
    """Convert COCO entries to rows of left, top, right, bottom, score and class for each image."""
    rows = [[*entry["bbox"], entry.get("score", 1), entry["category_id"]] for entry in entries]
    table = np.reshape(rows, (-1, 6))
    table[:, 2:4] += table[:, :2]
    image_ids = np.array([entry["image_id"] for entry in entries])
    return [table[image_ids == image] for image in range(images)]


def score_detectors(runs: Sequence[Detectors]) -> dict[str, Any]:
    """Return the `METRICS` of one method, given the detectors of each seed."""
    return compare_detectors({"method": runs}, "method")["method"]


def compare_detectors(
    methods: Mapping[str, Sequence[Detectors]], baseline: str
) -> dict[str, dict[str, Any]]:
    """Return each method's `METRICS`, with their paired differences to the baseline.

    Args:
        methods: the detectors of each method and seed. All were tested on the same images. The
            score of a run with several models is their mean.
    """
    estimates = {name: _estimate_metrics(runs) for name, runs in methods.items()}
    results: dict[str, dict[str, Any]] = {
        name: {"findings": len(runs[0][0].matched_boxes.finding_rows)}
        for name, runs in methods.items()
    }
    for metric in METRICS:
        by_method = {name: own[metric] for name, own in estimates.items()}
        for name, entry in compare_estimates(by_method, baseline).items():
            results[name][metric] = {"seeds": by_method[name].values.tolist(), **entry}
    return results


def _estimate_metrics(runs: Sequence[Detectors]) -> dict[str, SeedEstimate]:
    scores = [[detector.score() for detector in run] for run in runs]
    estimates = {}
    for metric in METRICS:
        means = [average_models([score[metric] for score in run]) for run in scores]
        by_seed = tuple(mean for mean in means if mean)
        assert len(by_seed) == len(runs), "the test images have no findings"
        values = np.array([estimate.value for estimate in by_seed])
        estimates[metric] = SeedEstimate(values, by_patient=by_seed, limits=(0, 1))
    return estimates
