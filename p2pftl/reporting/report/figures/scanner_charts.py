"""Draw control charts of a scanner's measurements over time.

Time is measured in device days for a simulated scanner, and in days since 1970 for a real scanner
(`dated`).
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from p2pftl.reporting.report.figures.figure import COLUMN_WIDTH, PALE, PALETTE, SKY, VERMILION

if TYPE_CHECKING:
    from matplotlib.axes import Axes

Points = Sequence[tuple[float, float]]
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
# Range of days that are formatted as dates. A wrong scanner clock can give days outside it.
FIRST_DAY = -350_000
LAST_DAY = 2_500_000
MAX_DOTS = 120  # a line with more points has no dots
MAX_NAMED_LINES = 8
DASHES = ("-", "--", "-.", ":")
SHADE: dict[str, Any] = {"color": VERMILION, "alpha": 0.16, "lw": 0}


@dataclass(frozen=True)
class ControlChart:
    """Chart of a scanner's measurements over time, with their limits and alarms.

    Attributes:
        lines: name -> (day, value) points. A single line named "value" has no legend entry.
        limits: (value, name) of each dashed line
        alarms: (day, value, reason) of each marked point
        scatter: name of the line of raw daily values, drawn thinly beside a smoothed line
        band: name -> points of the lower and the upper edge of a band
        from_zero: whether the y axis must show 0
        steps: whether a value holds until the next one
        doubtful_days: first and last day of each period whose images are in doubt
        learning_start: day on which the learning began
    """

    y_label: str
    lines: Mapping[str, Points]
    limits: Sequence[tuple[float, str]] = ()
    alarms: Sequence[tuple[float, float, str]] = ()
    alarm_label: str = "alarm"
    scatter: str = ""
    band: Mapping[str, Points] = field(default_factory=dict)
    from_zero: bool = False
    steps: bool = False
    doubtful_days: Points = ()
    learning_start: float | None = None
    dated: bool = False
    size = (COLUMN_WIDTH, 46.0)

    def list_rows(self) -> Iterator[Sequence[object]]:
        when = partial(format_day_as_date, dated=self.dated)
        start = "time" if self.dated else "device_day"
        end = "until" if self.dated else "until_day"
        yield "series", start, "value", end, "remark"
        for name, points in {**self.lines, **self.band}.items():
            for day, value in points:
                yield name, when(day), value, None, None
        for value, name in self.limits:
            yield "limit", None, value, None, name
        for day, value, reason in self.alarms:
            yield self.alarm_label, when(day), value, None, reason
        for first, last in self.doubtful_days:
            yield "images in doubt", when(first), None, when(last), None

    def draw(self, axes: Axes) -> None:
        self._draw_lines(axes)
        if self.band:
            lower, upper = self.band.values()
            outline = zip(*lower, *reversed(upper), strict=True)
            axes.fill(*outline, color=PALE, lw=0, label=" to ".join(self.band))
        for value, name in self.limits:
            axes.axhline(value, color=VERMILION, lw=0.7, ls="--", label="limit")
            beside = axes.get_yaxis_transform()
            axes.text(1.01, value, name, transform=beside, va="center")
        if self.alarms:
            days, values, _ = zip(*self.alarms, strict=True)
            axes.plot(days, values, "D", color=VERMILION, ms=3, label=self.alarm_label)
        if self.from_zero:
            axes.update_datalim([(axes.dataLim.x0, 0.0)])
        axes.margins(0.02, 0.07)
        axes.set(xlabel="device day", ylabel=self.y_label, xlim=axes.get_xlim())
        for start, end in self.doubtful_days:
            axes.axvspan(start, end, label="images in doubt", **SHADE)
        axes.grid(axis="y")
        finish_day_axis(axes, self.learning_start, self.dated)

    def _draw_lines(self, axes: Axes) -> None:
        is_named = len(self.lines) + len(self.band) > 1 or "value" not in self.lines
        plain = [name for name in self.lines if name != self.scatter]
        for name, points in self.lines.items():
            style: dict[str, Any] = {"color": SKY, "lw": 0.6}
            if name in plain:
                index = plain.index(name)
                style = {"color": PALETTE[index % 5], "ls": DASHES[index % 4], "lw": 1.1}
            has_dots = name == self.scatter or (len(self.lines) == 1 and not self.steps)
            axes.plot(
                [day for day, _ in points],
                [value for _, value in points],
                drawstyle="steps-post" if self.steps else "default",
                marker="." if has_dots and len(points) <= MAX_DOTS else "",
                markersize=2.5,
                label=f" {name}" if is_named and len(plain) <= MAX_NAMED_LINES else "",
                **style,
            )


def format_day_as_date(day: float, dated: bool) -> float | str:
    """Format a real scanner's day as date and time, or return a simulated day unchanged."""
    is_date = dated and FIRST_DAY < day < LAST_DAY
    return f"{_convert_to_time(day):%Y-%m-%d %H:%M}" if is_date else day


def finish_day_axis(axes: Axes, learning_start: float | None, dated: bool) -> None:
    """Mark the start of training on the x axis, and label the axis with dates if `dated`.

    The axis limits must be final.
    """
    low, high = axes.get_xlim()
    if learning_start and low < learning_start < high:
        axes.axvline(learning_start, color="black", lw=0.7, ls=":", label="learning begins")
    if not dated:
        return
    if low < FIRST_DAY or high > LAST_DAY:
        axes.set_xlabel("days since 1970")
        return
    from matplotlib import dates

    inches = round(axes.figure.bbox.width / axes.figure.dpi)
    locator: Any = dates.AutoDateLocator(UTC, 2, inches + 2, interval_multiples=False)  # type: ignore[no-untyped-call]
    formats = ["%Y", "%b", "%d %b", "%H:%M", "%H:%M", "%H:%M:%S"]
    starts = ["", "%Y", "%d %b", "%d %b", "%H:%M", "%H:%M"]  # of a year, a month, a day ...
    formatter: Any = dates.ConciseDateFormatter(locator, UTC, formats, zero_formats=starts)  # type: ignore[no-untyped-call]
    first = _convert_to_time(low)
    last = _convert_to_time(high)
    ticks = locator.tick_values(first, last)
    shift = dates.date2num(EPOCH)  # type: ignore[no-untyped-call]  # users can change the epoch
    axes.set_xticks(ticks - shift, formatter.format_ticks(ticks))
    years = f"{first.year}" if first.year == last.year else f"{first.year} to {last.year}"
    axes.set(xlim=(low, high), xlabel=years)


def _convert_to_time(day: float) -> datetime:
    return EPOCH + timedelta(seconds=round(86400 * day))
