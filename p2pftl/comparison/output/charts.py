"""Draw learning curves with bands over seeds, and means with confidence intervals.

Colours are CSS variables of the report.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

from p2pftl.comparison.analysis.run_results import Evaluation, RunResult
from p2pftl.comparison.analysis.table import VariantRow
from p2pftl.report.charts.svg import Scale, choose_tick_step
from p2pftl.report.html import (
    escape_text,
    make_label,
    make_path_data,
    make_svg,
    make_tag,
    make_tooltip,
)
from p2pftl.results.formatting import format_metric

COLOUR_COUNT = 6
ROUND_AXIS = "round"
MAX_CURVE_POINTS = 120
DASH_PATTERNS = ("", "7 3", "2 3")


@dataclass(frozen=True)
class CurveBand:
    """Learning curve of a variant over all seeds.

    Attributes:
        points: x, mean, lowest and highest value over the seeds
    """

    variant: str
    points: tuple[tuple[float, float, float, float], ...]


class CurvePlot(NamedTuple):
    """Content of a chart of curves: its title, its x axis, and each curve with its colour index."""

    title: str
    x_label: str
    bands: Sequence[tuple[int, CurveBand]]

    @property
    def heading(self) -> str:
        return f"{self.title} by {self.x_label}"


class LogScale(Scale):
    """Logarithmic map from positive values to pixels."""

    def __call__(self, value: float) -> float:
        share = math.log(value / self.low) / math.log(self.high / self.low)
        return self.pixel_start + share * (self.pixel_end - self.pixel_start)

    def ticks(self, count: int = 5) -> list[float]:
        """Return at most about `count` powers of ten within the range."""
        first, last = math.ceil(math.log10(self.low)), math.floor(math.log10(self.high))
        return [10.0**power for power in range(first, last + 1, 1 + (last - first) // count)]


def is_logarithmic(values: Sequence[float]) -> bool:
    """Return whether the values of a sweep need a logarithmic axis, as learning rates do."""
    return 0 < min(values) <= max(values) / 100


def build_curve_band(
    variant: str, runs: Sequence[RunResult], metric: str, get_x: Callable[[Evaluation], float]
) -> CurveBand:
    """Combine the learning curves of several seeds.

    At each x, the last value of every seed counts. The band begins where all seeds have a value.

    Args:
        metric: key of the metric
        get_x: function that returns the x coordinate of an evaluation
    """
    curves = [
        sorted((get_x(item), item.round, item.value) for item in run.evaluations.get(metric, ()))
        for run in runs
    ]
    curves = [curve for curve in curves if curve]
    if not curves:
        return CurveBand(variant, ())
    xs = sorted({x for curve in curves for x, _, _ in curve})
    first = max(curve[0][0] for curve in curves)
    if len(xs) > MAX_CURVE_POINTS:
        step_count = MAX_CURVE_POINTS - 1
        xs = [first + (xs[-1] - first) * i / step_count for i in range(MAX_CURVE_POINTS)]
    points = []
    for x in xs:
        if x < first:
            continue
        values = [
            curve[bisect_right(curve, x + 1e-9, key=lambda point: point[0]) - 1][2]
            for curve in curves
        ]
        points.append((x, fmean(values), min(values), max(values)))
    return CurveBand(variant, tuple(points))


def format_stroke_style(index: int) -> str:
    """Return the CSS for colour and dashes of the variant with this index."""
    dash = DASH_PATTERNS[index // COLOUR_COUNT % len(DASH_PATTERNS)]
    return f"stroke:var(--c{index % COLOUR_COUNT})" + (f";stroke-dasharray:{dash}" if dash else "")


def draw_learning_curves(
    name: str,
    x_label: str,
    bands: Sequence[tuple[int, CurveBand]],
    width: float = 520,
    height: float = 300,
    *,
    logarithmic: bool = False,
) -> str:
    """Draw the mean over the seeds as a line, and the range from lowest to highest as a band.

    A variant with a single x (it sent no bytes) is a horizontal line.

    Args:
        name: title of the metric
        bands: colour index and curve of each variant
        width: width of the drawing in pixels
        height: height of the drawing in pixels
        logarithmic: whether the x axis is
    """
    left, right, top, bottom = 44.0, 16.0, 28.0, 40.0
    drawn = [(index, band) for index, band in bands if band.points]
    points = [point for _, band in drawn for point in band.points]
    xs = [x for x, _, _, _ in points]
    low, high = _round_axis_limits([value for point in points for value in point[2:]])
    first = 1.0 if x_label == ROUND_AXIS else min(0.0, *xs)
    x_scale = Scale(first, max(xs) if any(xs) else 1.0, left, width - right)
    if logarithmic:
        x_scale = LogScale(min(xs), max(xs), left, width - right)
    y_scale = Scale(low, high, height - bottom, top)
    title = f"{name} by {x_label}"
    parts = [
        _draw_curve_axes(x_scale, y_scale, x_label),
        make_label(0, 13, title, "chart-title"),
    ]
    for index, band in drawn:
        if len(band.points) > 1:
            upper = [(x_scale(x), y_scale(highest)) for x, _, _, highest in band.points]
            lower = [(x_scale(x), y_scale(lowest)) for x, _, lowest, _ in reversed(band.points)]
            style = f"fill:var(--c{index % COLOUR_COUNT});opacity:.13"
            parts.append(make_tag("path", d=make_path_data([*upper, *lower]) + "Z", style=style))
    for index, band in drawn:  # all lines are above all bands
        line = [(x_scale(x), y_scale(mean)) for x, mean, _, _ in band.points]
        if len(line) == 1:
            line = [(left, line[0][1]), (width - right, line[0][1])]
        tooltip = make_tooltip(f"{band.variant}: {format_metric(band.points[-1][1])} at the end")
        stroke = format_stroke_style(index)
        style = f"fill:none;stroke-width:2.2;stroke-linejoin:round;{stroke}"
        parts.append(make_tag("g", tooltip, make_tag("path", d=make_path_data(line), style=style)))
    return make_svg(width, height, *parts, name=title)


def draw_means_chart(name: str, rows: Sequence[tuple[int, VariantRow]], width: float = 520) -> str:
    """Draw one line per variant: each seed as a ring, the mean as a dot, its interval as a bar.

    Args:
        rows: colour index and results of each variant
        width: width of the drawing in pixels
    """
    longest = max((len(row.variant) for _, row in rows), default=0)
    left, right, top, pitch = min(300.0, 18 + 7.6 * longest), 54.0, 26.0, 26.0
    drawn = [(index, row) for index, row in rows if row.values]
    height = top + pitch * len(drawn) + 32
    values = [value for _, row in drawn for value in (*row.values, *(row.interval or ()))]
    x = Scale(*_round_axis_limits(values), left, width - right)
    parts = [make_label(0, 13, name, "chart-title")]
    for tick in x.ticks(5):
        parts.append(
            make_tag("line", x1=x(tick), x2=x(tick), y1=top, y2=height - 30, class_="grid")
        )
        parts.append(
            make_label(x(tick), height - 14, f"{tick:g}" if tick else "0", "tick", "middle")
        )
    for line, (index, row) in enumerate(drawn):
        y, mean = top + pitch * (line + 0.5), fmean(row.values)
        colour = f"var(--c{index % COLOUR_COUNT})"
        seeds = ", ".join(map(format_metric, row.values))
        ring = f"fill:none;opacity:.7;stroke:{colour}"
        marks = [
            make_tooltip(f"{row.variant}: mean {format_metric(mean)}, seeds {seeds}"),
            make_label(left - 12, y + 4, _shorten_label(row.variant, left - 16), "name", "end"),
            *(make_tag("circle", cx=x(value), cy=y, r=3.2, style=ring) for value in row.values),
        ]
        if row.interval:
            low, high = row.interval
            bar = f"stroke-width:2.4;stroke:{colour}"
            marks.append(make_tag("line", x1=x(low), x2=x(high), y1=y, y2=y, style=bar))
        marks += [
            make_tag("circle", cx=x(mean), cy=y, r=5, style=f"fill:{colour}"),
            make_label(width - right + 12, y + 4, format_metric(mean), "value"),
        ]
        parts.append(make_tag("g", *marks))
    return make_svg(width, height, *parts, name=name)


def draw_legend(names: Mapping[str, int]) -> str:
    """Draw the line style of each variant; `names` holds their colour indices."""
    items = []
    for name, index in names.items():
        line = make_tag(
            "path", d="M0 6L26 6", style=f"fill:none;stroke-width:2.6;{format_stroke_style(index)}"
        )
        mark = make_tag(
            "svg",
            line,
            viewBox="0 0 26 12",
            width="26",
            height="12",
            style="width:26px;display:inline-block",
            aria_hidden="true",
        )
        items.append(make_tag("span", mark, escape_text(name)))
    return make_tag("p", *items, class_="legend")


def _draw_curve_axes(x: Scale, y: Scale, x_label: str) -> str:
    left, right, bottom = x.pixel_start, x.pixel_end, y.pixel_start
    parts = []
    for tick in y.ticks(8):
        parts += [
            make_tag("line", x1=left, x2=right, y1=y(tick), y2=y(tick), class_="grid"),
            make_label(left - 7, y(tick) + 4, f"{tick:.3g}", "tick", "end"),
        ]
    for tick in x.ticks(6):
        if x_label == ROUND_AXIS and tick % 1:
            continue
        text = f"{tick:,.6g}" if abs(tick) > 1e-12 else "0"
        parts += [
            make_tag("line", x1=x(tick), x2=x(tick), y1=bottom, y2=bottom + 4, class_="axis"),
            make_label(x(tick), bottom + 17, text, "tick", "middle"),
        ]
    parts += [
        make_tag("line", x1=left, x2=right, y1=bottom, y2=bottom, class_="axis"),
        make_label((left + right) / 2, bottom + 34, x_label, "axis-name", "middle"),
    ]
    return "".join(parts)


def _round_axis_limits(values: Sequence[float]) -> tuple[float, float]:
    """Return round numbers below and above all values."""
    low, high = min(values, default=0.0), max(values, default=1.0)
    if high - low < 1e-9:
        low, high = low - 0.05, high + 0.05
    step = choose_tick_step((high - low) / 5)
    return step * math.floor(low / step) - 0.2 * step, step * math.ceil(high / step)


def _shorten_label(text: str, width: float) -> str:
    """Cut out the middle of a text that is wider than `width` pixels.

    Names of grid points differ at both ends.
    """
    length = max(3, int(width / 7.5))
    if len(text) <= length:
        return text
    return f"{text[: length - length // 2 - 1]}…{text[-(length // 2) :]}"
