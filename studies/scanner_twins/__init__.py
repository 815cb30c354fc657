"""Transfer learning between scanner twins, against FedAvg and clustered FL (arXiv:2509.08018)."""

from __future__ import annotations

import numpy as np

from p2pftl.experiments.comparison.output.charts import ROUND_AXIS, VariantCurves
from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import chart_means, format_interval, tabulate_scores, to_percent
from studies.study import Experiment, Results, Study, Variants

METHODS = {
    "gossip-lda": "gossip, LDA",
    "server-lda": "server, LDA",
    "local-lda": "local, LDA",
    "gossip-exact": "exact gossip",
    "gossip": "plain gossip",
    "fedavg": "FedAvg",
    "fedavgm": "FedAvgM",
    "scaffold": "SCAFFOLD",
    "clustered": "clustered FL",
    "clustered-split": "clustered FL, eager",
    "local": "local",
}
MAIN = ("gossip-lda", "gossip-exact", "fedavg", "scaffold", "clustered-split")
HEADLINE = ("gossip-lda", "server-lda", "local-lda")
REAL = {
    "accuracy": "accuracy",
    "precision": "precision",
    "recall": "recall",
    "f1": "F1",
    "own_accuracy": "own site",
}
SYNTHETIC = {**REAL, "left_out_accuracy": "new scanner"}
TARGET = 0.7


def tabulate_convergence(variants: Variants) -> Table:
    """Tabulate medians over the seeds; a seed that misses the target counts as the slowest."""
    rows = []
    for name, title in METHODS.items():
        reached = variants[name]["reached"]
        rounds, seconds, sent = np.median([point or [np.inf] * 3 for point in reached], axis=0)
        costs = [f"{rounds:g}", f"{seconds:.1f}", f"{sent / 1e6:.1f}"]
        count = f"{sum(map(bool, reached))} of {len(reached)}"
        rows.append([title, count, *(costs if np.isfinite(rounds) else [None] * 3)])
    return Table(["method", f">seeds at {TARGET:.0%}", ">rounds", ">virtual s", ">MB sent"], rows)


def tabulate_confusion(variants: Variants) -> Table:
    classes = variants[MAIN[0]]["classes"]
    rows = [
        [METHODS[name], *(f"{count:.1f}" for row in variants[name]["confusion"] for count in row)]
        for name in MAIN
    ]
    return Table(["method", *(f">{true} as {said}" for true in classes for said in classes)], rows)


def build_tables(results: Results) -> dict[str, Table]:
    real, synthetic = results["real"], results["synthetic"]
    headline = [[METHODS[name], format_interval(real[name]["accuracy"])] for name in HEADLINE]
    return {
        "headline": Table(["method", "accuracy"], headline),
        "real": tabulate_scores(real, METHODS, REAL),
        "convergence": tabulate_convergence(real),
        "confusion": tabulate_confusion(real),
        "synthetic": tabulate_scores(synthetic, {n: METHODS[n] for n in synthetic}, SYNTHETIC),
    }


def build_panels(results: Results) -> list[Chart]:
    real = results["real"]
    curves = [
        (
            index,
            METHODS[name],
            [(x, *to_percent([mean] * 3)) for x, mean, *_ in real[name]["curve"]],
        )
        for index, name in enumerate(MAIN)
    ]
    return [
        chart_means(real, METHODS, "accuracy", "accuracy"),
        VariantCurves(curves, ROUND_AXIS, "mean accuracy, %"),
    ]


STUDY = Study(
    {
        "real": Experiment("real.yaml", [*REAL], "fedavg", target=TARGET),
        "synthetic": Experiment("synthetic.yaml", [*SYNTHETIC], "fedavg"),
    },
    build_tables,
    build_panels,
)
