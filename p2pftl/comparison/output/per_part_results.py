"""Report results by part, such as the anatomical structure, with intervals over patients."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from p2pftl.comparison.analysis.statistics import Interval, compute_percentile_interval
from p2pftl.comparison.analysis.table import ComparisonResults
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.results.evaluation.partial_scores import PartialScores
from p2pftl.results.formatting import NO_VALUE, format_metric


@dataclass(frozen=True)
class PartRow:
    """Result of a variant for one part.

    Attributes:
        metric: key of the metric
        mean: mean over seeds, twins and test patients
        interval: 95 % bootstrap interval of the mean, over seeds and patients
        difference_interval: the same for the difference to the baseline; None for the baseline
    """

    metric: str
    part: str
    variant: str
    mean: float
    interval: Interval
    difference_interval: Interval | None


def list_part_rows(results: ComparisonResults) -> Iterator[PartRow]:
    """Yield the results by part: metric after metric, part after part, all variants."""
    runs_by_variant = {name: runs for name, runs in results.runs_by_variant.items() if runs}
    first = next(iter(runs_by_variant.values()), {})
    scores: Mapping[str, PartialScores] = next(iter(first.values())).partial_scores if first else {}
    for metric, partial in scores.items():
        for part in partial.parts:
            for name, runs in runs_by_variant.items():
                values = [
                    float(run.partial_scores[metric].average(part=part)[0]) for run in runs.values()
                ]
                means = results.resample_part(metric, part, name)
                if means is None or np.isnan(values).any():
                    continue
                difference = None
                pair = results.resample_part(metric, part, name, results.baseline)
                if name != results.baseline and pair is not None:
                    difference = compute_percentile_interval(pair[0] - pair[1])
                yield PartRow(
                    metric,
                    part,
                    name,
                    fmean(values),
                    compute_percentile_interval(means[0]),
                    difference,
                )


def render_part_section(results: ComparisonResults) -> str:
    """Render a table for each metric that is reported by part, or "" if there is none."""
    rows = list(list_part_rows(results))
    if not rows:
        return ""
    tables = []
    for key in dict.fromkeys(row.metric for row in rows):
        metric = results.metrics[key]
        chosen = [row for row in rows if row.metric == key]
        tables.append(make_tag("h3", escape_text(metric.heading)) + _render_table(results, chosen))
    text = (
        "Means over the twins and the test patients, with 95 % intervals by bootstrap over seeds"
        f" and patients. *: the interval of the difference to {results.baseline} does not contain 0"
        " (not corrected for the number of comparisons)."
    )
    return make_tag(
        "section",
        make_tag("h2", "Every structure"),
        make_tag("p", escape_text(text), class_="hint"),
        *tables,
    )


def format_parts_csv(results: ComparisonResults) -> str:
    """Return the CSV with one line per metric, part and variant; "" if there are no parts."""
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    columns = ("metric", "part", "variant", "mean", "low", "high")
    writer.writerow((*columns, "low_difference", "high_difference"))
    rows = list(list_part_rows(results))
    for row in rows:
        limits = (*row.interval, *(row.difference_interval or ()))
        numbers = [f"{value:.10g}" for value in (row.mean, *limits)]
        writer.writerow((row.metric, row.part, row.variant, *numbers))
    return text.getvalue() if rows else ""


def _render_table(results: ComparisonResults, rows: Sequence[PartRow]) -> str:
    digits = 2 if results.metrics[rows[0].metric].is_share else 1
    names = list(dict.fromkeys(row.variant for row in rows))
    cells = {(row.part, row.variant): _render_cell(row, digits) for row in rows}
    lines = [
        [escape_text(part), *(cells.get((part, name), NO_VALUE) for name in names)]
        for part in dict.fromkeys(row.part for row in rows)
    ]
    return make_html_table(["structure", *(f">{escape_text(name)}" for name in names)], lines)


def _render_cell(row: PartRow, digits: int) -> str:
    low, high = (format_metric(value, digits) for value in row.interval)
    limits = row.difference_interval
    differs = limits is not None and (limits[0] > 0 or limits[1] < 0)
    mark = "*" if differs else ""
    return f"{format_metric(row.mean, digits)}{mark} " + make_tag(
        "span", f"{low} to {high}", class_="dim"
    )
