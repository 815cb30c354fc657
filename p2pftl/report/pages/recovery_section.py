"""Render the report section on recovery after a change of scan protocol."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from p2pftl.report.charts.svg import Scale, draw_plot_grid
from p2pftl.report.html import (
    escape_text,
    make_html_table,
    make_label,
    make_line,
    make_path,
    make_rect,
    make_svg,
    make_tag,
)
from p2pftl.report.pages.sections import render_legend
from p2pftl.report.pages.twin_page import render_figure_grid
from p2pftl.results.formatting import format_sentence
from p2pftl.results.history import RunHistory
from p2pftl.results.recovery import Recovery, list_recoveries

WIDTH, HEIGHT = 520, 280  # pixels


def render_recovery_sections(history: RunHistory) -> str:
    """Render a section for each protocol change, or "" without `evaluate.recovery_threshold`."""
    return "".join(_render_recovery(history, recovery) for recovery in list_recoveries(history))


def _render_recovery(history: RunHistory, recovery: Recovery) -> str:
    rows = [
        [f"{day:.1f}", escape_text(format_sentence(text))]
        for day, text in sorted(_list_steps(history, recovery))
    ]
    legend = render_legend(
        ("mean", recovery.twin), ("thin", "the other twins"), ("shut", "model withheld")
    )
    return make_tag(
        "section",
        make_tag("h2", escape_text(f"After the change of {recovery.twin}")),
        make_tag("p", escape_text(format_sentence(recovery.describe()))),
        make_tag(
            "p", "Each twin is tested on images as its scanner makes them that day.", class_="hint"
        ),
        legend,
        render_figure_grid([_draw_recovery(history, recovery)]),
        make_html_table([">day", "what happened"], rows, "facts"),
    )


def list_withheld_spans(history: RunHistory, recovery: Recovery) -> list[tuple[float, float]]:
    """Return the days from the first of a series of withheld rounds to the end of the last."""
    ends = history.round_ends[recovery.twin]
    spans: list[tuple[float, float]] = []
    last_round = None
    for event in history.devices[recovery.twin].withheld_updates:
        end = min((t for t in ends if t >= event.t), default=event.t)
        start = spans.pop()[0] if event.round - 1 == last_round else event.t
        spans.append((start, end))
        last_round = event.round
    day = recovery.to_day
    return [(day(start), day(end)) for start, end in spans if end >= recovery.start]


def _list_steps(history: RunHistory, recovery: Recovery) -> Iterator[tuple[float, str]]:
    """Yield day and text of what happened to the scanner and of what its twin did."""
    for span in history.incident_spans:
        if span.start == recovery.start and recovery.twin in span.twins:
            yield 0.0, span.text
    adaptations = history.devices[recovery.twin].adaptations
    if first := next((event for event in adaptations if event.t >= recovery.start), None):
        yield recovery.to_day(first.t), f"its twin begins to re-learn: {first.reason}"
    for start, end in list_withheld_spans(history, recovery):
        yield start, "it keeps its model out of its neighbours'"
        if end < recovery.to_day(history.round_ends[recovery.twin][-1]):
            yield end, "it comes back, and sends its model again"
    if recovery.days:
        yield recovery.days, "its answers are trustworthy"


def _draw_recovery(history: RunHistory, recovery: Recovery) -> str:
    curves = recovery.recent_curves
    points = [point for curve in curves.values() for point in curve]
    title = f"{recovery.metric.heading} on the test patients"
    x, y, parts = draw_recovery_axes(points, recovery.limit, title, WIDTH, HEIGHT)
    for start, end in list_withheld_spans(history, recovery):
        height = y.pixel_start - y.pixel_end
        parts.append(make_rect(x(start), y.pixel_end, x(end) - x(start), height, "shut"))
    for name, curve in curves.items():
        style = "mean" if name == recovery.twin else "thin"
        parts += [make_path([(x(day), y(value)) for day, value in curve], style)] if curve else []
    return make_svg(WIDTH, HEIGHT, *parts, name=title)


def draw_recovery_axes(
    points: Sequence[tuple[float, float]], limit: float, title: str, width: float, height: float
) -> tuple[Scale, Scale, list[str]]:
    """Draw axes over the days since a change, with the change and the recovery threshold.

    Args:
        points: (day, value) that must fit in
        limit: worst value that is trustworthy
        title: written above the chart
        width, height: pixels

    Returns:
        The scales of days and values, and the parts of the drawing.
    """
    days, values = [0.0, *(day for day, _ in points)], [0.0, limit, *(value for _, value in points)]
    x = Scale(min(days), max(days), 30, width - 12)
    y = Scale(min(values), 1.05 * max(values), height - 40, 28)
    parts = [
        draw_plot_grid(x, y, "days since the change"),
        make_label(0, 13, title, "chart-title"),
        make_line(x(0), y.pixel_start, x(0), y.pixel_end, "began"),
        make_line(x.pixel_start, y(limit), x.pixel_end, y(limit), "limit"),
        make_label(x.pixel_start + 2, y(limit) - 5, "recovery threshold", "limit-name"),
    ]
    return x, y, parts
