"""Report the gains from transfer learning and from model exchange."""

from __future__ import annotations

from collections.abc import Iterator

from p2pftl.core.metrics import Metric
from p2pftl.reporting.report.pages.performance import make_cell
from p2pftl.reporting.report.pages.verdict import AUROC, Interval, format_limits, format_value
from p2pftl.reporting.results.evaluation.transfer import EXCHANGE, TRANSFER
from p2pftl.reporting.results.summary import SummaryDict, read_metrics
from p2pftl.reporting.results.table import Table


def describe_gains(document: SummaryDict) -> Iterator[str]:
    """Yield end-of-run summary lines on the gains from transfer and from model exchange."""
    for name in (TRANSFER, EXCHANGE):
        parts = []
        for metric, entry in _list_gains(document, name):
            difference = entry[name]["difference"]
            text = f"{metric.title} {format_value(difference[0], metric, '+')}"
            if limits := format_limits(difference, metric, "+"):
                text += f" ({limits})"
            parts.append(text)
        if parts:
            yield f"gain of {name}: {', '.join(parts)}".replace("−", "-").replace("\u00a0", " ")


def tabulate_gains(document: SummaryDict) -> Table:
    """Return the scores with and without transfer and exchange, and whether each helped."""
    rows = [
        [
            f"{name}: {metric.title}",
            make_cell(entry["value"], metric),
            make_cell(entry[name]["without"], metric),
            make_cell(entry[name]["difference"], metric, "+"),
            _judge(entry[name]["difference"], metric),
        ]
        for name in (TRANSFER, EXCHANGE)
        for metric, entry in _list_gains(document, name)
    ]
    return Table(["", ">with it", ">without", ">difference", "effect"], rows)


def _list_gains(document: SummaryDict, name: str) -> Iterator[tuple[Metric, SummaryDict]]:
    for key, entry in document.get("gains", {}).items():
        if name in entry:
            yield AUROC if key == AUROC.key else read_metrics(document)[key], entry


def _judge(difference: Interval, metric: Metric) -> str:
    if not difference or difference[1] is None or difference[1] <= 0 <= difference[2]:
        return "undecided"
    return "helps" if metric.is_better(difference[0], 0.0) else "harms"
