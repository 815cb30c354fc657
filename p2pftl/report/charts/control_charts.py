"""Charts over device days: control charts with limits and alarms, and lifecycle timelines."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from p2pftl.report.charts.day_axis import format_day, list_day_ticks
from p2pftl.report.charts.svg import Scale, choose_tick_step
from p2pftl.report.html import (
    make_circle,
    make_label,
    make_line,
    make_path,
    make_rect,
    make_svg,
    make_tag,
    make_tooltip,
)

Points = Sequence[tuple[float, float]]
MAX_LINE_POINTS = 400  # of a longer line, only every second, third ... point is drawn
MAX_LINE_DOTS = 250  # a line with more points has no dots
LEFT_MARGIN, RIGHT_MARGIN = 48.0, 62.0


@dataclass(frozen=True)
class ChartLine:
    """A curve of a control chart.

    Attributes:
        points: (device day, value)
        name: written at its end
        dots: whether each value has a dot
        steps: whether a value holds until the next one, instead of a straight line between them
    """

    points: Points
    css_class: str = "mean"
    name: str = ""
    dots: bool = False
    steps: bool = False


@dataclass(frozen=True)
class ControlChart:
    """Content of a control chart.

    Attributes:
        title: written above the chart
        day_range: first and last device day of the x axis
        limits: (value, name) of each dashed limit line
        alarms: (day, value, reason) of each red dot
        quarantined_days: (first, last) day of each shaded period
        learning_start: device day on which the learning began
        axis_min: lowest value that the y axis must show
        area: upper and lower curve of a shaded band
        dated: whether days count from 1970 and are written as dates
        area_names: what the two curves of `area` are
    """

    title: str
    lines: Sequence[ChartLine]
    day_range: tuple[float, float]
    limits: Sequence[tuple[float, str]] = ()
    alarms: Sequence[tuple[float, float, str]] = ()
    quarantined_days: Sequence[tuple[float, float]] = ()
    learning_start: float | None = None
    axis_min: float | None = None
    area: tuple[Points, Points] | None = None
    dated: bool = False
    area_names: tuple[str, str] = ("p90", "p10")


@dataclass(frozen=True)
class TimelineTrack:
    """A row of a lifecycle timeline.

    Attributes:
        name: written at its left
        bars: (first day, last day, CSS class, text)
        ticks: (day, CSS class, text) of each dot
        link: address that the name links to, "" for none
    """

    name: str
    bars: Sequence[tuple[float, float, str, str]] = ()
    ticks: Sequence[tuple[float, str, str]] = field(default_factory=tuple)
    link: str = ""


class ControlChartSvg(str):
    """The SVG text of a control chart, with the content from which `figures` draws it again."""

    content: ControlChart


def draw_control_chart(chart_spec: ControlChart, width: float = 520, height: float = 224) -> str:
    """Draw a control chart; the reason of an alarm is shown while the pointer rests on its dot."""
    top, bottom = 30.0, 38.0
    low, high = _compute_value_range(chart_spec)
    x = Scale(*chart_spec.day_range, LEFT_MARGIN, width - RIGHT_MARGIN)
    y = Scale(low, high, height - bottom, top)
    parts = [make_label(0, 13, chart_spec.title, "chart-title")]
    parts += [
        make_rect(x(a), top, max(1.0, x(b) - x(a)), height - bottom - top, "shut")
        for a, b in chart_spec.quarantined_days
    ]
    parts.append(_draw_day_axes(x, y, height - bottom, chart_spec.dated))
    parts += _mark_learning_start(chart_spec.learning_start, x, top, height - bottom)
    for value, name in chart_spec.limits:
        parts.append(make_line(x.pixel_start, y(value), x.pixel_end, y(value), "limit"))
        parts.append(make_label(x.pixel_end + 5, y(value) + 4, name, "limit-name"))
    if chart_spec.area is not None and chart_spec.area[0]:
        upper, lower = (
            [(x(a), y(b)) for a, b in _thin_points(points)] for points in chart_spec.area
        )
        parts.append(make_path([*upper, *reversed(lower)], "band", closed=True))
    for line in chart_spec.lines:
        parts.append(_draw_chart_line(line, x, y))
    for day, value, reason in chart_spec.alarms:
        tooltip = make_tooltip(f"{format_day(day, chart_spec.dated)}: {reason}")
        parts.append(make_circle(x(day), y(value), 3.4, "alarm", tooltip))
    parts += _label_chart_lines(chart_spec.lines, x, y)
    image = ControlChartSvg(make_svg(width, height, *parts, name=chart_spec.title))
    image.content = chart_spec
    return image


def draw_lifecycle_timeline(
    tracks: Sequence[TimelineTrack],
    day_range: tuple[float, float],
    learning_start: float | None = None,
    width: float = 1060,
    dated: bool = False,
) -> str:
    """Draw rows of bars and dots over device days; a bar that is wide enough contains its text.

    Args:
        tracks: the rows
        day_range: first and last device day
        learning_start: device day on which the learning began
        width: pixels
        dated: whether days count from 1970 and are written as dates
    """
    left = 16.0 + max([len(track.name) for track in tracks] or [0]) * 6.6
    top, pitch = 18.0, 24.0
    bottom = top + pitch * len(tracks)
    x = Scale(*day_range, left, width - 14.0)
    parts = []
    ticks, axis_name = list_day_ticks(x, round(width / 106), dated)
    for tick, label in ticks:
        parts.append(make_line(x(tick), top, x(tick), bottom, "grid"))
        parts.append(make_label(x(tick), bottom + 15, label, "tick", "middle"))
    parts.append(
        make_label((x.pixel_start + x.pixel_end) / 2, bottom + 31, axis_name, "axis-name", "middle")
    )
    for i, track in enumerate(tracks):
        parts.append(_draw_track(track, x, top + pitch * i + 3, pitch - 8, dated))
    parts += _mark_learning_start(learning_start, x, top, bottom)
    return make_svg(
        width, bottom + 36, *parts, name="life of " + ", ".join(track.name for track in tracks[:3])
    )


def _draw_track(track: TimelineTrack, x: Scale, y: float, height: float, dated: bool) -> str:
    name = make_label(x.pixel_start - 8, y + height - 4, track.name, "name", "end")
    parts = [make_tag("a", name, href=track.link) if track.link else name]
    for start, end, kind, text in track.bars:
        width = max(1.0, x(end) - x(start))
        days = f"{format_day(start, dated)} to {format_day(end, dated, unit=False)}"
        inner = [
            make_tooltip(f"{text}, {days}"),
            make_rect(x(start), y, width, height, kind),
        ]
        word = text.split(":")[0]
        if width > 7.0 * len(word) + 8:
            middle = x(start) + width / 2
            inner.append(make_label(middle, y + height - 4.5, word, "in-band", "middle"))
        parts.append(make_tag("g", *inner))
    for day, kind, text in track.ticks:
        tooltip = make_tooltip(f"{format_day(day, dated)}: {text}")
        parts.append(make_circle(x(day), y + height / 2, 4.2, kind, tooltip))
    return make_tag("g", *parts)


def _compute_value_range(chart_spec: ControlChart) -> tuple[float, float]:
    """Return the limits of the y axis, with a margin around the values."""
    values = [value for line in chart_spec.lines for _, value in line.points]
    values += [value for value, _ in chart_spec.limits]
    values += [value for points in chart_spec.area or () for _, value in points]
    if chart_spec.axis_min is not None:
        values.append(chart_spec.axis_min)
    low, high = (min(values), max(values)) if values else (0.0, 1.0)
    margin = 0.06 * (high - low) or 0.5
    return (low if low == chart_spec.axis_min else low - margin), high + margin


def _draw_day_axes(x: Scale, y: Scale, foot: float, dated: bool) -> str:
    parts = []
    step = choose_tick_step((y.high - y.low) / 5)
    digits = max(0, -int(f"{step:e}".partition("e")[2]))
    for tick in y.ticks(5):
        parts.append(make_line(x.pixel_start, y(tick), x.pixel_end, y(tick), "grid"))
        parts.append(
            make_label(
                x.pixel_start - 6,
                y(tick) + 4,
                f"{tick:,.{digits}f}".replace("-0.0", "0.0") if tick else "0",
                "tick",
                "end",
            )
        )
    ticks, axis_name = list_day_ticks(x, 6, dated)
    for tick, label in ticks:
        parts.append(make_line(x(tick), foot, x(tick), foot + 4, "axis"))
        parts.append(make_label(x(tick), foot + 16, label, "tick", "middle"))
    parts.append(make_line(x.pixel_start, foot, x.pixel_end, foot, "axis"))
    parts.append(
        make_label((x.pixel_start + x.pixel_end) / 2, foot + 32, axis_name, "axis-name", "middle")
    )
    return "".join(parts)


def _mark_learning_start(day: float | None, x: Scale, top: float, foot: float) -> list[str]:
    """Mark the day on which the learning begins, unless it is the first day."""
    if not day or not x.low < day < x.high:
        return []
    line = make_line(x(day), top, x(day), foot, "began")
    at, anchor = (x(day) + 3, None) if x(day) + 90 < x.pixel_end else (x(day), "end")
    return [
        make_tag(
            "g",
            make_tooltip("the learning begins"),
            line,
            make_label(at, top - 4, "learning begins", "began-name", anchor),
        )
    ]


def _draw_chart_line(line: ChartLine, x: Scale, y: Scale) -> str:
    points = _thin_points(line.points)
    if not points:
        return ""
    pixels = [(x(day), y(value)) for day, value in points]
    if line.steps:
        corners = [pixels[0]]
        for (_, y_before), (x_next, y_next) in pairwise(pixels):
            corners += [(x_next, y_before), (x_next, y_next)]
        pixels = corners
    parts = [make_path(pixels, f"curve {line.css_class}")]
    if line.dots and len(points) <= MAX_LINE_DOTS:
        parts += [make_circle(a, b, 1.7, f"point {line.css_class}") for a, b in pixels]
    return "".join(parts)


def _label_chart_lines(lines: Sequence[ChartLine], x: Scale, y: Scale) -> list[str]:
    """Write the names at the ends of the curves, moved apart where they would overlap."""
    labels = sorted(
        ((y(line.points[-1][1]), line) for line in lines if line.name and line.points),
        key=lambda item: item[0],
    )
    parts, last = [], -100.0
    for end, line in labels:
        last = max(end, last + 12)
        parts.append(
            make_label(x.pixel_end + 5, last + 4, line.name, f"line-name {line.css_class}")
        )
    return parts


def _thin_points(points: Points) -> Points:
    """Return every n-th point and the last one, so that about MAX_LINE_POINTS remain."""
    if len(points) <= MAX_LINE_POINTS:
        return points
    step = math.ceil(len(points) / MAX_LINE_POINTS)
    return [*points[::step], points[-1]]
