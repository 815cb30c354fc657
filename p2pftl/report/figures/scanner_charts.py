"""Charts over the days of a scanner: control charts, and the recovery of its model."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from p2pftl.report.charts.control_charts import MAX_LINE_DOTS, ChartLine, ControlChart
from p2pftl.report.charts.day_axis import format_day, list_day_ticks
from p2pftl.report.charts.svg import Scale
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

DASHES = ("-", "--", "-.", ":")
LINE_STYLES: dict[str, dict[str, Any]] = {
    "faint-line": {"color": SKY, "linewidth": 0.6},
    "other-line": {"color": ORANGE, "linestyle": "--"},
}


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


def mark_learning_start(axes: Axes, day: float | None) -> None:
    """Draw a line at the device day on which the learning begins, unless it is the first."""
    low, high = axes.get_xlim()
    if day is not None and low < day < high:
        axes.axvline(day, color="black", lw=0.7, ls=":", label="learning begins")
