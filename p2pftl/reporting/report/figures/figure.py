"""Render charts in a common style, as inline SVG, image files or data tables."""

import html
import io
import re
import textwrap
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from p2pftl.core import codes
from p2pftl.core.errors import UsageError, describe_os_error
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.reporting.results.table import Table

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure as MatplotlibFigure

FORMATS = ("pdf", "svg", "png", "csv")
COLUMN_WIDTH = 85.0  # mm, one journal column
PAGE_WIDTH = 175.0  # mm, two journal columns
MIN_WIDTH = 60  # mm
MAX_WIDTH = 500  # mm
MM_PER_INCH = 25.4
PNG_DPI = 600  # the resolution that journals require for line drawings
NOTEBOOK_DPI = 300
# At these widths, 8-point text is 13 pixels high in a desktop column and 10 pixels on a phone.
HTML_COLUMN_WIDTH = 108.0  # mm
HTML_PAGE_WIDTH = 225.0  # mm

# The palette of Okabe and Ito (2008) is distinguishable with all common colour vision deficiencies.
BLUE = "#0072b2"
ORANGE = "#e69f00"
GREEN = "#009e73"
PURPLE = "#cc79a7"
SKY = "#56b4e9"
VERMILION = "#d55e00"
YELLOW = "#f0e442"

GREY = "#555555"
PALE = "#d9e9f4"
GRID = "#e4e4e4"
PALETTE = (BLUE, ORANGE, GREEN, PURPLE, SKY, VERMILION, YELLOW)

STYLE: dict[str, Any] = {
    "font.size": 8,
    "axes.titlesize": 8,
    "axes.titlelocation": "left",
    "axes.linewidth": 0.6,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.axisbelow": True,
    "axes.formatter.useoffset": False,
    "grid.color": GRID,
    "grid.linewidth": 0.5,
    "hatch.linewidth": 0.6,
    "legend.fontsize": 7,
    "legend.frameon": False,
    "legend.columnspacing": 1.2,
    "legend.handletextpad": 0.5,
    "legend.borderpad": 0.1,
    **{f"{axis}tick.labelsize": 7 for axis in "xy"},
    **{f"{axis}tick.major.width": 0.6 for axis in "xy"},
    "text.parse_math": False,  # a class may have dollar signs in its name
    "pdf.fonttype": 42,  # TrueType: publishers refuse Type 3
    "svg.fonttype": "none",  # text, not outlines
    "svg.hashsalt": "p2pftl",  # with UNDATED: the same run gives the same file
}
HTML_STYLE: dict[str, Any] = {
    "legend.fontsize": 8,
    "figure.facecolor": "none",
    "axes.facecolor": "none",
    **{f"{axis}tick.labelsize": 8 for axis in "xy"},
}
# On a page these colours become variables of report.css, so that they follow its dark mode.
CSS_VARIABLES = {
    "#000000": "ink", "#ffffff": "ground", GRID: "faint", GREY: "dim", PALE: "pale", BLUE: "main",
    VERMILION: "vermilion",
}  # fmt: skip
UNDATED: dict[str, dict[str, None]] = {"pdf": {"CreationDate": None}, "svg": {"Date": None}}


class Chart(Protocol):
    """Interface for charts that a `Figure` can draw and export as a table."""

    @property
    def size(self) -> tuple[float, float]:
        """Width and height of the chart in mm, excluding the legend and the note."""
        ...

    def list_rows(self) -> Iterator[Sequence[object]]:
        """Yield the column names, followed by the chart's data rows."""
        ...

    def draw(self, axes: Axes) -> None:
        """Draw the chart on `axes`. Labelled artists appear in the legend."""
        ...


Charts = Iterator[tuple[str, str, Chart]]
"""Name, title and content of charts."""


