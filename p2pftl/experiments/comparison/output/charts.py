"""Draw the two kinds of chart that only comparisons have: curves and means of variants."""

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from p2pftl.reporting.report.figures.curves import DASHES, MAX_MARKERS
from p2pftl.reporting.report.figures.figure import COLUMN_WIDTH, GREY, PAGE_WIDTH, PALETTE
from p2pftl.reporting.report.figures.rows import compute_height, label_rows

if TYPE_CHECKING:
    from matplotlib.axes import Axes

COLOUR_COUNT = 6  # yellow is too pale for a line
MARKERS = "osD^vP"
MAX_COLUMN_NAME = 26  # characters; a chart with longer names of variants is as wide as the page
ROUND_AXIS = "round"
INTERVAL_BAND = "95 % interval"
RANGE_BAND = "lowest to highest seed"


@dataclass(frozen=True)
class VariantCurves:
    """A line chart with one curve and uncertainty band per variant.

    Attributes:
        curves: colour index, name, and points (x, mean, low, high)
        band_label: legend label of the band between low and high
        is_gain: whether y is a gain and x a number of patients. The chart then marks 0, has a
            logarithmic x axis, and shows the intervals as bars, since a curve may be one point
    """

    curves: Sequence[tuple[int, str, Sequence[Sequence[float]]]]
    x_label: str
    y_label: str
    band_label: str = RANGE_BAND
    is_gain: bool = False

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
        from matplotlib.ticker import LogLocator, MaxNLocator

        for index, name, points in self.curves:
            xs, means, lows, highs = zip(*points, strict=True)
            colour = PALETTE[index % COLOUR_COUNT]
            # Dashes distinguish the variants in greyscale print. The leading space keeps matplotlib
            # from hiding a label that starts with an underscore.
            style: dict[str, Any] = {"c": colour, "ls": DASHES[index % len(DASHES)], "lw": 1.1}
            style["label"] = name and f" {name}"
            if xs == (0,):  # the variant sent no bytes
                axes.axhline(means[0], **style)
                continue
            marker = MARKERS[index % len(MARKERS)] if len(xs) <= MAX_MARKERS else ""
            axes.plot(xs, means, marker=marker, ms=2.5, **style)
            if self.is_gain:
                axes.vlines(xs, lows, highs, color=colour, alpha=0.2, lw=3)
            else:
                axes.fill_between(xs, lows, highs, color=colour, alpha=0.13, lw=0)
        every_point = [point for *_, points in self.curves for point in points]
        every_x = [x for x, *_ in every_point]
        if any(low < high for *_, low, high in every_point):
            axes.fill([], [], color=GREY, alpha=0.2, lw=0, label=self.band_label)
        axes.set(xlabel=self.x_label, ylabel=textwrap.fill(self.y_label, 28))
        axes.grid(axis="y")
        if self.is_gain:
            axes.axhline(0, color=GREY, lw=0.8)
            axes.set_xscale("log", subs=[])
            axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
            axes.xaxis.set_major_formatter("{x:g}")
        elif self.x_label == ROUND_AXIS:
            axes.xaxis.set_major_locator(
                MaxNLocator(7, steps=[1, 2, 5, 10], integer=True, min_n_ticks=1)
            )
        elif self.band_label == INTERVAL_BAND and 0 < min(every_x) <= max(every_x) / 100:
            axes.set_xscale("log")
            axes.xaxis.set_major_formatter("{x:g}")


@dataclass(frozen=True)
class VariantMeans:
    """A chart of each variant's per-seed scores, mean and confidence interval.

    Attributes:
        rows: colour index, name, mean, 95 % interval or None, and the value of each seed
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
            axes.plot([], [], c=GREY, lw=1.2, label=INTERVAL_BAND)
        label_rows(axes, [name for _, name, *_ in self.rows], textwrap.fill(self.x_label, 30))
