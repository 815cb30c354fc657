"""A device twin with a Cascade R-CNN (Ahmed, Ahmad and Jeon 2022)."""

from __future__ import annotations

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import chart_means, tabulate_scores
from studies.study import Experiment, Results, Study

DETECTORS = {
    "cascade": "cascade, ImageNet",
    "single": "one stage, ImageNet",
    "scratch": "cascade, random start",
}
VARIANTS = {"real": DETECTORS, "synthetic": {**DETECTORS, "local": "cascade, ImageNet, local"}}
METRICS = {
    "map_50": "mAP@0.5",
    "map_70": "mAP@0.7",
    "map": "mAP@0.5:0.95",
    "bytes_sent": "MB sent",
}


def build_tables(results: Results) -> dict[str, Table]:
    return {key: tabulate_scores(results[key], names, METRICS) for key, names in VARIANTS.items()}


def build_panels(results: Results) -> list[Chart]:
    return [
        chart_means(results[key], names, "map_50", f"mAP@0.5, {key} images")
        for key, names in VARIANTS.items()
    ]


STUDY = Study(
    {key: Experiment(f"{key}.yaml", [*METRICS], "cascade") for key in VARIANTS},
    build_tables,
    build_panels,
)
