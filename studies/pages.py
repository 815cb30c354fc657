"""Write the tables and pictures of the documentation from the results files."""

import hashlib
import math
import re
from collections.abc import Sequence
from pathlib import Path

from matplotlib import style
from matplotlib.figure import Figure

from p2pftl.reporting.report.figures.figure import MM_PER_INCH, STYLE, Chart
from p2pftl.reporting.results.table import Table
from studies.study import HOME, load_study, read_results

PAGES = HOME.parent / "docs" / "results"
PANEL_WIDTH, LEGEND_HEIGHT = 90, 12  # mm
MAX_COLUMNS = 3
DPI = 150


def fill_page(text: str, name: str) -> str:
    """Return a page with a study's tables between `<!--study:NAME/TABLE-->` and `<!--/study-->`."""
    tables = load_study(name).build_tables(read_results(name))
    return re.sub(
        rf"(<!--study:{name}/([\w-]+)-->\n).*?(?=<!--/study-->)",
        lambda found: f"{found[1]}\n{tables[found[2]].to_markdown()}\n",
        text,
        flags=re.DOTALL,
    )


def hash_panels(panels: Sequence[Chart]) -> str:
    """Hash the numbers of a picture; its pixels depend on the machine's fonts."""
    rows = [row for panel in panels for row in panel.list_rows()]
    return hashlib.sha256(Table([], rows).to_csv().encode()).hexdigest()


def save_picture(panels: Sequence[Chart], file: Path) -> None:
    """Draw charts in rows of equal length, above the legend of the last."""
    rows = math.ceil(len(panels) / MAX_COLUMNS)
    columns = math.ceil(len(panels) / rows)
    height = rows * max(panel.size[1] for panel in panels) + LEGEND_HEIGHT
    size = PANEL_WIDTH * max(1.5, columns) / MM_PER_INCH, height / MM_PER_INCH
    with style.context(STYLE):
        figure = Figure(size, layout="constrained")
        for index, panel in enumerate(panels, 1):
            panel.draw(figure.add_subplot(rows, columns, index))
        handles, labels = figure.axes[-1].get_legend_handles_labels()
        entries = dict(zip(labels, handles, strict=True))
        figure.legend(entries.values(), entries, loc="outside lower center", ncols=3 * len(panels))
        figure.savefig(file, dpi=DPI, metadata={"Source": hash_panels(panels)})


def write_pages(name: str) -> None:
    page = PAGES / f"{name}.md"
    page.write_text(fill_page(page.read_text("utf-8"), name), "utf-8")
    save_picture(load_study(name).build_panels(read_results(name)), PAGES / f"{name}.png")
