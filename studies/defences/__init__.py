"""The cost of a Byzantine twin, and that of differential privacy."""

from pathlib import Path

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.grid import Grid
from studies.layout import (
    chart_means,
    format_interval,
    format_search,
    omit_verdicts,
    tabulate_scores,
)
from studies.measure import run_experiment, tune_variant
from studies.study import Experiment, Results, Study, Variants

DEFENCES = {
    "unprotected": "no filter",
    "gossip": "default filter",
    "gossip-robust": "robust gossip",
}
ATTACKS = {
    "none": "[]",
    **{use: f"[{{use: {use}, twins: [ct-01]}}]" for use in ("sign_flip", "label_flip", "alie")},
    "huge_noise": "[{use: noise, twins: [ct-01], sigma: 1.0e6}]",
}
HONEST = ",".join(f"ct-0{number}" for number in range(2, 9))
BUDGETS = {"plain": "no privacy", "epsilon-8": "epsilon 8", "epsilon-1": "epsilon 1"}
METRICS = {"accuracy": "accuracy", "auroc": "AUROC"}
GRID = Grid("training.lr", (0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0), 0.2)
TUNING_SEEDS = 3


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Tune each defence's learning rate without an attacker, and run every attack with it."""
    seeds = [*range(1, repeats + 1)]
    file = scenarios / "attacks.yaml"
    searches = {
        name: tune_variant(file, name, GRID, "accuracy", seeds[:TUNING_SEEDS], out / "rates" / name)
        for name in DEFENCES
    }
    rates = [f"variants.{name}.{GRID.key}={search['best']}" for name, search in searches.items()]
    results: dict[str, Variants] = {"tuning": searches}
    for name, attacks in ATTACKS.items():
        settings = [f"seeds={seeds}", f"attacks={attacks}", *rates]
        experiment = Experiment(
            file.name, ["accuracy"], "gossip", settings, twins=HONEST, variants=",".join(DEFENCES)
        )
        results[name] = run_experiment(experiment, scenarios, out / name)
    return results


def build_tables(results: Results) -> dict[str, Table]:
    rows = [
        [attack, *(format_interval(results[attack][name]["accuracy"]) for name in DEFENCES)]
        for attack in ATTACKS
    ]
    searches = [[title, *format_search(results["tuning"][key])] for key, title in DEFENCES.items()]
    return {
        "tuning": Table(["method", "learning rates (accuracy)", ">chosen"], searches),
        "attacks": Table(["attack", *DEFENCES.values()], rows),
        "privacy": tabulate_scores(omit_verdicts(results["privacy"]), BUDGETS, METRICS),
    }


def build_panels(results: Results) -> list[Chart]:
    return [
        chart_means(results["sign_flip"], DEFENCES, "accuracy", "accuracy under sign_flip"),
        chart_means(results["privacy"], BUDGETS, "accuracy", "accuracy"),
    ]


STUDY = Study(
    {"privacy": Experiment("privacy.yaml", [*METRICS], "plain")},
    build_tables,
    build_panels,
    measure,
)
