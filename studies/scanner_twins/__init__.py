"""Transfer learning between scanner twins, against FedAvg and clustered FL (arXiv:2509.08018)."""

from pathlib import Path

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.report.figures.rows import ScoreChart
from p2pftl.reporting.results.table import Table
from studies.layout import (
    format_difference,
    format_interval,
    format_search,
    omit_verdicts,
    tabulate_scores,
)
from studies.study import Results, Study, Variants

METHODS = {
    "gossip": "gossip_lda",
    "private": "private, ε=3",
    "local": "local",
    "fedavg": "FedAvg, same backbone",
    "clustered": "clustered FL, same backbone",
    "scratch": "FedAvg from scratch",
    "pooled": "pooled",
    "diameter": "diameter alone",
    "with-diameter": "gossip_lda with diameter",
}
AUROCS = {"site_auroc": "AUROC within sites", "auroc": "AUROC on all patients"}
SCORES = {"accuracy": "accuracy", "precision": "precision", "recall": "recall", "f1": "F1"}
COMMUNICATING = ("gossip", "private", "fedavg", "clustered", "scratch")


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    from p2pftl.learning.torch_setup import prepare_torch

    prepare_torch()  # before anything imports torch
    from studies.scanner_twins import measurement

    return measurement.measure(scenarios, out, repeats)


def tabulate_aurocs(methods: Variants, *metrics: str) -> Table:
    formats = format_interval, format_difference
    rows = [
        [title, *(to_text(methods[name][metric]) for metric in metrics for to_text in formats)]
        for name, title in METHODS.items()
        if name in methods
    ]
    return Table(["method", *(x for m in metrics for x in (AUROCS[m], "difference"))], rows)


def tabulate_tuning(results: Results) -> Table:
    rows = []
    for key, methods in results.items():
        for name, own in methods.items():
            if "tried" in own:
                rows.append([key, METHODS[name], *format_search(own)])
    return Table(["data", "method", "values (AUROC)", ">chosen"], rows)


def tabulate_convergence(results: Results) -> Table:
    rows = [
        [key, METHODS[name], round(rounds), f"{seconds:.1f}", f"{sent / 1e6:.1f}"]
        for key, methods in results.items()
        for name in COMMUNICATING
        for rounds, seconds, sent in [methods[name]["converged"]]
    ]
    return Table(["data", "method", ">rounds", ">virtual s", ">MB sent"], rows)


def build_tables(results: Results) -> dict[str, Table]:
    nodules = results["nodules"]
    slices = omit_verdicts(results["slices"])
    return {
        "nodules": tabulate_scores(
            nodules, METHODS, {"site_auroc": AUROCS["site_auroc"], **SCORES}
        ),
        "slices": tabulate_aurocs(slices, *AUROCS),
        "tuning": tabulate_tuning(results),
        "convergence": tabulate_convergence(results),
    }


def build_panels(results: Results) -> list[Chart]:
    local, federated = (results["nodules"][name]["sites"] for name in ("local", "gossip"))
    scores = [
        (f"{site} ({patients} patients)", 100 * local[site][0], 100 * auroc)
        for site, (auroc, patients) in federated.items()
    ]
    return [ScoreChart(scores, "AUROC on the scanner's own patients, %")]


STUDY = Study({}, build_tables, build_panels, measure)
