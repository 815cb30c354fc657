"""Accuracy while twins are absent, and after the server has failed."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pftl.experiments.comparison.output.charts import VariantCurves
from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.grid import LEARNING_RATES, Grid
from studies.layout import format_interval, to_percent
from studies.measure import run_experiment, tune_variant
from studies.study import Experiment, Results, Study

EXPERIMENT = Experiment("real.yaml", ["accuracy"], "fedavg")
GRID = Grid("training.lr", LEARNING_RATES, 0.3)
TUNING_SEEDS = 3
SERVERLESS = ("gossip-lda", "gossip-exact")
METHODS = {
    "gossip-lda": "gossip, LDA",
    "server-lda": "server, LDA",
    "gossip-exact": "exact gossip",
    "fedavg": "FedAvg",
}
FAULTS = {
    "absent": ("% of twins absent", (50,)),
    "outage": ("% of rounds without server", (50, 100)),
}


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Tune the learning rate of the trained heads, and run every variant with `repeats` seeds."""
    seeds = [*range(1, repeats + 1)]
    file = scenarios / EXPERIMENT.file
    search = tune_variant(file, "fedavg", GRID, "accuracy", seeds[:TUNING_SEEDS], out / "tuning")
    tuned = replace(EXPERIMENT, settings=[f"seeds={seeds}", f"{GRID.key}={search['best']}"])
    return {"real": run_experiment(tuned, scenarios, out / "real"), "tuning": {"fedavg": search}}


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


STUDY = Study({}, build_tables, build_panels, measure)
