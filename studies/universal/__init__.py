"""A universal encoder that is merged from the local models of eight tasks (arXiv:2407.14719)."""

from collections.abc import Mapping
from typing import Any

from p2pftl.experiments.comparison.output.charts import VariantMeans
from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import format_mean, to_percent
from studies.study import Results, Study, Variants
from studies.universal.measurement import MEMBER, SMALL, measure

ENCODERS = {
    "frozen": "frozen ImageNet",
    "merged": "merged by RegMean",
    "mean": "plain mean (FedAvg)",
    "masked": "masked image modelling",
    "local": "the member's local model",
    "unseen": "merged without that task",
}


def build_tables(results: Results) -> dict[str, Table]:
    rows = [
        [title, *_format_cells(results[SMALL][name]), *_format_cells(results[MEMBER][name])]
        for name, title in ENCODERS.items()
    ]
    header = ["encoder", f">{SMALL}", "minus frozen", f">{MEMBER}", "minus frozen"]
    return {"encoders": Table(header, rows)}


def _format_cells(result: Mapping[str, Any]) -> tuple[str, str]:
    if "frozen" not in result["minus"]:
        return format_mean(result), "baseline"
    mean, low, high = to_percent(result["minus"]["frozen"])
    return format_mean(result), f"{mean:+z.1f} ({low:+z.1f} to {high:+z.1f})"


def build_panels(results: Results) -> list[Chart]:
    return [_chart_gains(results[place], place) for place in (SMALL, MEMBER)]


def _chart_gains(encoders: Variants, place: str) -> VariantMeans:
    rows = []
    for name, title in [*ENCODERS.items()][1:]:
        mean, *interval = to_percent(encoders[name]["minus"]["frozen"])
        splits = zip(encoders[name]["splits"], encoders["frozen"]["splits"], strict=True)
        rows.append((0, title, mean, interval, [100 * (own - frozen) for own, frozen in splits]))
    return VariantMeans(rows, f"{place}: AUROC minus frozen, points")


STUDY = Study({}, build_tables, build_panels, measure)
