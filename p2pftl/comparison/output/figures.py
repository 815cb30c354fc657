"""Export the charts of a comparison as figures for a paper.

A comparison saves their numbers beside its page. Computed again from the runs they could differ
from the page, which depends on options and leaves out runs of an earlier scenario.
"""

from __future__ import annotations

import json
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pftl import codes
from p2pftl.comparison.analysis.table import ComparisonResults
from p2pftl.comparison.output import chart_data, grids
from p2pftl.comparison.output.charts import COLOUR_COUNT, ROUND_AXIS, CurvePlot, is_logarithmic
from p2pftl.errors import CheckpointError
from p2pftl.report.figures.curves import DASHES, MAX_MARKERS
from p2pftl.report.figures.figure import (
    COLUMN_WIDTH,
    GREY,
    PAGE_WIDTH,
    PALETTE,
    Figure,
    collect_figures,
    make_file_name,
)
from p2pftl.report.figures.pairs import CONFUSION_LABELS, MatrixChart
from p2pftl.report.figures.rows import compute_height, label_rows
from p2pftl.terminal_text import escape_control_characters, format_count

if TYPE_CHECKING:
    from matplotlib.axes import Axes

CHARTS_FILE = "charts.json"
MARKERS = "osD^vP"
MAX_COLUMN_NAME = 26  # characters; a chart with longer names of variants is as wide as the page


@dataclass(frozen=True)
class VariantCurves:
    """A curve with a band for each variant.

    Attributes:
        curves: colour index, name, and points (x, mean, low, high)
        y_label: name of the metric
        band_label: what lies between low and high
    """

    curves: Sequence[tuple[int, str, Sequence[Sequence[float]]]]
    x_label: str
    y_label: str
    band_label: str

    @property
    def size(self) -> tuple[float, float]:
        longest = max(len(name) for _, name, _ in self.curves)
        return (PAGE_WIDTH, 70.0) if longest > 1.6 * MAX_COLUMN_NAME else (COLUMN_WIDTH, 54.0)

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield "variant", self.x_label, "mean", "low", "high"
        for _, name, points in self.curves:
            for point in points:
                yield name, *point

    def draw(self, axes: Axes) -> None:
        from matplotlib.ticker import MaxNLocator

        for index, name, points in self.curves:
            xs, means, lows, highs = zip(*points, strict=True)
            colour = PALETTE[index % COLOUR_COUNT]
            # dashes tell the variants apart in grey print; the space keeps a leading underscore
            style: dict[str, Any] = {"c": colour, "ls": DASHES[index % len(DASHES)], "lw": 1.1}
            style["label"] = name and f" {name}"
            if xs == (0,):  # it sent no bytes
                axes.axhline(means[0], **style)
                continue
            marker = MARKERS[index % len(MARKERS)] if len(xs) <= MAX_MARKERS else ""
            axes.plot(xs, means, marker=marker, ms=2.5, **style)
            axes.fill_between(xs, lows, highs, color=colour, alpha=0.13, lw=0)
        every_point = [point for *_, points in self.curves for point in points]
        if any(low < high for *_, low, high in every_point):
            axes.fill([], [], color=GREY, alpha=0.2, lw=0, label=self.band_label)
        axes.set(xlabel=self.x_label, ylabel=textwrap.fill(self.y_label, 28))
        axes.grid(axis="y")
        if self.x_label == ROUND_AXIS:
            axes.xaxis.set_major_locator(
                MaxNLocator(7, steps=[1, 2, 5, 10], integer=True, min_n_ticks=1)
            )
        elif self.band_label == grids.INTERVAL_BAND and is_logarithmic(
            [x for x, *_ in every_point]
        ):
            axes.set_xscale("log")
            axes.xaxis.set_major_formatter("{x:g}")


