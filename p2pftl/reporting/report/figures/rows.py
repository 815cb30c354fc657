"""Charts with a row for each participant: final scores, stacked bars and timelines."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pftl.reporting.report.figures.curves import mark_incidents
from p2pftl.reporting.report.figures.figure import (
    BLUE,
    COLUMN_WIDTH,
    GREEN,
    GREY,
    ORANGE,
    PAGE_WIDTH,
    PALE,
    PALETTE,
    PURPLE,
    SKY,
    VERMILION,
    YELLOW,
)
from p2pftl.reporting.report.figures.scanner_charts import (
    finish_day_axis,
    format_day_as_date,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes

MAX_ROWS = 64  # with more twins, charts with a row for each are left out
HATCHES = ("", "/////", ".....", "xxxxx")
# Listed in drawing order. Hatching keeps problem states recognisable in greyscale print.
BAR_STYLES: dict[str, dict[str, Any]] = {
    "present": {"facecolor": PALE},
    "local training": {"facecolor": SKY},
    "switched off": {"facecolor": "white", "edgecolor": ORANGE, "hatch": "//////"},
    "absent": {"facecolor": "white", "edgecolor": ORANGE, "hatch": "//////"},
    "process dead": {"facecolor": VERMILION},
    "other incident": {"facecolor": ORANGE},
    "being commissioned": {"facecolor": GREY, "alpha": 0.25},
    "learning its baseline": {"facecolor": PALE},
    "active": {"facecolor": GREEN, "alpha": 0.45},
    "in doubt": {"facecolor": YELLOW, "hatch": "....."},
    "quarantined": {"facecolor": VERMILION, "hatch": "/////"},
    "in maintenance": {"facecolor": PURPLE, "hatch": "xxxxx"},
    "being verified": {"facecolor": BLUE},
    "offline": {"facecolor": GREY},
    "retired": {"facecolor": "black"},
    "images in doubt": {"facecolor": VERMILION, "alpha": 0.25},
}
POINT_STYLES: dict[str, dict[str, Any]] = {
    "end of a round": {"marker": "|", "color": "black", "markersize": 6, "markeredgewidth": 0.6},
    "one-time incident": {"marker": "o", "color": ORANGE, "markersize": 4},
    "service": {"marker": "s", "color": PURPLE, "markersize": 4, "markeredgecolor": "black"},
    "update withheld": {"marker": "v", "color": VERMILION, "markersize": 4},
    "lost": {"marker": "X", "color": VERMILION, "markersize": 6},
}


@dataclass(frozen=True)
class ScoreChart:
    """Final score of each twin, beside its local-only baseline.

    Attributes:
        scores: (twin, score of the local-only baseline, score with exchange)
    """

    scores: Sequence[tuple[str, float | None, float | None]]
    x_label: str

    @property
    def size(self) -> tuple[float, float]:
        return COLUMN_WIDTH, compute_height(len(self.scores))

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield "twin", "local_baseline", "value"
        yield from self.scores

    def draw(self, axes: Axes) -> None:
        has_local_baseline = any(local is not None for _, local, _ in self.scores)
        label = "with exchange" if has_local_baseline else ""
        for row, (_, local, value) in enumerate(self.scores):
            if local is not None and value is not None:
                axes.plot([local, value], [row, row], color="#aaaaaa", lw=1)
            if local is not None:
                axes.plot(
                    local, row, "s", c=VERMILION, mfc="white", ms=5, label="local-only baseline"
                )
            if value is not None:
                axes.plot(value, row, "o", c=BLUE, ms=4, label=label)
        label_rows(axes, [name for name, *_ in self.scores], self.x_label)


@dataclass(frozen=True)
class BarChart:
    """A stacked bar for each participant.

    Attributes:
        bars: participant -> size of each part
    """

    bars: Mapping[str, Sequence[float]]
    parts: Sequence[str]
    x_label: str
    unit: float = 1.0

    @property
    def size(self) -> tuple[float, float]:
        return COLUMN_WIDTH, compute_height(len(self.bars))

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield "participant", *self.parts
        for name, sizes in self.bars.items():
            yield name, *sizes

    def draw(self, axes: Axes) -> None:
        for index, part in enumerate(self.parts):
            turn, colour = divmod(index, len(PALETTE))
            axes.barh(
                range(len(self.bars)),
                [sizes[index] / self.unit for sizes in self.bars.values()],
                left=[sum(sizes[:index]) / self.unit for sizes in self.bars.values()],
                height=0.7,
                color=PALETTE[colour],
                hatch=HATCHES[turn % len(HATCHES)],
                linewidth=0,
                label=f" {part}",  # matplotlib hides a label that begins with an underscore
            )
        label_rows(axes, list(self.bars), self.x_label)
        axes.set_xlim(0, 1.04 * max(map(sum, self.bars.values())) / self.unit)


class TimelineSpan(NamedTuple):
    """A bar or a point of a timeline; `kind` is a key of BAR_STYLES or POINT_STYLES."""

    participant: str
    kind: str
    start: float
    end: float
    remark: str = ""


@dataclass(frozen=True)
class TimelineChart:
    """Timeline of each participant's activity, or of its scanner's state.

    Attributes:
        periods: bars and points, in the order of the rows
        x_label: name and unit of the time
        incidents: (time, number) of each incident
        learning_start: time at which the learning began
        dated: whether times are days since 1970, and written as dates
    """

    periods: Sequence[TimelineSpan]
    x_label: str
    incidents: Sequence[tuple[float, int]] = ()
    learning_start: float | None = None
    dated: bool = False

    @property
    def size(self) -> tuple[float, float]:
        return PAGE_WIDTH, compute_height(len(self._list_names())) + 4

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield TimelineSpan._fields
        for name, kind, start, end, remark in self.periods:
            yield (
                name,
                kind,
                format_day_as_date(start, self.dated),
                format_day_as_date(end, self.dated),
                remark,
            )

    def draw(self, axes: Axes) -> None:
        names = self._list_names()
        for kind in (*BAR_STYLES, *POINT_STYLES):
            for row, name in enumerate(names):
                spans = [
                    (period.start, period.end - period.start)
                    for period in self.periods
                    if period.kind == kind and period.participant == name
                ]
                if spans and kind in BAR_STYLES:
                    extent = (row + 0.32, 0.16) if kind == "other incident" else (row - 0.32, 0.64)
                    axes.broken_barh(spans, extent, linewidth=0, label=kind, **BAR_STYLES[kind])
                elif spans:
                    points = [start for start, _ in spans], [row] * len(spans)
                    axes.plot(*points, ls="", clip_on=False, label=kind, **POINT_STYLES[kind])
        label_rows(axes, names, self.x_label)
        first = min(period.start for period in self.periods) if self.dated else 0.0
        last = max(period.end for period in self.periods)
        axes.set_xlim(first, last if last > first else first + 1)
        mark_incidents(axes, self.incidents)
        finish_day_axis(axes, self.learning_start, self.dated)

    def _list_names(self) -> list[str]:
        return list(dict.fromkeys(period.participant for period in self.periods))


def compute_height(rows: int) -> float:
    """Return the height in mm of a chart with `rows` rows, so that 100 rows fit on a page."""
    if rows <= 16:
        row_height = 4.5
    elif rows <= 65:
        row_height = 3.0
    else:
        row_height = 2.1
    return 14 + rows * row_height


def label_rows(axes: Axes, names: Sequence[str], x_label: str) -> None:
    """Label the rows from top to bottom, and label the x axis."""
    axes.set_yticks(range(len(names)), names, size=7 if len(names) <= 65 else 5)
    axes.set(xlabel=x_label, ylim=(len(names) - 0.4, -0.6))
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)
    axes.grid(axis="x")
