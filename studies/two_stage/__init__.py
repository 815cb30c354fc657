"""Two-stage federated transfer learning on lung CT (arXiv:2203.12803)."""

from __future__ import annotations

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import chart_means, format_interval, tabulate_scores
from studies.study import Experiment, Results, Study

METHODS = {
    "fedavg": "FedAvg, stage 1",
    "imagenet": "FedAvg, ImageNet",
    "scratch": "FedAvg, random start",
    "gossip-exact": "exact gossip, stage 1",
    "gossip-lda": "gossip, LDA, stage 1",
    "gossip-lda-imagenet": "gossip, LDA, ImageNet",
    "local": "local, stage 1",
    "pooled": "pooled, stage 1",
}
METRICS = {"accuracy": "accuracy", "f1": "F1", "auroc": "AUROC", "bytes_sent": "MB sent"}
SPLITS = {"iid": "equal shares", "quantity": "unequal sizes", "one_class": "one class per site"}
SCHEDULES = {
    "epochs-1": "FedAvg, 8 x 1 epoch",
    "epochs-4": "FedAvg, 2 x 4 epochs",
    "epochs-8": "FedAvg, 1 x 8 epochs",
    "gossip-lda": "gossip, LDA",
}


def build_tables(results: Results) -> dict[str, Table]:
    rows = [
        [title, *(format_interval(results[split][name]["accuracy"]) for split in SPLITS)]
        for name, title in SCHEDULES.items()
    ]
    return {
        "methods": tabulate_scores(results["methods"], METHODS, METRICS),
        "epochs": Table(["method", *SPLITS.values()], rows),
    }


def build_panels(results: Results) -> list[Chart]:
    return [chart_means(results["methods"], METHODS, k, METRICS[k]) for k in ("accuracy", "auroc")]


STUDY = Study(
    {"methods": Experiment("methods.yaml", [*METRICS], "fedavg", bounds=True)}
    | {
        split: Experiment("epochs.yaml", ["accuracy"], "epochs-1", [f"data.split={split}"])
        for split in SPLITS
    },
    build_tables,
    build_panels,
)
