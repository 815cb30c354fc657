"""Build the figures of a comparison, for its HTML report and for papers.

The chart data are saved next to the report. Recomputing them from the runs could give different
figures, because the report depends on options and omits runs of an earlier scenario.
"""

import json
import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.core.formats.runs import CHARTS
from p2pftl.core.utils.terminal_text import escape_control_characters
from p2pftl.experiments.comparison.analysis.run_results import RoundScore, RunResult
from p2pftl.experiments.comparison.analysis.site_gains import list_site_gains
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.grid_points import format_grid_point
from p2pftl.experiments.comparison.output.charts import (
    INTERVAL_BAND,
    ROUND_AXIS,
    VariantCurves,
    VariantMeans,
)
from p2pftl.experiments.comparison.output.measured_figures import list_measured_figures
from p2pftl.experiments.comparison.run_matrix import Variant, list_grid_axes
from p2pftl.reporting.report.figures.figure import Figure, collect_figures, make_file_name
from p2pftl.reporting.report.figures.pairs import CONFUSION_LABELS, MatrixChart

CHARTS_FILE = "charts.json"
CHART_KINDS: dict[str, Any] = {
    kind.__name__: kind for kind in (VariantCurves, VariantMeans, MatrixChart)
}
MAX_CURVES = 12  # more curves in one chart cannot be distinguished
MAX_CURVE_POINTS = 120
# suffix of the figure name -> x axis label, and function that returns an evaluation's x value
CURVE_AXES: dict[str, tuple[str, Callable[[RoundScore], float]]] = {
    "": (ROUND_AXIS, lambda evaluation: float(evaluation.round)),
    "_by_steps": ("optimizer steps of a twin", lambda evaluation: evaluation.steps),
    "_by_time": ("virtual time, s", lambda evaluation: evaluation.t),
    "_by_bytes": ("megabytes sent by all", lambda evaluation: evaluation.bytes / 1e6),
}
Point = tuple[float, float, float, float]  # x, mean, low, high


class ComparisonCharts(NamedTuple):
    """The figures of a comparison. Figures that do not apply are None or empty."""

    means: Figure | None
    grid: Figure | None
    gains: Figure | None
    curves: dict[str, Figure]
    matrices: dict[str, Figure]
    measured: dict[str, Figure]


def build_charts(results: ComparisonResults, metric: str) -> ComparisonCharts:
    """Build a comparison's figures without drawing them.

    The learning curves of `metric` come first.
    """
    label = f"Test {results.headline_metric.title}"
    rows = [
        (index, results.format_variant_name(row.variant), row.mean, row.interval, row.values)
        for index, row in enumerate(results.tables[results.headline_metric.key])
        if row.mean is not None
    ]
    return ComparisonCharts(
        Figure(f"{label} of each variant", VariantMeans(rows, label)) if rows else None,
        _build_number_axis_figure(results),
        _build_gain_figure(results),
        {
            name: Figure(f"{chart.y_label} by {chart.x_label}", chart)
            for name, chart in _list_learning_curves(results, metric)
            if chart.curves
        },
        dict(_list_confusion_matrices(results)),
        dict(list_measured_figures(results)),
    )


def combine_curves(
    runs: Sequence[RunResult], metric: str, get_x: Callable[[RoundScore], float]
) -> list[Point]:
    """Combine the seeds' learning curves into points (x, mean, minimum, maximum).

    The curve starts where all seeds have a value. At each x, every seed's latest value is used.
    """
    curves = [
        sorted((get_x(item), item.round, item.value) for item in evaluations)
        for run in runs
        if (evaluations := run.evaluations.get(metric))
    ]
    first = max((curve[0][0] for curve in curves), default=0.0)
    xs = sorted({x for curve in curves for x, _, _ in curve if x >= first})
    if len(xs) > MAX_CURVE_POINTS:
        xs = np.linspace(first, xs[-1], MAX_CURVE_POINTS).tolist()
    points = []
    for x in xs:
        values = [curve[bisect_right(curve, (x + 1e-9, math.inf)) - 1][2] for curve in curves]
        points.append((x, fmean(values), min(values), max(values)))
    return points


def format_charts_json(results: ComparisonResults, metric: str) -> str:
    """Serialise the chart data for charts.json, with learning curves of `metric` first."""
    notes = ["synthetic data"] if results.synthetic else []
    notes.append(results.describe_runs())
    if len({len(runs) for runs in results.runs_by_variant.values()}) > 1:
        notes.append("some runs missing")
    if results.selected_twins.names:
        notes.append(str(results.selected_twins))
    unequal = ["* unequal conditions"] if results.unequal_variants else []
    charts = build_charts(results, metric)
    runs = [run for own in results.runs_by_variant.values() for run in own.values()]
    has_panel = any(run.panel_metrics for run in runs)
    curve_notes = ["curves on a panel of sites"] if has_panel else []
    first = (
        (f"{results.headline_metric.key}_by_variant", charts.means),
        ("grid", charts.grid),
        ("gain_by_patients", charts.gains),
    )
    entries = [
        {
            "name": make_file_name(name),
            "title": figure.title,
            "note": ", ".join(
                notes
                + ([] if name in charts.matrices else unequal)
                + (curve_notes if name in charts.curves else [])
            ),
            "kind": type(figure.chart).__name__,
            "content": vars(figure.chart),
        }
        for name, figure in (
            *first,
            *charts.curves.items(),
            *charts.matrices.items(),
            *charts.measured.items(),
        )
        if figure
    ]
    return json.dumps(CHARTS.stamp({"charts": entries}), ensure_ascii=False) + "\n"


