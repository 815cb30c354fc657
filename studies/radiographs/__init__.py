"""A Cascade R-CNN for COVID-19 in chest radiographs (Ahmed, Ahmad and Jeon 2022)."""

from pathlib import Path

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import (
    chart_means,
    format_interval,
    format_search,
    omit_verdicts,
    tabulate_scores,
)
from studies.study import Results, Study

METHODS = {
    "gossip": "gossip",
    "fedavg": "FedAvg",
    "local": "local",
    "pooled": "pooled",
    "single": "gossip, one stage",
}
TUNED = ("local", "fedavg", "pooled", "single")  # gossip keeps the starter's learning rate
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
    methods = results["methods"]
    starters = {name: omit_verdicts(results[name]) for name in LABEL_SETS}
    searches = [[METHODS[name], *format_search(methods[name])] for name in TUNED]
    inputs = [[title, format_interval(results["shortcut"][key])] for key, title in INPUTS.items()]
    return {
        **{name: tabulate_scores(starters[name], STARTER, METRICS) for name in LABEL_SETS},
        "methods": tabulate_scores(omit_verdicts(methods), METHODS, METRICS),
        "tuning": Table(["method", "learning rates (mAP@0.5)", ">chosen"], searches),
        "shortcut": Table(["the classifier sees", "accuracy"], inputs),
    }


def build_panels(results: Results) -> list[Chart]:
    return [chart_means(results["methods"], METHODS, key, title) for key, title in METRICS.items()]


STUDY = Study({}, build_tables, build_panels, measure)
