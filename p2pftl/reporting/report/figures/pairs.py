"""Heat maps of classes or participants, and the network graph."""

import math
import textwrap
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import numpy.typing as npt

from p2pftl.reporting.report.figures.figure import (
    BLUE,
    COLUMN_WIDTH,
    GREY,
    MM_PER_INCH,
    PAGE_WIDTH,
    VERMILION,
)
from p2pftl.reporting.results.formatting import format_bytes
from p2pftl.reporting.results.run_state import CLOUD

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.cm import ScalarMappable

CONFUSION_LABELS = ("true class", "predicted class", "share of the true class")
CHARACTER_WIDTH = 1.55  # mm, width of a 7-point digit
MAX_LABEL_LENGTH = 18  # characters in a line
MAX_COLUMN_MATRIX = 16  # a matrix with more lines of names is as wide as the page
COLOUR_LEVELS = 33  # with 50 or more, matplotlib embeds a colour bar as a bitmap
MAX_LABELLED_TWINS = 40  # with more participants, a graph has no names
MAX_CLOUD_LINKS = 100  # with more participants, edges to the cloud are not drawn
MAX_DRAWN_EDGES = 3000


@dataclass(frozen=True)
class MatrixChart:
    """Heat map that prints the values in its cells if they fit.

    Attributes:
        cells: values [row, column], with None for a missing value
        kind: "counts" prints the raw values, and "weights" prints fractions of the row total. Both
            are coloured by that fraction. "fractions" prints and colours raw values from 0 to 1,
            and "values" from 0 to the largest.
    """

    cells: Sequence[Sequence[float | None]]
    row_names: Sequence[str]
    column_names: Sequence[str]
    labels: tuple[str, str, str]
    kind: Literal["counts", "weights", "fractions", "values"]

    @property
    def size(self) -> tuple[float, float]:
        names = _wrap_names(self.row_names)
        rows = len(names)
        longest = _measure_lines(names)
        is_wide = rows * (2 if any("\n" in name for name in names) else 1) > MAX_COLUMN_MATRIX
        if is_wide:
            return PAGE_WIDTH, min(215.0, max(130.0, 22 + 3.0 * rows))
        height = 54.0 if rows <= 3 else 62.0
        if rows > 2:
            height += longest * CHARACTER_WIDTH
        return COLUMN_WIDTH, height

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield f"{self.labels[0]} / {self.labels[1]}", *self.column_names
        shown = self._compute_tints().tolist() if self.kind == "weights" else self.cells
        for name, row in zip(self.row_names, shown, strict=True):
            yield name, *row

    def draw(self, axes: Axes) -> None:
        from matplotlib.colors import LinearSegmentedColormap, to_rgba_array

        tints = self._compute_tints()
        largest = float(np.abs(np.nan_to_num(tints)).max()) or 1.0
        top = largest if self.kind in ("weights", "values") else 1.0
        # Fade to transparent instead of white, so that the chart also suits a dark page.
        # Stop at about half, so that the page's text colour stands out from every cell.
        colours = [(BLUE, 0.04), (BLUE, 0.55)]
        levels = LinearSegmentedColormap.from_list("", to_rgba_array(colours), COLOUR_LEVELS)
        mesh = axes.pcolormesh(tints, cmap=levels, vmin=0.0, vmax=top, ec="white", lw=0.5)
        _add_colour_bar(axes, mesh, self.labels[2])
        characters = self._label_axes(axes)
        texts = self._format_cells(tints)
        if _measure_lines(list(texts.values())) <= characters + 0.5:
            font: dict[str, Any] = {"size": 8 if characters > 8 else 6, "ha": "center"}
            for (row, column), text in texts.items():
                axes.text(column + 0.5, row + 0.5, text, va="center", **font)

    def _label_axes(self, axes: Axes) -> float:
        """Write the names of rows and columns, and return how many characters fit in a cell."""
        row_names = _wrap_names(self.row_names)
        room = axes.figure.bbox.width / axes.figure.dpi * MM_PER_INCH - 24  # beside the colour bar
        characters = (room / CHARACTER_WIDTH - _measure_lines(row_names)) / len(self.column_names)
        names = [
            textwrap.fill(name, max(1, int(characters)), break_long_words=False)
            for name in self.column_names
        ]
        # Rotate the column names if they do not fit and wrapping does not help.
        upright = characters < 7 or _measure_lines(names) > characters
        upright = upright and _measure_lines(self.column_names) > characters
        if upright:
            names = _wrap_names(self.column_names)
        size = 7 if characters > 1.7 else 5
        rotation = 90 if upright else 0
        axes.set_xticks(np.arange(len(names)) + 0.5, names, rotation=rotation, size=size)
        axes.set_yticks(np.arange(len(row_names)) + 0.5, row_names)
        axes.set(ylabel=self.labels[0], xlabel=self.labels[1], ylim=(len(row_names), 0))
        axes.tick_params(length=0)
        axes.spines[:].set_visible(False)
        return characters

    def _compute_tints(self) -> npt.NDArray[np.float64]:
        values = np.array(self.cells, dtype=float)
        if self.kind in ("fractions", "values"):
            return values
        totals = values.sum(1, keepdims=True)
        return np.asarray(values / np.where(totals, totals, 1.0))

    def _format_cells(self, tints: npt.NDArray[np.float64]) -> dict[tuple[int, int], str]:
        values = tints.tolist() if self.kind == "weights" else self.cells
        pattern = ".0f" if self.kind == "counts" else ".2f"
        if self.kind == "counts" and any(value % 1 for line in values for value in line if value):
            pattern = ".1f"  # the mean over twins that disagree
        return {
            (row, column): format(value, pattern)
            for row, line in enumerate(values)
            for column, value in enumerate(line)
            if value is not None and (value or self.kind != "weights")
        }


