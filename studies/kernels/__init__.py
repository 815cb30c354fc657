"""Real CT kernels that are confounded with the label, with and without random rescans."""

from pathlib import Path

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import Titles, chart_means, format_search, omit_verdicts, tabulate_scores
from studies.study import Results, Study, Variants

METHODS = {
    "gossip-0": "gossip_lda",
    "gossip-1": "gossip_lda, rescans",
    "gossip-4": "gossip_lda, rescans of weight 4",
    "shared-1": "gossip_lda, rescans, shared head",
    "blur-0": "gossip_lda, blur",
    "fedavg-0": "FedAvg",
    "fedavg-1": "FedAvg, rescans",
    "balanced-0": "balanced FedAvg",
    "balanced-1": "balanced FedAvg, rescans",
    "clustered-0": "clustered FL",
    "clustered-1": "clustered FL, rescans",
    "kernel": "kernel alone, no image",
}
ACCURACY = {"balanced_accuracy": "balanced accuracy"}
SCORES = {"auroc": "AUROC", "site_auroc": "AUROC within sites", **ACCURACY}


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    from p2pftl.learning.torch_setup import prepare_torch

    prepare_torch()  # before anything imports torch
    from studies.kernels import measurement

    return measurement.measure(scenarios, out, repeats)


def select_titles(methods: Variants) -> Titles:
    return {name: title for name, title in METHODS.items() if name in methods}


def build_tables(results: Results) -> dict[str, Table]:
    metrics = {"confounded": SCORES, "plain": SCORES, "slices": ACCURACY | {"auroc": "AUROC"}}
    results = {**results, "slices": omit_verdicts(results["slices"])}
    tables = {
        key: tabulate_scores(own, select_titles(own), metrics[key]) for key, own in results.items()
    }
    methods = results["confounded"]
    rows = [[METHODS[name], *format_search(own)] for name, own in methods.items() if "tried" in own]
    return tables | {"tuning": Table(["method", "values (AUROC)", ">chosen"], rows)}


def build_panels(results: Results) -> list[Chart]:
    methods = {name: own for name, own in results["confounded"].items() if name != "kernel"}
    return [chart_means(methods, select_titles(methods), "auroc", "AUROC")]


STUDY = Study({}, build_tables, build_panels, measure)
