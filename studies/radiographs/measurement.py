"""Train the detectors on both label files, and compare them with baselines that detect nothing."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

import p2pftl
from p2pftl.core.intervals import estimate_proportion
from p2pftl.reporting.results.evaluation.detections import ScoredDetections
from p2pftl.scenario.federation import POOLED_TWIN, build_federation
from p2pftl.scenario.load import load_scenario
from studies.detectors import Detectors, compare_detectors, read_detectors
from studies.grid import Grid
from studies.measure import run_variant, tune_variant
from studies.radiographs import LABEL_SETS, METHODS, TUNED
from studies.study import Results, Variants
from studies.tables import Row, read_manifest, write_table

SEEDS = (1, 2, 3)
GRID = Grid("training.lr", (0.00006, 0.0002, 0.0006, 0.002, 0.006, 0.02, 0.06), 0.002)
SHOWN_BY = {"infection": "covid"}  # the diagnosis of the images that have a box of this class
IN_EITHER_LUNG = ("infection",)  # a single median box would lie between the lungs

Probabilities = Mapping[str, Mapping[str, float]]
"""The probability of each diagnosis, by the name of a test image."""


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Run what is missing, and return the results for each label file and for the shortcut."""
    folder = out / "data/covid_xray"
    manifest = read_manifest(folder)
    blanked = _write_blanked_images(folder, manifest, out / "blanked")
    classifier = scenarios / "classifier.yaml"
    probabilities = {
        "whole": _classify(classifier, folder, out / "classifier/whole"),
        "blanked": _classify(classifier, blanked, out / "classifier/blanked"),
    }
    results = {"shortcut": _measure_accuracies(probabilities, manifest)}
    seeds = [*SEEDS[:repeats]]
    for name in LABEL_SETS:
        scenario = scenarios / f"{name}.yaml"
        starter = _train_detectors(scenario, "starter", seeds, out / name / "starter")
        boxes = predict_median_boxes(scenario, starter[0][0], probabilities["whole"])
        baselines = {key: [[baseline]] * len(seeds) for key, baseline in boxes.items()}
        results[name] = compare_detectors({"starter": starter, **baselines}, "starter")
    results["methods"] = compare_methods(scenarios / "diagnosis.yaml", seeds, out / "methods")
    return results


def compare_methods(scenario: Path, seeds: Sequence[int], out: Path) -> Variants:
    """Tune the learning rate of each baseline on the first seed, and compare all methods."""
    searches = {
        name: tune_variant(scenario, name, GRID, "map_50", seeds[:1], out / name) for name in TUNED
    }
    runs = {}
    for name in METHODS:
        rate = searches[name]["best"] if name in TUNED else GRID.start
        folder = out / name / str(rate)
        runs[name] = _train_detectors(scenario, name, seeds, folder, **{GRID.key: rate})
    compared = compare_detectors(runs, "gossip")
    return {name: searches.get(name, {}) | scores for name, scores in compared.items()}


def _train_detectors(
    scenario: Path, variant: str, seeds: Sequence[int], out: Path, **keys: Any
) -> list[Detectors]:
    """Run a variant with these `keys` changed, and return the detectors of each seed."""
    runs = []
    for seed in seeds:
        folder = out / f"seed-{seed}"
        run_variant(scenario, variant, seed, folder, **keys)
        runs.append(read_detectors(folder))
    return runs


def _write_blanked_images(folder: Path, manifest: Sequence[Row], target: Path) -> Path:
    """Copy the data set with the box around the lungs in black, and return the copy's folder."""
    coco = json.loads((folder / "diagnosis.json").read_text())
    boxes = {box["image_id"]: box["bbox"] for box in coco["annotations"]}
    (target / "images").mkdir(parents=True, exist_ok=True)
    for entry in coco["images"]:
        left, top, width, height = boxes[entry["id"]]
        with Image.open(folder / entry["file_name"]) as image:
            copy = image.convert("L")
        copy.paste(0, (left, top, left + width, top + height))
        copy.save(target / entry["file_name"], quality=95)
    write_table(target / "manifest.csv", ["file", "label", "split"], manifest)
    return target


def _classify(scenario: Path, folder: Path, out: Path) -> Probabilities:
    """Train the classifier on the images in `folder`, and return its test predictions."""
    data = {"manifest": str(folder.absolute() / "manifest.csv")}
    model = p2pftl.run(scenario, data=data, out=out, force=True).twin(POOLED_TWIN)
    files = [folder / row["file"] for row in read_manifest(folder) if row["split"] == "test"]
    table = model.predict(files)
    return {
        Path(row["file"]).name: {name: row[f"p({name})"] for name in model.card["classes"]}
        for row in table.to_dict("records")
    }


def _measure_accuracies(inputs: Mapping[str, Probabilities], manifest: Sequence[Row]) -> Variants:
    """Return the accuracy for each input of the classifier, and of the most frequent class."""
    labels = {Path(row["file"]).name: row["label"] for row in manifest if row["split"] == "test"}
    training = [row["label"] for row in manifest if row["split"] == "train"]
    predictions = {
        key: [max(own[file], key=own[file].__getitem__) for file in labels]
        for key, own in inputs.items()
    }
    predictions["nothing"] = [max(sorted({*training}), key=training.count)] * len(labels)
    results = {}
    for key, predicted in predictions.items():
        hits = np.equal(predicted, [*labels.values()]).astype(float)
        accuracy = estimate_proportion(hits, np.ones(len(hits)), np.arange(len(hits)))
        assert accuracy is not None
        results[key] = {"mean": accuracy.interval}
    return results


def predict_median_boxes(
    scenario: Path, like: ScoredDetections, probabilities: Probabilities
) -> dict[str, ScoredDetections]:
    """Return two baselines that draw the median training box of every class on every test image.

    The scores of `fixed` are equal, so it sees no image. Those of `classifier` are the
    probabilities of the diagnoses.

    Args:
        like: the detections of a run of `scenario`, which supply the true boxes
    """
    federation = build_federation(load_scenario(scenario))
    source: Any = federation.scenario.data.source
    training = source.read([one for shard in federation.shards.values() for one in shard.train])
    boxes = np.concatenate(training.boxes)
    kinds = np.concatenate(training.kinds)
    classes = federation.catalogue.classes[1:]
    is_left = boxes[:, 0] + boxes[:, 2] < training.pixels.shape[-1]
    medians = []
    median_kinds = []
    for kind, name in enumerate(classes, 1):
        is_own = kinds == kind
        groups = [is_own & is_left, is_own & ~is_left] if name in IN_EITHER_LUNG else [is_own]
        medians += [np.median(boxes[group], 0) for group in groups]
        median_kinds += [kind] * len(groups)

    def draw_boxes(class_scores: Sequence[float]) -> np.ndarray:
        scores = [class_scores[kind - 1] for kind in median_kinds]
        return np.column_stack((medians, scores, median_kinds))

    # The saved boxes have no file names, so check that the test images are in the same order.
    test = source.read(federation.test_samples)
    assert np.allclose(np.concatenate(test.boxes), np.concatenate(like.truth.boxes), atol=0.01)
    classified = []
    for sample in federation.test_samples:
        own = probabilities[Path(sample.file).name]
        classified.append(draw_boxes([own[SHOWN_BY.get(name, name)] for name in classes]))
    fixed = [draw_boxes([1.0] * len(classes))] * len(classified)
    return {
        "classifier": replace(like, detections=classified),
        "fixed": replace(like, detections=fixed),
    }
