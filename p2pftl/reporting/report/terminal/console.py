"""Console for all terminal views, based on rich."""

from collections.abc import Iterable
from typing import Any

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.table import Table as RichTable
from rich.text import Text

from p2pftl.core.utils.terminal_text import escape_control_characters, status_line
from p2pftl.reporting.results.table import Table

CELL_STYLES = {"good": "green", "warn": "yellow", "bad": "red", "dim": "dim", "strong": "bold"}


class TerminalConsole(Console):
    """A Rich console that escapes control characters and does not interpret markup."""

    def __init__(self, **options: Any) -> None:
        super().__init__(markup=False, emoji=False, highlight=False, **options)

    def print(self, *objects: Any, **options: Any) -> None:
        """Erase the status line, then print. Live views also redraw through this method."""
        with status_line.suspend():
            super().print(*objects, **options)

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        """Render an object with control characters escaped, including in nested objects."""
        for text, style, control in super().render(renderable, options):
            yield Segment(text if control else escape_control_characters(text), style, control)


def make_rich_table(table: Table) -> RichTable:
    """Convert a table to a Rich table, omitting the header if all headings are empty."""
    shown = RichTable(
        box=None,
        pad_edge=False,
        show_header=any(table.titles),
        header_style="dim",
        caption=table.caption or None,
        caption_justify="left",
    )
    for title, is_right in zip(table.titles, table.right_aligned, strict=True):
        shown.add_column(title, justify="right" if is_right else "left", overflow="fold")
    for row in table.iterate_cells():
        shown.add_row(*(Text(str(cell), CELL_STYLES.get(cell.style, "")) for cell in row))
    return shown


def format_table(table: Table, console: Console | None = None) -> str:
    """Format a table as `console` would print it, or as plain text by default.

    Lines are folded only on a terminal, and do not end with spaces.
    """
    console = console or TerminalConsole(force_terminal=False, force_jupyter=False)
    if not console.is_terminal:
        console.width = 200
    with console.capture() as capture:
        console.print(make_rich_table(table))
    return "".join(f"{line.rstrip()}\n" for line in capture.get().splitlines())


def print_findings(console: Console, lines: Iterable[str]) -> None:
    """Print the lines of findings, each with its level in colour."""
    for line in map(Text, lines):
        line.highlight_regex("^(problem|warning)", "bold red")
        line.highlight_regex("^note", "yellow")
        console.print(line, soft_wrap=True)