@dataclass(frozen=True)
class NetworkChart:
    """Topology graph in which edge width shows traffic and node colour shows the last score.

    Attributes:
        places: participant -> (x, y), y downwards
        edges: the two participants of an edge -> bytes sent either way
        scores: twin -> its last score
        attackers: names of the scripted attackers, which are circled
        unused_label: legend entry of the edges without known traffic
    """

    places: Mapping[str, tuple[float, float]]
    edges: Mapping[tuple[str, str], int]
    scores: Mapping[str, float | None]
    score_label: str
    attackers: Collection[str] = ()
    unused_label: str = "nothing sent"
    size = (COLUMN_WIDTH, 64.0)

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield "participant", "neighbour", "bytes", "score"
        for name, score in self.scores.items():
            yield name, None, None, score
        for edge, count in sorted(self.edges.items()):
            yield *edge, count, None

    def draw(self, axes: Axes) -> None:
        from matplotlib import colormaps

        self._draw_edges(axes)
        xs, ys = np.array([self.places[name] for name in self.scores]).T
        scores = np.array(list(self.scores.values()), dtype=float)
        area = min(70.0, 1200 / len(xs) + 3)  # square points
        colours = colormaps["cividis"].resampled(COLOUR_LEVELS).with_extremes(bad="white")
        dots = axes.scatter(
            xs, ys, area, scores, cmap=colours, ec=GREY, lw=0.4, zorder=3, plotnonfinite=True
        )
        if rows := [row for row, name in enumerate(self.scores) if name in self.attackers]:
            ring: dict[str, Any] = {"fc": "none", "ec": VERMILION, "lw": 1.5, "zorder": 4}
            axes.scatter(xs[rows], ys[rows], 2 * area, label="scripted attacker", **ring)
        known = np.unique(scores[~np.isnan(scores)])
        if len(known) > 1:
            # The scale spans at least a tenth of the best score, so that noise looks small.
            dots.set_clim(min(known[0], known[-1] - abs(known[-1]) / 10), known[-1])
            _add_colour_bar(axes, dots, self.score_label)
        elif len(known):  # matplotlib would invent a range around it, such as up to 1.1
            axes.set_title(f"{self.score_label}: {known[0]:.3f} at all twins")
        if len(self.places) <= MAX_LABELLED_TWINS:
            for name, x, y in zip(self.scores, xs, ys, strict=True):
                _write_name(axes, name, (x, y), math.atan2(ys.mean() - y, x - xs.mean()), area)
        if CLOUD in self.places:
            box = {"boxstyle": "round", "fc": "white", "ec": GREY, "lw": 0.6}
            axes.text(*self.places[CLOUD], CLOUD, size=7, ha="center", va="center", bbox=box)
            axes.update_datalim([self.places[CLOUD]])
        axes.margins(0.2, 0.12)
        axes.invert_yaxis()
        axes.set_axis_off()

    def _draw_edges(self, axes: Axes) -> None:
        from matplotlib.collections import LineCollection

        crowded = len(self.places) > MAX_CLOUD_LINKS
        # Keep only the busiest edges.
        edges = sorted(
            (count, edge)
            for edge, count in self.edges.items()
            if self.places.keys() >= set(edge) and not (crowded and CLOUD in edge)
        )[-MAX_DRAWN_EDGES:]
        most = max((count for count, _ in edges), default=0)
        widest = 2.2 if len(edges) <= 40 else 0.8

        def choose_style(count: int) -> dict[str, Any]:
            if not count:
                return {"color": GREY, "linewidth": 0.6, "linestyle": ":"}
            return {"color": BLUE, "linewidth": widest * (0.1 + 0.9 * count / most), "alpha": 0.6}

        for is_used in (False, True):
            group = [(count, edge) for count, edge in edges if bool(count) == is_used]
            widths = [choose_style(count)["linewidth"] for count, _ in group]
            lines = [[self.places[a], self.places[b]] for _, (a, b) in group]
            style: dict[str, Any] = choose_style(most if is_used else 0) | {
                "linewidth": widths or 1
            }
            axes.add_collection(LineCollection(lines, **style))
        # Add legend entries for the least and the most traffic, and for unused edges.
        carried = [count for count, _ in edges if count]
        for count in sorted({*carried[:1], *carried[-1:], *(count for count, _ in edges[:1])}):
            label = f"{format_bytes(count)} sent" if count else self.unused_label
            axes.plot([], [], label=label, **choose_style(count))


