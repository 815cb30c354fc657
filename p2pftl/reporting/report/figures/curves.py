"""Draw learning curves as line charts."""

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from p2pftl.reporting.report.figures.figure import (
    BLUE,
    COLUMN_WIDTH,
    GREEN,
    GREY,
    PALE,
    VERMILION,
)
from p2pftl.reporting.results.history import CurveBand

if TYPE_CHECKING:
    from matplotlib.axes import Axes

MAX_TWIN_CURVES = 16  # with more twins, only mean and range are drawn
MAX_MARKERS = 12  # a curve of more points has no markers
DASHES = ("-", "--", "-.", ":")
X_COLUMNS = {"virtual time, s": "virtual_seconds", "MB sent by all together": "megabytes_sent"}


@dataclass(frozen=True)
class CurveChart:
    """Learning curves of the twins, with their mean, their range and the baseline means.

    Attributes:
        twin_curves: twin -> (x, y) points
        incident_marks: (x, number) of incidents
    """

    y_label: str
    x_label: str
    bands: Sequence[CurveBand]
    twin_curves: Mapping[str, Sequence[tuple[float, float]]] = field(default_factory=dict)
    baseline_bands: Sequence[CurveBand] = ()
    incident_marks: Sequence[tuple[float, int]] = ()
    no_transfer_bands: Sequence[CurveBand] = ()
    mean_label: str = "mean of the twins"
    size = (COLUMN_WIDTH, 54.0)

    def list_rows(self) -> Iterator[Sequence[object]]:
        x_column = X_COLUMNS.get(self.x_label, self.x_label)
        yield "series", x_column, "value", "lowest", "highest", "twins"
        means = {
            "mean": self.bands,
            "local-only baseline": self.baseline_bands,
            "without transfer": self.no_transfer_bands,
        }
        for series, bands in means.items():
            for band in bands:
                yield series, band.x, band.mean, band.low, band.high, band.twins
        for twin, points in self.twin_curves.items():
            for x, value in points:
                yield twin, x, value, None, None, None

    def draw(self, axes: Axes) -> None:
        from matplotlib.ticker import MaxNLocator

        xs = [band.x for band in self.bands]
        lows = [band.low for band in self.bands]
        highs = [band.high for band in self.bands]
        means = (
            (self.bands, self.mean_label, BLUE, "-", "o"),
            (self.baseline_bands, "local-only baseline", VERMILION, "--", "s"),
            (self.no_transfer_bands, "without transfer", GREEN, "-.", "^"),
        )
        for bands, label, colour, dashes, marker in means:
            if bands:
                marker = marker if len(xs) <= MAX_MARKERS else ""
                line = [band.x for band in bands], [band.mean for band in bands]
                axes.plot(*line, c=colour, ls=dashes, marker=marker, ms=2.5, label=label, zorder=3)
        # Shade the range over the twins. A single x value has no area, so it gets a thick line.
        if lows != highs and len(xs) > 1:
            axes.fill_between(xs, lows, highs, color=PALE, lw=0, label="lowest to highest")
        elif lows != highs:
            axes.vlines(xs, lows, highs, color=PALE, lw=6, label="lowest to highest", zorder=1)
        if lows != highs and len(self.twin_curves) <= MAX_TWIN_CURVES:
            for points in self.twin_curves.values():
                marker = "_" if len(points) == 1 else ""
                line = [x for x, _ in points], [value for _, value in points]
                axes.plot(*line, c=BLUE, alpha=0.4, lw=0.4, marker=marker, label="each twin")
        axes.set(xlabel=self.x_label, ylabel=textwrap.fill(self.y_label, 28))
        axes.grid(axis="y")
        axes.set_xlim(left=0)
        if self.x_label == "round":
            axes.xaxis.set_major_locator(MaxNLocator(7, steps=[1, 2, 5, 10], integer=True))
        mark_incidents(axes, self.incident_marks)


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
