"""A universal encoder that is learnt from local models (arXiv:2407.14719)."""

from __future__ import annotations

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import chart_means, tabulate_scores
from studies.study import Experiment, Results, Study

METHODS = {
    "universal": "server averages and distils",
    "fedavg": "server averages",
    "gossip-exact": "exact gossip",
    "local": "local",
    "masked-only": "masked images only",
}
METRICS = {"probe": "linear probe", "balanced_accuracy": "own head"}


def build_tables(results: Results) -> dict[str, Table]:
    return {"real": tabulate_scores(results["real"], METHODS, METRICS)}


def build_panels(results: Results) -> list[Chart]:
    return [chart_means(results["real"], METHODS, *metric) for metric in METRICS.items()]


STUDY = Study(
    {"real": Experiment("real.yaml", [*METRICS], "masked-only")}, build_tables, build_panels
)