def list_comparison_figures(folder: Path) -> dict[str, Figure]:
    """Return the figures of a comparison or a sweep by name.

    Raises:
        CheckpointError: E501 if the chart data in the folder are missing or damaged
    """
    try:
        groups = []
        for entry in CHARTS.read_json(folder / CHARTS_FILE)["charts"]:
            chart = CHART_KINDS[entry["kind"]](**entry["content"])
            groups.append((iter([(entry["name"], entry["title"], chart)]), entry["note"]))
        return collect_figures(groups)
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise CheckpointError(
            codes.RUN_NOT_FOUND,
            "the comparison's chart data are missing or damaged",
            where=str(folder / CHARTS_FILE),
            fix="run the command of the comparison again; its finished runs are kept",
        ) from error


def _list_learning_curves(
    results: ComparisonResults, metric: str
) -> Iterator[tuple[str, VariantCurves]]:
    """Yield the charts that compare the variants' learning curves.

    `metric` is plotted against every kind of x axis, the other metrics only against rounds.

    A large grid instead gets one chart of `metric` for each value of its first axis.
    """

    def make_chart(
        lines: Sequence[tuple[str, Variant]], key: str, ending: str = "", place: str = ""
    ) -> VariantCurves:
        x_label, get_x = CURVE_AXES[ending]
        curves = [
            (index, name, points)
            for index, (name, row) in enumerate(lines)
            if (points := combine_curves(results.list_runs(row.name), key, get_x))
        ]
        return VariantCurves(curves, x_label, f"Test {results.metrics[key].title}{place}")

    points = [row for row in results.variants if len(row.grid_point) > 1]
    if len(points) > MAX_CURVES:
        for first in dict.fromkeys(row.grid_point[0] for row in points):
            chosen = [row for row in points if row.grid_point[0] == first]
            lines = [(format_grid_point(row.grid_point[1:]), row) for row in chosen]
            yield (
                f"{metric}_at_{first[1]}",
                make_chart(lines, metric, place=f", {format_grid_point([first])}"),
            )
        return
    lines = [(results.format_variant_name(row.name), row) for row in results.finished_variants]
    yield from ((metric + ending, make_chart(lines, metric, ending)) for ending in CURVE_AXES)
    yield from ((key, make_chart(lines, key)) for key in results.metric_names if key != metric)


def _build_number_axis_figure(results: ComparisonResults) -> Figure | None:
    """Chart the leading metric against the last numeric axis of a sweep.

    Each combination of the other axes gets a line. Returns None if no such chart can be drawn.
    """
    points = [row for row in results.finished_variants if row.grid_point]
    axes = list_grid_axes(points)
    keys = [key for key, values in axes.items() if len(values) > 1 and all(map(_is_number, values))]
    if not keys:
        return None
    rows = {row.variant: row for row in results.tables[results.headline_metric.key]}
    lines: dict[str, list[Point]] = {}
    for point in points:
        row = rows[point.name]
        others = dict(point.grid_point)
        x = float(others.pop(keys[-1]))
        if row.mean is not None:
            line = lines.setdefault(format_grid_point(others.items()), [])
            line.append((x, row.mean, *(row.interval or (row.mean, row.mean))))
    if not 0 < len(lines) <= MAX_CURVES:
        return None
    curves = [(index, name, sorted(line)) for index, (name, line) in enumerate(lines.items())]
    label = f"Test {results.headline_metric.title}"
    return Figure(f"{label} by {keys[-1]}", VariantCurves(curves, keys[-1], label, INTERVAL_BAND))


def _build_gain_figure(results: ComparisonResults) -> Figure | None:
    """Chart each site's gain over training alone against its number of labelled patients.

    A site gets a line for each combination of the axes that limit no site. Returns None if no
    site is limited.
    """
    gains = list_site_gains(results)
    if not gains:
        return None
    lines: dict[str, list[Point]] = {}
    for one in gains:
        others = [axis for axis in one.variant.grid_point if "labelled_patients" not in axis[0]]
        setting = format_grid_point(others) if one.variant.grid_point else one.variant.name
        mean = fmean(one.gains)
        line = lines.setdefault(f"{one.site}, {setting}" if setting else one.site, [])
        line.append((one.patients, mean, *(one.interval or (mean, mean))))
    curves = [(index, name, sorted(line)) for index, (name, line) in enumerate(lines.items())]
    x_label = results.replace_patient_noun("labelled patients of the site")
    y_label = f"Gain in {gains[0].metric.title}"
    chart = VariantCurves(curves[:MAX_CURVES], x_label, y_label, INTERVAL_BAND, is_gain=True)
    return Figure(f"{y_label} over training alone", chart)


def _list_confusion_matrices(results: ComparisonResults) -> Iterator[tuple[str, Figure]]:
    """Yield the confusion matrix of each variant, as the mean over its twins and seeds."""
    for name in results.runs_by_variant:
        if runs := [run for run in results.list_runs(name) if run.confusion]:
            cells = np.mean([run.confusion for run in runs], axis=0).tolist()
            classes = [escape_control_characters(each) for each in runs[0].classes]
            chart = MatrixChart(cells, classes, classes, CONFUSION_LABELS, "counts")
            yield f"confusion_{name}", Figure(f"Confusion matrix of {name}", chart)


def _is_number(text: str) -> bool:
    try:
        return math.isfinite(float(text))
    except ValueError:
        return False
