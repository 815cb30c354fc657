"""Draw the score of each method against virtual time."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from matplotlib.axes import Axes

from p2pftl.reporting.report.figures.figure import COLUMN_WIDTH, GREY

SCORE_LIMITS = (66, 79)  # per cent; the methods that matter differ by a few points


@dataclass(frozen=True)
class Line:
    """The `points` of a method, as virtual seconds and per cent, with a matplotlib style."""

    label: str
    colour: str
    dashes: str
    points: Sequence[tuple[float, float]]


@dataclass(frozen=True)
class ScoreOverTime:
    """The curves of one condition on a logarithmic time axis, and a level to compare them with.

    Attributes:
        level: label and per cent of a horizontal line
    """

    title: str
    lines: Sequence[Line]
    level: tuple[str, float]
    time_limits: tuple[float, float]
    size: tuple[float, float] = (COLUMN_WIDTH, 56.0)

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield "method", "virtual seconds", self.title
        yield self.level
        for line in self.lines:
            for point in line.points:
                yield line.label, *point

    def draw(self, axes: Axes) -> None:
        for line in self.lines:
            times, scores = zip(*line.points, strict=True)
            axes.plot(times, scores, line.dashes, c=line.colour, lw=1.4, label=line.label)
            axes.plot(times[-1], scores[-1], "o", c=line.colour, ms=3.5)
        axes.axhline(self.level[1], c=GREY, ls=":", lw=1, label=self.level[0])
        axes.set_xscale("log", subs=[])
        axes.set_xticks([0.2, 0.5, 1, 2, 5, 10, 20, 40, 60])
        axes.xaxis.set_major_formatter("{x:g}")
        axes.set(xlim=self.time_limits, ylim=SCORE_LIMITS)
        axes.set(xlabel="virtual seconds", ylabel="AUROC, %")
        axes.set_title(self.title, fontweight="bold")
        axes.grid(axis="y")
