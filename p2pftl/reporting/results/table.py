"""A simple table class that can be exported as CSV, Markdown or LaTeX.

The macro `table` of report/templates/macros.html writes it as HTML, and
`report.terminal.console.make_rich_table` for the terminal.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from p2pftl.core.utils.csv_cells import format_csv_rows
from p2pftl.reporting.results.formatting import NO_VALUE, format_metric

_LATEX_ESCAPES = str.maketrans(
    {character: f"\\{character}" for character in "&%$#_{}"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    | {"<": "$<$", ">": "$>$", "|": "$|$", "−": "$-$"}
)


@dataclass(frozen=True)
class Cell:
    """A table cell with optional detail, style and link. Text is escaped on output.

    Attributes:
        detail: shown in dim type after the text, such as an interval
        style: "good", "warn", "bad", "dim", "strong" or "code". HTML pages also accept the classes
            of report.css.
        link: relative URL that the text links to on an HTML page
    """

    text: str
    detail: str = ""
    style: str = ""
    link: str = ""

    def __str__(self) -> str:
        return f"{self.text} {self.detail}" if self.detail else self.text


@dataclass(frozen=True)
class Table:
    """A table with column headings, rows of values and an optional caption.

    For display, floats have three decimals and None is shown as "-". In CSV, floats have 12
    significant digits and None is an empty field.

    Attributes:
        headings: one heading per column. A leading ">" right-aligns the column.
        rows: texts, numbers, None or `Cell`
    """

    headings: Sequence[str]
    rows: Sequence[Sequence[object]]
    caption: str = ""

    def __bool__(self) -> bool:
        return bool(self.rows)

    @property
    def titles(self) -> list[str]:
        """The column headings without their alignment markers."""
        return [heading.removeprefix(">") for heading in self.headings]

    @property
    def right_aligned(self) -> list[bool]:
        return [heading.startswith(">") for heading in self.headings]

    def iterate_cells(self) -> Iterator[list[Cell]]:
        """Yield each row as cells formatted for display.

        Raises:
            ValueError: a row does not have one value for each heading
        """
        for row in self.rows:
            yield [_make_cell(value) for value, _ in zip(row, self.headings, strict=True)]

    def to_csv(self) -> str:
        """Return the table as CSV text, without its caption and with formulas escaped."""
        return format_csv_rows(map(_format_csv_cell, row) for row in (self.titles, *self.rows))

    def to_markdown(self) -> str:
        """Return the table in GitHub's Markdown, below its caption."""
        head, *body = ([escape_markdown(str(cell)) for cell in row] for row in self._list_lines())
        rule = ["---:" if is_right else "---" for is_right in self.right_aligned]
        rows = "".join(f"| {' | '.join(line)} |\n" for line in (head, rule, *body))
        return f"{escape_markdown(self.caption)}\n\n{rows}" if self.caption else rows

    def to_latex(self, label: str) -> str:
        """Return a LaTeX table labelled tab:LABEL, which requires the booktabs package."""
        head, *body = (
            " & ".join(_escape_latex(str(cell)) for cell in row) + r" \\"
            for row in self._list_lines()
        )
        alignment = "".join("r" if is_right else "l" for is_right in self.right_aligned)
        lines = [
            r"\begin{table*}",
            r"\centering\footnotesize",
            rf"\caption{{{_escape_latex(self.caption)}}}",
            rf"\label{{tab:{re.sub('[^A-Za-z0-9]', '-', label)}}}",
            r"\smallskip",  # standard classes leave no room below a caption
            rf"\begin{{tabular}}{{@{{}}{alignment}@{{}}}}",
            *(r"\toprule", head, r"\midrule", *body, r"\bottomrule"),
            r"\end{tabular}",
            r"\end{table*}",
        ]
        return "\n".join(lines) + "\n"

    def _list_lines(self) -> list[Sequence[object]]:
        return [self.titles, *self.iterate_cells()]


def _format_csv_cell(value: object) -> object:
    return f"{value:.12g}" if isinstance(value, float) else value


def _make_cell(value: object) -> Cell:
    if isinstance(value, Cell):
        return value
    if isinstance(value, float):
        return Cell(format_metric(value))
    if value is None:
        return Cell(NO_VALUE)
    return Cell(f"{value:,}" if type(value) is int else str(value))


def escape_markdown(text: str) -> str:
    """Escape text for one line of Markdown."""
    return re.sub(r"[\\|*_`$~]|<(?! )|\](?=\()", r"\\\g<0>", " ".join(text.split()))


def _escape_latex(text: str) -> str:
    escaped = " ".join(text.split()).translate(_LATEX_ESCAPES)
    # at the start of a line, \\ would take these for its own arguments
    return f"{{}}{escaped}" if escaped.startswith(("[", "*")) else escaped
