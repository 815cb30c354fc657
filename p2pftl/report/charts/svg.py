"""Charts as inline SVG: curves, dumbbell chart, bars and matrices.

Colours are CSS classes of report.css, so that they follow the light or dark mode of the browser.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from p2pftl.metrics import Metric
from p2pftl.report.html import (
    format_coordinate,
    make_circle,
    make_label,
    make_line,
    make_path,
    make_rect,
    make_svg,
    make_tag,
    make_tooltip,
)
from p2pftl.results.formatting import format_bytes, format_metric
from p2pftl.results.history import CurveBand, Curves

MAX_TWIN_CURVES = 64  # with more twins, only mean and range are drawn


@dataclass(frozen=True)
class Scale:
    """Linear map from values to pixels.

    Attributes:
        pixel_start: coordinate of `low`
        pixel_end: coordinate of `high`
    """

    low: float
    high: float
    pixel_start: float
    pixel_end: float

    def __call__(self, value: float) -> float:
        span = self.high - self.low
        share = (value - self.low) / span if span else 0.5
        return self.pixel_start + share * (self.pixel_end - self.pixel_start)

    def ticks(self, count: int = 5) -> list[float]:
        """Return about `count` round numbers within the range."""
        step = choose_tick_step((self.high - self.low) / max(1, count))
        first = math.ceil(self.low / step - 1e-9)
        return [i * step for i in range(first, math.floor(self.high / step + 1e-9) + 1)]


@dataclass(frozen=True)
class Plot:
    """Content of a chart of curves.

    Attributes:
        title: written above the chart
        x_label: written below the x axis
        bands: mean and range over the twins
        twin_curves: twin -> (x, y) points
        baseline_bands: mean and range of the local-only baseline
        incident_marks: (x, number, text) of incidents
        format_value: converts a y value to text
    """

    title: str
    x_label: str
    bands: Sequence[CurveBand]
    twin_curves: Mapping[str, Sequence[tuple[float, float]]] = field(default_factory=dict)
    baseline_bands: Sequence[CurveBand] = ()
    incident_marks: Sequence[tuple[float, int, str]] = ()
    format_value: Callable[[float], str] = format_metric


def choose_tick_step(raw_step: float) -> float:
    """Round a step up to 1, 2 or 5 times a power of ten."""
    if raw_step <= 0 or not math.isfinite(raw_step):
        return 1.0
    power = 10.0 ** math.floor(math.log10(raw_step))
    return next(factor * power for factor in (1, 2, 5, 10) if factor * power >= raw_step * 0.999)


def draw_curves(plot: Plot, width: float = 520, height: float = 284) -> str:
    """Draw the mean as a bold line, the range as a band, and each twin as a thin line.

    The local-only baseline is dashed. Incidents are numbered at the top.
    """
    left, right, top, bottom = 44.0, 78.0, 40.0, 40.0
    values = [value for band in plot.bands for value in (band.low, band.high)] + [
        band.mean for band in plot.baseline_bands
    ]
    xs = [band.x for band in plot.bands] + [band.x for band in plot.baseline_bands]
    low, high = _round_axis_limits(min(values), max(values))
    x = Scale(min(0.0, min(xs)) if max(xs) > 0 else 0.0, max(xs) or 1.0, left, width - right)
    y = Scale(low, high, height - bottom, top)
    parts = [draw_plot_grid(x, y, plot.x_label), make_label(0, 13, plot.title, "chart-title")]
    label_x = -math.inf
    for at, index, text in plot.incident_marks:
        mark = make_line(x(at), top, x(at), height - bottom, "mark")
        label_x = max(x(at), label_x + 4 + 7 * len(str(index)))  # clear of the number before
        parts.append(
            make_tag(
                "g", make_tooltip(text), mark, make_label(label_x, top - 3, index, "tick", "middle")
            )
        )
    upper = [(x(band.x), y(band.high)) for band in plot.bands]
    lower = [(x(band.x), y(band.low)) for band in reversed(plot.bands)]
    parts.append(make_path([*upper, *lower], "band", closed=True))
    if len(plot.twin_curves) <= MAX_TWIN_CURVES:
        for name, points in plot.twin_curves.items():
            text = f"{name}: {plot.format_value(points[-1][1])} at the end"
            curve = make_path([(x(a), y(b)) for a, b in points], "thin")
            parts.append(make_tag("g", make_tooltip(text), curve))
    if plot.baseline_bands:
        parts.append(make_path([(x(b.x), y(b.mean)) for b in plot.baseline_bands], "other"))
    parts.append(make_path([(x(band.x), y(band.mean)) for band in plot.bands], "mean"))
    if len(plot.bands) <= 80:
        parts += [_draw_hover_dot(band, x, y, plot) for band in plot.bands]
    parts.append(_label_curve_ends(plot, y, width - right + 6))
    return make_svg(width, height, *parts, name=f"{plot.title} by {plot.x_label}")


def extract_twin_curves(points: Curves, x_axis: str) -> dict[str, list[tuple[float, float]]]:
    """Convert the curves of the twins to (x, y) points.

    Args:
        points: twin -> points
        x_axis: "round" or "time"
    """
    curves = {
        twin: {float(point.round) if x_axis == "round" else point.t: point.value for point in line}
        for twin, line in points.items()
    }
    return {twin: sorted(curve.items()) for twin, curve in curves.items() if curve}


def draw_dumbbell_chart(
    rows: Sequence[tuple[str, float | None, float | None]],
    metric: Metric,
    width: float = 520,
) -> str:
    """Draw the score of each twin in the local-only baseline (ring) and with exchange (dot).

    Args:
        rows: (twin, score of the local-only baseline, score with exchange)
        width: pixels
    """
    left = _measure_names(rows)
    right, top, pitch = 58.0, 24.0, 22.0 if len(rows) <= 24 else 16.0
    height = top + pitch * len(rows) + 34
    values = [value for _, a, b in rows for value in (a, b) if value is not None] or [0.0, 1.0]
    x = Scale(*_round_axis_limits(min(values), max(values)), left, width - right)
    parts = [make_label(0, 13, f"Test {metric.title} of each twin", "chart-title")]
    for tick in x.ticks(5):
        parts.append(make_line(x(tick), top, x(tick), height - 30, "grid"))
        parts.append(
            make_label(x(tick), height - 14, f"{tick:g}" if tick else "0", "tick", "middle")
        )
    for i, (name, without, with_) in enumerate(rows):
        y = top + pitch * (i + 0.5)
        inner = [
            make_tooltip(
                f"{name}: {format_metric(without)} local-only, {format_metric(with_)} with exchange"
            ),
            make_label(left - 12, y + 4, name, "name", "end"),
        ]
        if without is not None and with_ is not None:
            kind = "gain" if metric.improvement(without, with_) >= 0 else "loss"
            inner.append(make_line(x(without), y, x(with_), y, kind))
            inner.append(make_label(width - right + 12, y + 4, f"{with_ - without:+.3f}", "value"))
        if without is not None:
            inner.append(make_circle(x(without), y, 4, "ring"))
        if with_ is not None:
            inner.append(make_circle(x(with_), y, 4.5, "dot"))
        parts.append(make_tag("g", *inner))
    return make_svg(
        width, height, *parts, name=f"test {metric.title} of each twin and its local-only baseline"
    )


def draw_traffic_bars(rows: Sequence[tuple[str, float, float]], width: float = 520) -> str:
    """Draw the bytes that each participant sent, the lost part in the warning colour.

    Args:
        rows: (participant, bytes sent, bytes of these that were lost)
        width: pixels
    """
    left = _measure_names(rows)
    right, top, pitch = 74.0, 24.0, 20.0 if len(rows) <= 24 else 16.0
    height = top + pitch * len(rows) + 8
    x = Scale(0.0, max([sent for _, sent, _ in rows] or [1.0]) or 1.0, left, width - right)
    parts = [make_label(0, 13, "Sent by each participant, header included", "chart-title")]
    for i, (name, sent, lost) in enumerate(rows):
        y = top + pitch * i + 2
        delivered = sent - lost
        inner = [
            make_tooltip(f"{name}: {format_bytes(sent)} sent, {format_bytes(lost)} of it lost"),
            make_label(left - 8, y + pitch / 2 + 2, name, "name", "end"),
        ]
        inner.append(make_rect(left, y, max(0.0, x(delivered) - left), pitch - 6, "bar"))
        if lost:
            lost_width = x(sent) - x(delivered)
            inner.append(make_rect(x(delivered), y, lost_width, pitch - 6, "bar-lost"))
        inner.append(make_label(x(sent) + 6, y + pitch / 2 + 2, format_bytes(sent), "value"))
        parts.append(make_tag("g", *inner))
    return make_svg(width, height, *parts, name="bytes sent by each participant")


def draw_matrix(
    cells: Sequence[Sequence[float]],
    column_labels: Sequence[str],
    row_labels: Sequence[str],
    cell_size: float = 44,
    show_shares: bool = False,
    *,
    name: str,
) -> str:
    """Draw a matrix whose cells are tinted by their share of the row.

    Args:
        cells: rows of values
        column_labels: names of the columns; none are drawn if empty
        row_labels: names of the rows; none are drawn if empty
        cell_size: pixels; numbers are drawn in cells of at least 26
        show_shares: write the share of the row instead of the value
        name: what it shows, for screen readers
    """
    left = 8.0 + (max(len(word) for word in row_labels) * 6.4 if row_labels else 0)
    top = 8.0 + (16 if column_labels else 0)
    parts = []
    for j, word in enumerate(column_labels):
        text = _truncate_label(word, cell_size)
        parts.append(make_label(left + cell_size * (j + 0.5), top - 6, text, "tick", "middle"))
    for i, row in enumerate(cells):
        total = sum(row)
        if row_labels:
            parts.append(
                make_label(left - 6, top + cell_size * (i + 0.5) + 4, row_labels[i], "tick", "end")
            )
        for j, value in enumerate(row):
            share = value / total if total else 0.0
            x, y = left + cell_size * j, top + cell_size * i
            box = make_tag(
                "rect",
                x=x,
                y=y,
                width=cell_size - 1.5,
                height=cell_size - 1.5,
                class_="cell",
                fill_opacity=f"{0.04 + 0.9 * share:.2f}",
            )
            shown = f"{share:.2f}" if show_shares else f"{value:.0f}"
            inner = [make_tooltip(f"{shown} ({100 * share:.0f} % of the row)"), box]
            if cell_size >= 26 and (value or not show_shares):
                inner.append(
                    make_label(
                        x + (cell_size - 1.5) / 2,
                        y + cell_size / 2 + 3.5,
                        shown,
                        "on" if share > 0.7 else "off",
                        "middle",
                    )
                )
            parts.append(make_tag("g", *inner))
    return make_svg(
        left + cell_size * len(cells[0]) + 2,
        top + cell_size * len(cells) + 2,
        *parts,
        name=name,
    )


def draw_label_balance(counts: Sequence[int], classes: Sequence[str], width: float = 96) -> str:
    """Draw the numbers of images per class as the parts of one bar."""
    total = sum(counts)
    if not total:
        return ""
    parts, x = [], 0.0
    for i, count in enumerate(counts):
        part = width * count / total
        name = classes[i] if i < len(classes) else f"class {i}"
        box = make_rect(x, 1, max(0.0, part - 1), 11, f"class-{i % 6}")
        parts.append(make_tag("g", make_tooltip(f"{name}: {count}"), box))
        x += part
    return make_tag(
        "svg",
        *parts,
        viewBox=f"0 0 {format_coordinate(width)} 13",
        width=format_coordinate(width),
        height="13",
        role="img",
        aria_label="label balance",
    )


def draw_plot_grid(x: Scale, y: Scale, x_label: str) -> str:
    """Draw the lines of the grid, the x axis, and the numbers of both axes."""
    parts = []
    for tick in y.ticks(5):
        parts.append(make_line(x.pixel_start, y(tick), x.pixel_end, y(tick), "grid"))
        parts.append(make_label(x.pixel_start - 7, y(tick) + 4, f"{tick:g}", "tick", "end"))
    for tick in x.ticks(6):
        parts.append(make_line(x(tick), y.pixel_start, x(tick), y.pixel_start + 4, "axis"))
        parts.append(make_label(x(tick), y.pixel_start + 17, f"{tick:,.6g}", "tick", "middle"))
    parts.append(make_line(x.pixel_start, y.pixel_start, x.pixel_end, y.pixel_start, "axis"))
    parts.append(
        make_label(
            (x.pixel_start + x.pixel_end) / 2, y.pixel_start + 34, x_label, "axis-name", "middle"
        )
    )
    return "".join(parts)


def _measure_names(rows: Sequence[tuple[str, object, object]]) -> float:
    """Return the pixels left of a chart that the names of its rows need, in a phone's type."""
    return max([78.0, *(14 + 7.6 * len(name) for name, *_ in rows)])


