"""Line charts: learning curves, and the control charts of a scanner."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from p2pftl.report.charts.control_charts import MAX_LINE_DOTS, ChartLine, ControlChart
from p2pftl.report.charts.day_axis import format_day, list_day_ticks
from p2pftl.report.charts.svg import MAX_TWIN_CURVES, Plot, Scale
from p2pftl.report.figures.figure import (
    BLUE,
    COLUMN_WIDTH,
    GREY,
    ORANGE,
    PALE,
    PALETTE,
    SKY,
    VERMILION,
)
from p2pftl.results.recovery import Recovery

if TYPE_CHECKING:
    from matplotlib.axes import Axes

MAX_MARKERS = 12  # a curve of more points has no markers
DASHES = ("-", "--", "-.", ":")
X_COLUMNS = {"virtual time, s": "virtual_seconds", "MB sent by all together": "megabytes_sent"}
LINE_STYLES: dict[str, dict[str, Any]] = {
    "faint-line": {"color": SKY, "linewidth": 0.6},
    "other-line": {"color": ORANGE, "linestyle": "--"},
}


@dataclass(frozen=True)
class CurveChart:
    """Mean, range and single curves of the twins, and the mean of the local-only baseline.

    Attributes:
        plot: the curves; its title is written at the y axis
    """

    plot: Plot
    size = (COLUMN_WIDTH, 54.0)

    def list_rows(self) -> Iterator[Sequence[object]]:
        plot = self.plot
        x_column = X_COLUMNS.get(plot.x_label, plot.x_label)
        yield "series", x_column, "value", "lowest", "highest", "twins"
        for series, bands in (("mean", plot.bands), ("local-only baseline", plot.baseline_bands)):
            for band in bands:
                yield series, band.x, band.mean, band.low, band.high, band.twins
        for twin, points in plot.twin_curves.items():
            for x, value in points:
                yield twin, x, value, None, None, None

    def draw(self, axes: Axes) -> None:
        from matplotlib.ticker import MaxNLocator

        plot = self.plot
        xs = [band.x for band in plot.bands]
        lows, highs = [band.low for band in plot.bands], [band.high for band in plot.bands]
        means = (
            (plot.bands, "mean of the twins", BLUE, "-", "o"),
            (plot.baseline_bands, "local-only baseline", VERMILION, "--", "s"),
        )
        for bands, label, colour, dashes, marker in means:
            if bands:
                marker = marker if len(xs) <= MAX_MARKERS else ""
                line = [band.x for band in bands], [band.mean for band in bands]
                axes.plot(*line, c=colour, ls=dashes, marker=marker, ms=2.5, label=label, zorder=3)
        if len(xs) > 1:
            axes.fill_between(xs, lows, highs, color=PALE, lw=0, label="lowest to highest")
        else:
            axes.vlines(xs, lows, highs, color=PALE, lw=6, label="lowest to highest", zorder=1)
        if len(plot.twin_curves) <= MAX_TWIN_CURVES:
            alpha = 0.4 if len(plot.twin_curves) <= 16 else 0.15
            for points in plot.twin_curves.values():
                marker = "_" if len(points) == 1 else ""
                line = [x for x, _ in points], [value for _, value in points]
                axes.plot(*line, c=BLUE, alpha=alpha, lw=0.4, marker=marker, label="each twin")
        axes.set(xlabel=plot.x_label, ylabel=textwrap.fill(plot.title, 28))
        axes.grid(axis="y")
        axes.set_xlim(left=0)
        if plot.x_label == "round":
            axes.xaxis.set_major_locator(MaxNLocator(7, steps=[1, 2, 5, 10], integer=True))
        mark_incidents(axes, [(at, number) for at, number, _ in plot.incident_marks])


@dataclass(frozen=True)
class ScannerChart:
    """A control chart of a scanner, over device days.

    Attributes:
        alarm_label: what its marked points mean
        protocol: written below its title
    """

    content: ControlChart
    alarm_label: str
    protocol: str = ""
    size = (COLUMN_WIDTH, 54.0)

    def list_rows(self) -> Iterator[Sequence[object]]:
        content = self.content
        when = partial(convert_day, dated=content.dated)
        start, end = ("time", "until") if content.dated else ("device_day", "until_day")
        yield "series", start, "value", end, "remark"
        unnamed = "line {}" if len(content.lines) > 1 else "value"
        series = [
            (self._name_line(line) or unnamed.format(number), line.points)
            for number, line in enumerate(content.lines, 1)
        ]
        series += zip(content.area_names, content.area or (), strict=False)
        for name, points in series:
            for day, value in points:
                yield name, when(day), value, None, None
        for value, name in content.limits:
            yield "limit", None, value, None, name
        for day, value, reason in content.alarms:
            yield self.alarm_label, when(day), value, None, reason
        for first, last in content.quarantined_days:
            yield self._name_quarantine(), when(first), None, when(last), None

    def draw(self, axes: Axes) -> None:
        content = self.content
        for index, line in enumerate(content.lines):
            style: dict[str, Any] = {"color": BLUE, "linewidth": 1.0}
            style |= LINE_STYLES.get(line.css_class, {})
            if line.css_class.startswith("colour-"):
                style |= {"color": PALETTE[index % 6], "linestyle": DASHES[index % len(DASHES)]}
            axes.plot(
                [day for day, _ in line.points],
                [value for _, value in line.points],
                drawstyle="steps-post" if line.steps else "default",
                marker="." if line.dots and len(line.points) <= MAX_LINE_DOTS else "",
                markersize=2.5,
                label=self._name_line(line),
                **style,
            )
        if content.area:
            upper, lower = content.area
            outline = zip(*upper, *reversed(lower), strict=True)
            axes.fill(*outline, color=PALE, lw=0, label=" to ".join(content.area_names[::-1]))
        for value, _ in content.limits:
            axes.axhline(value, color=GREY, lw=0.6, ls="--", label="limit")
        if content.limits:
            names = axes.secondary_yaxis("right")
            names.set_ticks(*zip(*content.limits, strict=True))
            names.spines["right"].set_visible(False)
            names.tick_params(length=0, labelcolor=GREY)
        if content.alarms:
            days, values, _ = zip(*content.alarms, strict=True)
            axes.plot(days, values, "D", color=VERMILION, ms=2.8, label=self.alarm_label)
        for start, end in content.quarantined_days:
            axes.axvspan(start, end, color=ORANGE, alpha=0.2, lw=0, label=self._name_quarantine())
        title = "\n".join(textwrap.wrap(content.title, 45) + textwrap.wrap(self.protocol, 45))
        axes.set(xlabel="device day", xlim=content.day_range, title=title)
        if content.dated:
            label_dates(axes)
        axes.grid(axis="y")
        if content.axis_min is not None:
            axes.update_datalim([(content.day_range[0], content.axis_min)])
            axes.autoscale(axis="y")
        mark_learning_start(axes, content.learning_start)

    def _name_quarantine(self) -> str:
        return "images in doubt" if self.content.dated else "images left out"

    def _name_line(self, line: ChartLine) -> str:
        """Return the name of a line; daily values beside their average have none on the page."""
        if not line.name and any(each.css_class == "faint-line" for each in self.content.lines):
            return "daily" if line.css_class == "faint-line" else "EWMA"
        return line.name


@dataclass(frozen=True)
class RecoveryChart:
    """The leading metric of the twins in the days around the change of a scanner.

    Attributes:
        recovery: the curves and the recovery threshold
        withheld: first and last day of each period in which the twin withheld its model
    """

    recovery: Recovery
    withheld: Sequence[tuple[float, float]]
    size = (COLUMN_WIDTH, 54.0)

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield "series", "days_since_change", "value", "until_day"
        for twin, curve in self.recovery.recent_curves.items():
            for day, value in curve:
                yield twin, day, value, None
        yield "recovery threshold", None, self.recovery.limit, None
        for start, end in self.withheld:
            yield "model withheld", start, None, end

    def draw(self, axes: Axes) -> None:
        recovery = self.recovery
        for twin, curve in recovery.recent_curves.items():
            line = [day for day, _ in curve], [value for _, value in curve]
            if twin == recovery.twin:
                axes.plot(*line, c=BLUE, label=f" {twin}", zorder=3)
            else:
                axes.plot(*line, c=SKY, lw=0.6, label="the other twins")
        axes.axhline(recovery.limit, color=GREY, lw=0.7, ls="--", label="recovery threshold")
        axes.axvline(0, color="black", lw=0.7, ls=":", label="the change")
        for start, end in self.withheld:
            axes.axvspan(start, end, color=ORANGE, alpha=0.2, lw=0, label="model withheld")
        y_label = textwrap.fill(f"Test {recovery.metric.title}", 28)
        axes.set(xlabel="days since the change", ylabel=y_label)
        axes.grid(axis="y")


def convert_day(day: float, dated: bool) -> float | str:
    """Return a day for a table: a device day as it is, one of a real scanner as date and time."""
    minutes = min(1439, round(day % 1 * 1440))
    return f"{format_day(day, dated)} {minutes // 60:02d}:{minutes % 60:02d}" if dated else day


def label_dates(axes: Axes) -> None:
    """Write dates at an x axis of days since 1970, whose limits are final."""
    count = 1 + round(axes.figure.bbox.width / axes.figure.dpi)  # inches
    ticks, years = list_day_ticks(Scale(*axes.get_xlim(), 0, 1), count, dated=True)
    axes.set_xticks([day for day, _ in ticks], [label for _, label in ticks])
    axes.set_xlabel(years)


def mark_incidents(axes: Axes, incidents: Sequence[tuple[float, int]]) -> None:
    """Draw a line at the start of each incident, with its number on top.

    Args:
        axes: axes over virtual time, whose limits are final
        incidents: (virtual seconds, number), in order of time
    """
    low, high = axes.get_xlim()
    gap = 0.25 * (high - low) / axes.figure.bbox.width * axes.figure.dpi  # a quarter of an inch
    groups: list[tuple[float, list[int]]] = []  # numbers that would overlap are written as one
    for at, number in incidents:
        if low <= at <= high:
            axes.axvline(at, color=GREY, lw=0.6, ls=":", label="incident, numbered")
            if not groups or at - groups[-1][0] > gap:
                groups.append((at, []))
            groups[-1][1].append(number)
    for at, (first, *others) in groups:
        text = f"{first}–{others[-1]}" if others else str(first)
        above = axes.get_xaxis_transform()
        axes.annotate(text, (at, 1), (0, 2), above, "offset points", ha="center", size=7, c=GREY)


def mark_learning_start(axes: Axes, day: float | None) -> None:
    """Draw a line at the device day on which the learning begins, unless it is the first."""
    low, high = axes.get_xlim()
    if day is not None and low < day < high:
        axes.axvline(day, color="black", lw=0.7, ls=":", label="learning begins")