def _write_name(
    axes: Axes, name: str, place: tuple[float, float], angle: float, area: float
) -> None:
    """Write a name next to a node of the network chart.

    `angle` is the direction from the node, and `area` is the node's size in square points.
    """
    dx = math.cos(angle)
    dy = math.sin(angle)
    distance = math.sqrt(area) / 2 + 2
    axes.annotate(
        name,
        place,
        (distance * dx, distance * dy),
        textcoords="offset points",
        ha=_choose_alignment(dx, "left", "right"),
        va=_choose_alignment(dy, "bottom", "top"),
        size=7 if area >= 70 else 5,
    )


def _choose_alignment(direction: float, if_positive: str, if_negative: str) -> str:
    """Return the text alignment along one axis that keeps a label clear of its dot."""
    if direction > 0.3:
        return if_positive
    if direction < -0.3:
        return if_negative
    return "center"


def _add_colour_bar(axes: Axes, colours: ScalarMappable, label: str) -> None:
    bar = axes.figure.colorbar(
        colours, ax=axes, label=textwrap.fill(label, 30), aspect=25, pad=0.03
    )
    bar.ax.spines[:].set_visible(False)


def _wrap_names(names: Sequence[str]) -> list[str]:
    """Wrap long names to at most two lines, truncating the remainder."""
    wrapped = []
    for name in names:
        # Widen the lines for a long word, instead of breaking it in the middle.
        longest = max(map(len, name.split()), default=0)
        width = min(max(MAX_LABEL_LENGTH, longest), 2 * MAX_LABEL_LENGTH)
        wrapped.append(textwrap.fill(name, width, max_lines=2, placeholder="…"))
    return wrapped


def _measure_lines(texts: Sequence[str]) -> int:
    """Return the number of characters of the longest line."""
    return max((len(line) for text in texts for line in text.split("\n")), default=0)