def _draw_hover_dot(band: CurveBand, x: Scale, y: Scale, plot: Plot) -> str:
    """Draw an invisible dot that shows the values of a band while the pointer rests on it."""
    text = (
        f"{plot.x_label} {band.x:,.5g}: mean {plot.format_value(band.mean)},"
        f" {plot.format_value(band.low)} to {plot.format_value(band.high)}, twins: {band.twins}"
    )
    return make_circle(x(band.x), y(band.mean), 6, "touch", make_tooltip(text))


def _label_curve_ends(plot: Plot, y: Scale, x: float) -> str:
    """Write the last values of the two mean curves at `x`, at least 32 pixels apart."""
    last = plot.bands[-1].mean
    main_y = y(last)
    parts = [make_label(x, main_y + 4, plot.format_value(last), "end")]
    if plot.baseline_bands:
        baseline_last = plot.baseline_bands[-1].mean
        baseline_y = y(baseline_last)
        if abs(baseline_y - main_y) < 32:
            fits_below = main_y + 32 <= y.pixel_start - 8
            fits_above = main_y - 32 >= y.pixel_end
            below = fits_below and (baseline_y >= main_y or not fits_above)
            baseline_y = main_y + (32 if below else -32)
        parts.append(make_label(x, baseline_y + 4, plot.format_value(baseline_last), "end-other"))
        parts.append(make_label(x, baseline_y + 17, "local-only", "end-name"))
    return "".join(parts)


def _round_axis_limits(low: float, high: float) -> tuple[float, float]:
    """Widen the limits of an axis to round numbers."""
    if high <= low:
        low, high = low - 0.05, high + 0.05
    step = choose_tick_step((high - low) / 5)
    return math.floor(low / step) * step, math.ceil(high / step) * step


def _truncate_label(word: str, cell_size: float) -> str:
    max_length = max(1, int(cell_size / 6.2))
    return word if len(word) <= max_length else word[: max_length - 1] + "…"
