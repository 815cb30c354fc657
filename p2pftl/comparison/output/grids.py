"""Render the results of a sweep along a numeric axis and as a grid.

A large grid also has learning curves here, in one drawing for each value of the first axis.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import product

from p2pftl.comparison.analysis.table import ComparisonResults, VariantRow
from p2pftl.comparison.output import charts
from p2pftl.comparison.run_matrix import Variant
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.results.formatting import format_count, format_metric

# names of grid points are long, so they may wrap
GRID_STYLE = (
    "table.verdicts td:first-child { white-space: normal; overflow-wrap: anywhere; min-width:"
    " 160px; }\n"
)
INTERVAL_BAND = "95 % interval"
MAX_CURVES = 12  # more curves in one drawing cannot be distinguished


def render_grid_section(results: ComparisonResults, metric: str, title: str) -> str:
    """Return the section of a sweep over numbers, or over two or more axes; else "".

    Args:
        metric: key of the metric of the curves
        title: title of that metric
    """
    points = _list_points(results)
    if len(points) < 2:
        return ""
    rows = {row.variant: row for row in results.tables[results.headline_metric.key]}
    picture = _draw_number_axis(results)
    if len(points[0].grid_point) == 1:
        return make_tag("section", make_tag("h2", "The grid"), picture) if picture else ""
    text = (
        f"Mean test {results.headline_metric.title} at every point over"
        f" {format_count(len(results.seeds), 'seed')}, with the lowest and the highest seed; a"
        " stronger tint is a higher mean. The tables below show which differences are significant."
    )
    parts = [
        make_tag("h2", "The grid"),
        picture,
        make_tag("p", escape_text(text), class_="hint"),
        _render_grid_table(points, rows),
    ]
    if len(points) > MAX_CURVES:
        parts += [
            make_tag("h3", escape_text(f"Test {title} by round")),
            *_render_grid_curves(results, metric),
        ]
    return make_tag("section", *parts)


def _list_points(results: ComparisonResults) -> list[Variant]:
    """Return the points of the grid that have a finished run."""
    return [row for row in results.variants if row.grid_point and results.runs_by_variant[row.name]]


def _draw_number_axis(results: ComparisonResults) -> str:
    plot = build_number_axis_plot(results)
    if plot is None:
        return ""
    legend = charts.draw_legend({band.variant: index for index, band in plot.bands})
    xs = [x for _, band in plot.bands for x, *_ in band.points]
    drawing = charts.draw_learning_curves(*plot, logarithmic=charts.is_logarithmic(xs))
    caption = make_tag("figcaption", f"Line: mean over the seeds. Band: its {INTERVAL_BAND}.")
    return make_tag(
        "figure", drawing, legend if len(plot.bands) > 1 else "", caption, class_="single"
    )


def build_number_axis_plot(results: ComparisonResults) -> charts.CurvePlot | None:
    """Return the leading metric over the last axis of numbers, such as a fault's size, if any.

    There is a line for each point of the other axes. The band is the 95 % interval.
    """
    points = _list_points(results)
    if len(points) < 2:
        return None
    rows = {row.variant: row for row in results.tables[results.headline_metric.key]}
    keys, values = _list_grid_axes(points)
    axes = [axis for axis in range(len(keys)) if all(map(_is_number, values[axis]))]
    if not axes or len(values[axes[-1]]) < 2:
        return None
    axis = axes[-1]
    lines: dict[str, list[tuple[float, float, float, float]]] = {}
    for point in points:
        row, others = rows[point.name], point.grid_point[:axis] + point.grid_point[axis + 1 :]
        if row.mean is not None:
            low, high = row.interval or (row.mean, row.mean)
            line = lines.setdefault(_format_grid_point(others), [])
            line.append((float(point.grid_point[axis][1]), row.mean, low, high))
    if not lines or len(lines) > MAX_CURVES:
        return None
    bands = [
        (index, charts.CurveBand(name, tuple(sorted(line))))
        for index, (name, line) in enumerate(lines.items())
    ]
    return charts.CurvePlot(f"Test {results.headline_metric.title}", keys[axis], bands)


def _is_number(text: str) -> bool:
    try:
        return math.isfinite(float(text))
    except ValueError:
        return False


def _render_grid_table(points: Sequence[Variant], rows: Mapping[str, VariantRow]) -> str:
    """Return the table: a column for each value of the last axis, lines for the other axes."""
    keys, values = _list_grid_axes(points)
    rows_by_point = {tuple(value for _, value in row.grid_point): rows[row.name] for row in points}
    means = [row.mean for row in rows_by_point.values() if row.mean is not None]
    low, high = min(means, default=0.0), max(means, default=1.0)
    heads = [
        *map(escape_text, keys[:-1]),
        *(f">{escape_text(f'{keys[-1]} {value}')}" for value in values[-1]),
    ]
    lines = []
    for line_point in product(*values[:-1]):
        cells = [
            _render_grid_cell(rows_by_point.get((*line_point, value)), low, high)
            for value in values[-1]
        ]
        lines.append([*map(escape_text, line_point), *cells])
    return make_html_table(heads, lines)


def _render_grid_cell(row: VariantRow | None, low: float, high: float) -> str:
    """Return the mean of a point, on a colour between those for `low` and `high`."""
    if row is None or row.mean is None:
        return ""
    share = (row.mean - low) / (high - low) if high > low else 0.5
    colour = f"rgba(30,120,200,{0.04 + 0.36 * share:.3f})"
    style = f"background:{colour};padding:3px 10px;border-radius:4px"
    cell = make_tag("span", format_metric(row.mean), style=style)
    if len(row.values) > 1:
        cell += make_tag("small", f" {min(row.values):.3f} to {max(row.values):.3f}")
    return cell


def _render_grid_curves(results: ComparisonResults, metric: str) -> list[str]:
    plots = build_grid_plots(results, metric).values()
    colours = {band.variant: index for plot in plots for index, band in plot.bands}
    figures = [make_tag("figure", charts.draw_learning_curves(*plot)) for plot in plots]
    return [charts.draw_legend(colours), make_tag("div", *figures, class_="grid2")]


def build_grid_plots(results: ComparisonResults, metric: str) -> dict[str, charts.CurvePlot]:
    """Return the learning curves of a large grid for each value of its first axis, else {}.

    A colour stands for the same values of the other axes in all of them.
    """
    points = _list_points(results)
    if len(points) <= MAX_CURVES or len(points[0].grid_point) == 1:
        return {}
    keys, values = _list_grid_axes(points)
    other_axes = list(dict.fromkeys(row.grid_point[1:] for row in points))
    plots = {}
    for value in values[0]:
        bands = [
            (other_axes.index(row.grid_point[1:]), _build_point_curve(results, row, metric))
            for row in points
            if row.grid_point[0][1] == value
        ]
        if any(band.points for _, band in bands):
            plots[value] = charts.CurvePlot(f"{keys[0]} {value}", charts.ROUND_AXIS, bands)
    return plots


def _build_point_curve(results: ComparisonResults, row: Variant, metric: str) -> charts.CurveBand:
    return charts.build_curve_band(
        _format_grid_point(row.grid_point[1:]),
        list(results.runs_by_variant[row.name].values()),
        metric,
        lambda evaluation: float(evaluation.round),
    )


def _list_grid_axes(points: Sequence[Variant]) -> tuple[list[str], list[list[str]]]:
    """Return the keys of the axes, and the values of each in the order of the points."""
    keys = [key for key, _ in points[0].grid_point]
    return keys, [
        list(dict.fromkeys(row.grid_point[axis][1] for row in points)) for axis in range(len(keys))
    ]


def _format_grid_point(point: Sequence[tuple[str, str]]) -> str:
    return ", ".join(f"{key} {value}" for key, value in point)
