"""A Cascade R-CNN for COVID-19 in chest radiographs (Ahmed, Ahmad and Jeon 2022)."""

from __future__ import annotations

from pathlib import Path

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import chart_means, format_interval, tabulate_scores
from studies.study import Results, Study

METHODS = {
    "gossip": "gossip",
    "fedavg": "FedAvg",
    "local": "local",
    "pooled": "pooled",
    "single": "gossip, one stage",
}
STARTER = {
    "starter": "the starter's detector",
    "classifier": "classifier with the median box",
    "fixed": "fixed boxes",
}
LABEL_SETS = ("diagnosis", "infection")
METRICS = {"map_50": "mAP@0.5", "map_75": "mAP@0.75"}
INPUTS = {
    "whole": "the whole image",
    "blanked": "the image with the box around the lungs blanked",
    "nothing": "nothing: the most frequent class",
}


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    from p2pftl.learning.torch_setup import prepare_torch

    prepare_torch()  # before anything imports torch
    from studies.radiographs import measurement

    return measurement.measure(scenarios, out, repeats)


def build_tables(results: Results) -> dict[str, Table]:
    tables = {}
    for name in LABEL_SETS:
        tables[name] = tabulate_scores(results[name], STARTER, METRICS)
        tables[f"{name}-methods"] = tabulate_scores(results[f"{name}-methods"], METHODS, METRICS)
    rows = [[title, format_interval(results["shortcut"][key])] for key, title in INPUTS.items()]
    return tables | {"shortcut": Table(["the classifier sees", "accuracy"], rows)}


def build_panels(results: Results) -> list[Chart]:
    return [
        chart_means(results[f"{name}-methods"], METHODS, "map_50", f"mAP@0.5 on the {name}")
        for name in LABEL_SETS
    ]


STUDY = Study({}, build_tables, build_panels, measure)