@dataclass(frozen=True)
class Figure:
    """A titled chart of a run or comparison that can be saved or displayed in a notebook.

    Attributes:
        title: description of the chart. It is not drawn, because papers use captions.
        note: text drawn above the chart, such as "synthetic data"
    """

    title: str
    chart: Chart = field(repr=False)
    note: str = ""

    def save(self, path: str | PathLike[str], width: float | None = None) -> Path:
        """Write the figure to a file, creating missing folders, and return the path.

        Args:
            path: output file. Use .pdf, .svg or .png for an image, or .csv for the data.
            width: width in mm. The default is 85, or 175 for wide charts such as timelines. The
                font size does not depend on the width.

        Raises:
            UsageError: E613 if the suffix is unsupported or the width is out of range, E510 if the
                file cannot be written
        """
        file = Path(path)
        kind = file.suffix.lower().removeprefix(".")
        if kind not in FORMATS:
            raise UsageError(
                codes.INVALID_OPTIONS,
                f"a figure cannot be saved as {file.suffix or 'a file without suffix'}",
                where=str(file),
                fix="use a file name that ends in .pdf, .svg, .png or .csv",
            )
        content = self.to_table().to_csv() if kind == "csv" else self._render(kind, PNG_DPI, width)
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(file, content)
        except OSError as error:
            raise UsageError(
                codes.OUTPUT_NOT_WRITABLE,
                f"the figure cannot be written ({describe_os_error(error)})",
                where=str(file),
                fix="choose another folder",
            ) from error
        return file

    def draw(self, width: float | None = None) -> MatplotlibFigure:
        """Draw the chart on a new matplotlib figure, which can be customised before saving.

        Args:
            width: width in mm, with the same default as in `save`

        Raises:
            UsageError: E613 if the width is out of range
        """
        width = self.chart.size[0] if width is None else width
        if not MIN_WIDTH <= width <= MAX_WIDTH:
            raise UsageError(
                codes.INVALID_OPTIONS,
                f"the figure width of {width:g} mm is out of range",
                fix=f"give the width in millimetres, from {MIN_WIDTH} to {MAX_WIDTH}",
            )
        with _use_style():
            return _draw_chart(self.chart, width, self.note)

    def to_table(self) -> Table:
        """Return the chart's data as a table."""
        headings, *rows = self.chart.list_rows()
        return Table([str(heading) for heading in headings], rows)

    @property
    def is_wide(self) -> bool:
        """Whether the figure takes the full width of a page."""
        return self.chart.size[0] > COLUMN_WIDTH

    def to_html(self) -> str:
        """Render the chart as an inline `svg` element, without its title and note.

        Rendering takes about 0.1 s.
        """
        width = HTML_PAGE_WIDTH if self.is_wide else HTML_COLUMN_WIDTH
        content = io.StringIO()
        # The salt keeps marker and clip path ids unique among the charts of a page.
        with _use_style(HTML_STYLE | {"svg.hashsalt": self.title}), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Glyph .* missing")  # the browser has the fonts
            figure = _draw_chart(self.chart, width, "")
            if engine := figure.get_layout_engine():  # with one, savefig would draw twice
                engine.execute(figure)
                figure.set_layout_engine(None)
            figure.savefig(content, format="svg", metadata=UNDATED["svg"])
        return _adapt_to_page(content.getvalue(), self.title)

    def _render(self, kind: str, dpi: int, width: float | None = None) -> bytes:
        content = io.BytesIO()
        with _use_style():
            self.draw(width).savefig(content, format=kind, dpi=dpi, metadata=UNDATED.get(kind))
        return content.getvalue()

    def _repr_png_(self) -> tuple[bytes, dict[str, int]]:
        pixels = round(self.chart.size[0] / MM_PER_INCH * NOTEBOOK_DPI / 2)
        return self._render("png", NOTEBOOK_DPI), {"width": pixels}


def collect_figures(groups: Iterable[tuple[Charts, str]]) -> dict[str, Figure]:
    """Build figures with unique names from (charts, note) pairs."""
    figures: dict[str, Figure] = {}
    for charts, note in groups:
        for name, title, chart in charts:
            while name in figures:  # a custom metric may already use this name
                name += "_"
            figures[name] = Figure(title, chart, note)
    return figures


def make_file_name(name: str) -> str:
    """Convert a figure name to a safe file name, such as "ct-01/water" to "ct-01_water".

    This prevents path traversal through names read from an event log.
    """
    return re.sub(r"[^\w@.-]", "_", name)


def _use_style(changes: dict[str, Any] | None = None) -> AbstractContextManager[None]:
    """Return a context manager that replaces the user's matplotlib style with the report's."""
    from matplotlib import style

    return style.context(STYLE | (changes or {}), after_reset=True)


def _draw_chart(chart: Chart, width: float, note: str) -> MatplotlibFigure:
    """Draw a chart `width` mm wide, with its legend below and the note above it."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure as MatplotlibFigure

    figure = MatplotlibFigure((width / MM_PER_INCH, 1), layout="constrained")
    FigureCanvasAgg(figure)  # measures text
    axes = figure.add_subplot()
    chart.draw(axes)
    height = chart.size[1] + _add_legend(figure, axes)
    if note:
        note = textwrap.fill(note, round(0.68 * width))
        figure.suptitle(note, x=0.99, ha="right", size=7, color=GREY, style="italic")
        height += 4 + 3 * note.count("\n")
    figure.set_figheight(height / MM_PER_INCH)
    return figure


def _adapt_to_page(svg: str, title: str) -> str:
    """Turn an SVG file into an element that has the page's width, font and colours."""
    view_box = re.findall(r'viewBox="[^"]*"', svg)[0]
    body = svg.partition("</style>")[2].replace("</defs>", "", 1)

    def adapt_style(match: re.Match[str]) -> str:
        style = re.sub(r"font-family:[^;\"]*;?", "", match[0])
        for colour, name in CSS_VARIABLES.items():
            style = style.replace(colour, f"var(--{name})")
        return style

    def adapt_tag(match: re.Match[str]) -> str:
        tag = re.sub(r'(?<=^<g) id="[^"]*"', "", match[0])  # group ids repeat in every chart
        if "<image" not in tag:
            tag = re.sub(r"(\.\d\d)\d+", r"\1", tag)  # keep two decimals
        return " ".join(re.sub(r'style="[^"]*"', adapt_style, tag).split())

    body = re.sub(r">\s*\n\s*<", "><", re.sub(r"<[^>]*>", adapt_tag, body))
    return f'<svg {view_box} role="img" aria-label="{html.escape(title)}">{body.strip()}'


def _add_legend(figure: MatplotlibFigure, axes: Axes) -> float:
    """Add a legend below the chart in as few rows as possible, and return its height in mm."""
    handles, labels = axes.get_legend_handles_labels()
    entries = dict(zip(labels, handles, strict=True))
    for columns in range(len(entries), 0, -1):
        legend = figure.legend(
            list(entries.values()), list(entries), loc="outside lower center", ncols=columns
        )
        box = legend.get_window_extent()
        if box.width <= 0.96 * figure.bbox.width or columns == 1:
            return box.height / figure.dpi * MM_PER_INCH + 2
        legend.remove()
    return 0.0
