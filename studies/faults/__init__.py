"""Accuracy while twins are absent, and after the server has failed."""

from __future__ import annotations

from typing import Any

from p2pftl.experiments.comparison.output.charts import VariantCurves
from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import format_interval, to_percent
from studies.study import Experiment, Results, Study

SERVERLESS = ("gossip-lda", "gossip-exact")
METHODS = {
    "gossip-lda": "gossip, LDA",
    "server-lda": "server, LDA",
    "gossip-exact": "exact gossip",
    "fedavg": "FedAvg",
}
FAULTS = {
    "absent": ("% of twins absent", (25, 50)),
    "outage": ("% of rounds without server", (50, 100)),
}


def get_accuracy(results: Results, method: str, fault: str, size: int) -> Any:
    is_unaffected = size == 0 or (fault == "outage" and method in SERVERLESS)
    return results["real"][method if is_unaffected else f"{method}-{fault}-{size}"]["accuracy"]


def build_tables(results: Results) -> dict[str, Table]:
    cases = {"none": ("", 0)} | {
        f"{size} {label}": (fault, size)
        for fault, (label, sizes) in FAULTS.items()
        for size in sizes
    }
    rows = [
        [title, *(format_interval(get_accuracy(results, name, *case)) for name in METHODS)]
        for title, case in cases.items()
    ]
    return {"real": Table(["fault", *METHODS.values()], rows)}


def build_panels(results: Results) -> list[Chart]:
    panels: list[Chart] = []
    for fault, (label, sizes) in FAULTS.items():
        curves = []
        for index, name in enumerate(METHODS):
            means = {x: get_accuracy(results, name, fault, x)["mean"][0] for x in (0, *sizes)}
            points = [(x, *to_percent([mean] * 3)) for x, mean in means.items()]
            curves.append((index, METHODS[name], points))
        panels.append(VariantCurves(curves, label, "mean accuracy, %"))
    return panels


STUDY = Study({"real": Experiment("real.yaml", ["accuracy"], "fedavg")}, build_tables, build_panels)