@dataclass(frozen=True)
class VariantMeans:
    """Seeds, mean and interval of each variant.

    Attributes:
        rows: colour index, name, mean, 95 % interval or None, and the value of each seed
        x_label: name of the metric
    """

    rows: Sequence[tuple[int, str, float, Sequence[float] | None, Sequence[float]]]
    x_label: str

    @property
    def size(self) -> tuple[float, float]:
        is_wide = max(len(name) for _, name, *_ in self.rows) > MAX_COLUMN_NAME
        return PAGE_WIDTH if is_wide else COLUMN_WIDTH, compute_height(len(self.rows)) + 3

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield "variant", "series", "value", "low", "high"
        for _, name, mean, interval, values in self.rows:
            yield name, "mean", mean, *(interval or (None, None))
            for value in values:
                yield name, "seed", value, None, None

    def draw(self, axes: Axes) -> None:
        ring: dict[str, Any] = {"mfc": "none", "mew": 0.6, "ms": 3.5}
        for row, (index, _, mean, interval, values) in enumerate(self.rows):
            colour = PALETTE[index % COLOUR_COUNT]
            axes.plot(values, [row] * len(values), "o", c=colour, **ring)
            axes.plot(interval or (mean, mean), (row, row), c=colour, lw=1.2)
            axes.plot(mean, row, "o", c=colour, ms=4.5)
        axes.plot([], [], "o", c=GREY, label="seed", **ring)
        axes.plot([], [], "o", c=GREY, ms=4.5, label="mean")
        if any(interval for *_, interval, _ in self.rows):
            axes.plot([], [], c=GREY, lw=1.2, label=grids.INTERVAL_BAND)
        label_rows(axes, [name for _, name, *_ in self.rows], textwrap.fill(self.x_label, 30))


CHART_KINDS: dict[str, Any] = {
    kind.__name__: kind for kind in (VariantCurves, VariantMeans, MatrixChart)
}


def format_charts_json(results: ComparisonResults, metric: str) -> str:
    """Return the content of CHARTS_FILE; `metric` is that of the learning curves."""
    notes = ["synthetic data"] * results.synthetic + [format_count(len(results.seeds), "seed")]
    if len({len(runs) for runs in results.runs_by_variant.values()}) > 1:
        notes.append("some runs missing")
    notes += [str(results.selected_twins)] * bool(results.selected_twins.names)
    unequal = ["* unequal conditions"] * bool(results.unequal_variants)
    charts = [
        {
            "name": make_file_name(name),
            "title": title,
            "note": ", ".join(notes if isinstance(chart, MatrixChart) else notes + unequal),
            "kind": type(chart).__name__,
            "content": asdict(chart),
        }
        for name, title, chart in _list_charts(results, metric)
    ]
    return json.dumps(charts, ensure_ascii=False) + "\n"


def list_comparison_figures(folder: Path) -> dict[str, Figure]:
    """Return the figures of a comparison or a sweep by name; docs/figures.md lists the names.

    Raises:
        CheckpointError: E501 if the folder has no readable numbers of its charts
    """
    try:
        groups = []
        for entry in json.loads((folder / CHARTS_FILE).read_text(encoding="utf-8")):
            chart = CHART_KINDS[entry["kind"]](**entry["content"])
            groups.append((iter([(entry["name"], entry["title"], chart)]), entry["note"]))
        return collect_figures(groups)
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise CheckpointError(
            codes.RUN_NOT_FOUND,
            "the numbers of the comparison's charts are missing or damaged",
            where=str(folder / CHARTS_FILE),
            fix="run the command of the comparison again; its finished runs are kept",
        ) from error


def _list_charts(
    results: ComparisonResults, metric: str
) -> Iterator[tuple[str, str, VariantMeans | VariantCurves | MatrixChart]]:
    lead, colours = results.headline_metric, chart_data.assign_colours(results)
    rows = [
        (
            colours[row.variant],
            results.mark_variant(row.variant),
            row.mean,
            row.interval,
            row.values,
        )
        for row in results.tables[lead.key]
        if row.mean is not None
    ]
    if rows:
        label = f"Test {lead.title}"
        yield f"{lead.key}_by_variant", f"{label} of each variant", VariantMeans(rows, label)
    if plot := grids.build_number_axis_plot(results):
        yield "grid", plot.heading, _convert_plot(results, plot, plot.title, grids.INTERVAL_BAND)
    for value, plot in grids.build_grid_plots(results, metric).items():
        label = f"Test {results.metrics[metric].title}, {plot.title}"
        yield f"{metric}_at_{value}", plot.heading, _convert_plot(results, plot, label)
    for name, plot in chart_data.build_learning_plots(results, metric).items():
        yield name, plot.heading, _convert_plot(results, plot, plot.title)
    for name, (cells, classes) in chart_data.average_confusions(results).items():
        classes = [escape_control_characters(each) for each in classes]
        chart = MatrixChart(cells, classes, classes, CONFUSION_LABELS, "counts")
        yield f"confusion_{name}", f"Confusion matrix of {name}", chart


def _convert_plot(
    results: ComparisonResults, plot: CurvePlot, y_label: str, band: str = "lowest to highest seed"
) -> VariantCurves:
    curves = [
        (index, results.mark_variant(curve.variant), curve.points)
        for index, curve in plot.bands
        if curve.points
    ]
    return VariantCurves(curves, plot.x_label, y_label, band)
