"""The cost of a Byzantine twin, and that of differential privacy."""

from __future__ import annotations

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import chart_means, format_interval, tabulate_scores
from studies.study import Experiment, Results, Study

DEFENCES = {
    "unprotected": "plain mean",
    "gossip": "update filter",
    "gossip-robust": "robust gossip",
}
ATTACKS = {
    "none": "[]",
    **{use: f"[{{use: {use}, twins: [ct-01]}}]" for use in ("sign_flip", "label_flip", "alie")},
}
HONEST = ",".join(f"ct-0{number}" for number in range(2, 9))
BUDGETS = {"plain": "no privacy", "epsilon-8": "epsilon 8", "epsilon-1": "epsilon 1"}
METRICS = {"accuracy": "accuracy", "auroc": "AUROC"}


def build_tables(results: Results) -> dict[str, Table]:
    rows = [
        [attack, *(format_interval(results[attack][name]["accuracy"]) for name in DEFENCES)]
        for attack in ATTACKS
    ]
    return {
        "attacks": Table(["attack", *DEFENCES.values()], rows),
        "privacy": tabulate_scores(results["privacy"], BUDGETS, METRICS),
    }


def build_panels(results: Results) -> list[Chart]:
    return [
        chart_means(results["sign_flip"], DEFENCES, "accuracy", "accuracy under sign_flip"),
        chart_means(results["privacy"], BUDGETS, "accuracy", "accuracy"),
    ]


STUDY = Study(
    {
        name: Experiment("attacks.yaml", ["accuracy"], "gossip", [f"attacks={text}"], twins=HONEST)
        for name, text in ATTACKS.items()
    }
    | {"privacy": Experiment("privacy.yaml", [*METRICS], "plain")},
    build_tables,
    build_panels,
)
