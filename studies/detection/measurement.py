"""Train the nodule detectors, and score them on test slices and on whole scans."""

import json
from collections.abc import Collection
from pathlib import Path
from statistics import fmean

import numpy as np

from p2pftl.core import codes
from p2pftl.data.manifest import read_json
from p2pftl.data.tables import read_table
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.experiments.validation.labelled_data import list_labelled_data
from p2pftl.experiments.validation.scorers import detect_boxes
from p2pftl.learning.tasks.scan_metrics import LUNA16_RATES, match_scans
from studies.detection import VENDORS
from studies.detectors import TEST_FILE, find_detections, read_detectors, score_detectors
from studies.measure import run_variant
from studies.study import Results, Variants
from studies.tables import write_table

SEEDS = (1, 2, 3)
TEST_EVERY = 5  # patients
MIN_READERS = 3  # LUNA16 ignores nodules that fewer readers have marked


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Run what is missing, and return the results on slices (of the first seed) and on scans."""
    scans = scenarios / "scans.yaml"
    scan_patients = _write_scan_boxes(out / "data/lidc_series/nodules.csv", scenarios / "scans.csv")
    _write_split(out / "data/luna_boxes/coco.json", scenarios / "nodules.json", scan_patients)
    runs = {seed: out / f"nodules/gossip/seed-{seed}" for seed in SEEDS[:repeats]}
    for seed, run in runs.items():
        run_variant(scenarios / "nodules.yaml", "gossip", seed, run)
    by_seed = {str(seed): _score_on_scans(run, scans) for seed, run in runs.items()}
    return {"slices": _score_on_slices(runs[SEEDS[0]]), "scans": by_seed}


def _write_scan_boxes(source: Path, target: Path) -> set[str]:
    """Copy the scans' table of boxes with a column `ignore`, and return their patients."""
    rows = [dict(row) for _, row in read_table(str(source)).lines]
    marked = [row | {"ignore": str(int(int(row["readers"]) < MIN_READERS))} for row in rows]
    write_table(target, ["file", "left", "top", "right", "bottom", "ignore"], marked)
    return {row["patient"] for row in rows}


def _write_split(source: Path, target: Path, scan_patients: Collection[str]) -> None:
    """Copy a COCO file with every fifth patient as the test set, and no training on the scans."""
    content = read_json(source, str(source), codes.INVALID_LABEL)
    patients = [*dict.fromkeys(image["patient"] for image in content["images"])]
    tested = {*patients[::TEST_EVERY]}
    images = {}
    for image in content["images"]:
        if image["patient"] in tested:
            images[image["id"]] = image | {"split": "test"}
        elif image["patient"] not in scan_patients:
            images[image["id"]] = image
    boxes = [box for box in content["annotations"] if box["image_id"] in images]
    target.write_text(json.dumps(content | {"images": [*images.values()], "annotations": boxes}))


def _score_on_slices(run: Path) -> Variants:
    """Score a run's common model on all test slices, and on those of each vendor."""
    (model,) = read_detectors(run)
    images = json.loads((find_detections(run) / TEST_FILE).read_text())["images"]
    groups = {"all": model}
    for vendor in VENDORS:
        is_own = np.array([image["site"] == vendor for image in images])
        if is_own.any():
            groups[vendor] = model.select(is_own)
    return {name: score_detectors([[group]]) for name, group in groups.items()}


def _score_on_scans(run: Path, scans: Path) -> dict[str, float]:
    """Score a run's common model on its test slices, and as `p2pftl evaluate` does on the scans.

    `false_positives` counts those of all scans at the threshold that finds the most nodules.
    """
    model = load_model(run / f"models/{VENDORS[0]}.safetensors")
    data = list_labelled_data(model, scans, run, ())
    matches = match_scans(*detect_boxes(data))
    assert matches is not None, "the series are not whole scans"
    counts = matches.counts
    most_found = counts.hits.argmax()
    hits = [matches.count_by_scan(matches.find_threshold(rate))[0].sum() for rate in LUNA16_RATES]
    (on_slices,) = read_detectors(run)
    precision = on_slices.estimate_precision(0.5)
    assert precision is not None
    return {
        "map_50": precision.value,
        "mean_sensitivity": fmean(hits) / matches.lesions.sum(),
        "nodules": float(matches.lesions.sum()),
        "found": float(counts.hits[most_found]),
        "false_positives": float(counts.false_positives[most_found]),
    }
