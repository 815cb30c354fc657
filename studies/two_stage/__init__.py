"""Two-stage federated transfer learning (arXiv:2203.12803) on lung nodules."""

from p2pftl.experiments.comparison.output.charts import VariantMeans
from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import format_interval, to_percent
from studies.study import Results, Study
from studies.two_stage.measurement import ARMS, NO_TASK, TASKS, measure

TITLES = {"lenet": "random", "imagenet": "ImageNet", "lda": "LDA", "fedavg": "FedAvg"}


def build_tables(results: Results) -> dict[str, Table]:
    rows = []
    for arm in ARMS:
        found = results[arm.name]
        gains = (to_percent(found[task]["difference"]) for task in TASKS)
        row = [TITLES[arm.start], TITLES[arm.method], str(arm.patients)]
        row += [str(len(found["size"]["gains"])), format_interval(found[NO_TASK])]
        rows.append(row + [f"{x:+z.1f} ({low:+z.1f} to {high:+z.1f})" for x, low, high in gains])
    header = ["start", "stage 2", ">patients", ">draws", "no stage 1"]
    return {"gains": Table([*header, *(f'gain of "{task}"' for task in TASKS.values())], rows)}


def build_panels(results: Results) -> list[Chart]:
    return [_chart_gains(results, task) for task in TASKS]


def _chart_gains(results: Results, task: str) -> VariantMeans:
    rows = []
    for arm in ARMS:
        found = results[arm.name][task]
        mean, *interval = to_percent(found["difference"])
        title = f"{TITLES[arm.start]}, {TITLES[arm.method]}, {arm.patients}"
        rows.append((0, title, mean, interval, to_percent(found["gains"])))
    return VariantMeans(rows, f'gain of "{TASKS[task]}", points of AUROC')


STUDY = Study({}, build_tables, build_panels, measure)
