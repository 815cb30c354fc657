"""A Cascade R-CNN on real nodules and radiographs (Ahmed, Ahmad and Jeon 2022)."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

import p2pftl
from p2pftl.core import codes
from p2pftl.data.boxes import BoxCohort, label_images
from p2pftl.data.manifest import read_json
from p2pftl.errors import UsageError
from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.evaluation.detections import ScoredDetections
from p2pftl.reporting.results.table import Table
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from studies.layout import chart_means, format_interval, format_mean, tabulate_scores
from studies.measure import compare_variants
from studies.study import Experiment, Results, Study, Variants

RUNS = {
    "pooled": "pooled",
    "single": "pooled, one stage",
    "federated": "by vendor",
    "drift": "by vendor, drift correction",
}
VENDORS = {"ct-01": "GE", "ct-03": "Siemens", "ct-02": "Philips", "ct-04": "Toshiba"}
TITLES = RUNS | {vendor: f"{vendor} alone" for vendor in VENDORS.values()}
METRICS = {"map_50": "AP@0.5", "map_30": "AP@0.3", "map_75": "AP@0.75"}
METRICS["sensitivity"] = "sensitivity at 1 FP"


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Run each variant with one seed, unless it is done, and score the boxes that it has saved."""
    _write_split(out / "data/luna_boxes/coco.json", scenarios / "nodules.json")
    if not (saved := out / "radiographs/detections").exists():
        p2pftl.run(scenarios / "radiographs.yaml", out=saved.parent, executor="local", force=True)
    radiographs = _read_model(saved)
    experiment = Experiment("nodules.yaml", [], "federated")
    compare_variants(experiment, scenarios, out / "nodules", in_process=False)
    models = {name: _read_model(_find_detections(out, name)) for name in RUNS}
    local = _find_detections(out, "local")
    models |= {vendor: _read_model(local, twin) for twin, vendor in VENDORS.items()}
    results = {"nodules": _compare(models, "pooled")}
    images = json.loads((local / "test.coco.json").read_text())["images"]
    for twin, vendor in VENDORS.items():
        if (is_own := np.array([image["site"] == twin for image in images])).any():
            own = {name: models[name].select(is_own) for name in (vendor, "federated", "pooled")}
            results[vendor] = _compare(own, vendor)
    return results | {"radiographs": _score_classes(radiographs, scenarios / "radiographs.yaml")}


def _find_detections(out: Path, variant: str) -> Path:
    """Return the folder of a run's boxes, or raise E618 if it failed."""
    if not (folder := out / "nodules" / variant / "seed-1/detections").exists():
        where = str(out / "nodules" / variant)
        fix = "see the log in this folder"
        raise UsageError(codes.ALL_RUNS_FAILED, "a run saved no boxes", where=where, fix=fix)
    return folder


def _write_split(source: Path, target: Path) -> None:
    """Copy a COCO file, with every fifth patient as the test set."""
    content = read_json(source, str(source), codes.INVALID_LABEL)
    numbers = dict[str, int]()
    for image in content["images"]:
        image["split"] = "" if numbers.setdefault(image["patient"], len(numbers)) % 5 else "test"
    target.write_text(json.dumps(content))


def _read_model(folder: Path, twin: str = "*") -> ScoredDetections:
    """Return the saved boxes of a twin; by default of the first, for runs that have one model."""
    test = json.loads((folder / "test.coco.json").read_text())
    patients = np.array([image["patient"] for image in test["images"]])

    def tabulate(boxes: Sequence[Mapping[str, Any]]) -> list[np.ndarray]:
        rows = [[*one["bbox"], one.get("score", 1), one["category_id"]] for one in boxes]
        table = np.reshape(rows, (-1, 6))
        images = np.array([one["image_id"] for one in boxes])
        table[:, 2:4] += table[:, :2]
        return [table[images == row] for row in range(len(patients))]

    findings = tabulate(test["annotations"])
    boxes, kinds = zip(*((own[:, :4], own[:, 5].astype(int)) for own in findings), strict=True)
    pixels = np.empty((len(boxes), 0, 0), np.uint8)
    truth = BoxCohort(pixels, label_images(kinds), "grey", boxes=boxes, kinds=kinds)
    found = tabulate(json.loads(min(folder.glob(f"{twin}.json")).read_text()))
    return ScoredDetections(found, truth, patients, np.zeros(len(patients)))


def _compare(models: Mapping[str, ScoredDetections], baseline: str) -> Variants:
    reference = models[baseline].score()
    variants = dict[str, dict[str, Any]]()
    for name, model in models.items():
        entry = variants[name] = {"findings": len(model.matched_boxes.finding_rows)}
        for key, score in model.score().items():
            if key in METRICS and score and (other := reference[key]):
                mean, difference = (
                    [one.value if end is None else end for end in one.interval]
                    for one in (score, score - other)
                )
                paired = {"difference": difference, "verdict": "undecided"}  # as it is one seed
                entry[key] = {"seeds": [], "mean": mean, **(paired if name != baseline else {})}
    return variants


def _score_classes(model: ScoredDetections, scenario: Path) -> Variants:
    """Score each class, and beside it the median training box, which looks at no image."""
    federation = build_federation(load_scenario(scenario))
    train: Any = federation.scenario.data.source.read(federation.shards["pool"].train)
    results = {}
    truth = model.truth
    for kind, name in enumerate(federation.catalogue.classes[1:], 1):
        boxes = tuple(b[k == kind] for b, k in zip(truth.boxes, truth.kinds, strict=True))
        own = replace(truth, boxes=boxes, kinds=tuple(k[k == kind] for k in truth.kinds))
        median = np.median(np.concatenate(train.boxes)[np.concatenate(train.kinds) == kind], 0)
        answers = {
            "detector": [found[found[:, 5] == kind] for found in model.detections],
            "fixed": [np.array([[*median, 1, kind]])] * len(truth),
        }
        pair = {key: replace(model, truth=own, detections=one) for key, one in answers.items()}
        results[name] = _compare(pair, "fixed")
    return results


def build_tables(results: Results) -> dict[str, Table]:
    vendors = [
        [name, own[name]["findings"], *(format_interval(one["map_50"]) for one in own.values())]
        for name, own in results.items()
        if name in VENDORS.values()
    ]
    classes = [
        [
            name,
            pair["fixed"]["findings"],
            *(format_mean(one[key]) for key in ("map_50", "map_75") for one in pair.values()),
        ]
        for name, pair in results["radiographs"].items()
    ]
    headings = ["class", ">test boxes", ">AP@0.5", ">fixed box", ">AP@0.75", ">fixed box"]
    return {
        "nodules": tabulate_scores(results["nodules"], TITLES, METRICS),
        "vendors": Table(["test slices of", ">nodules", "alone", "by vendor", "pooled"], vendors),
        "radiographs": Table(headings, classes),
    }


def build_panels(results: Results) -> list[Chart]:
    return [
        chart_means(results["nodules"], TITLES, k, METRICS[k]) for k in ("map_50", "sensitivity")
    ]


STUDY = Study({}, build_tables, build_panels, measure)
