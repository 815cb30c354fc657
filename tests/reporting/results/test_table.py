"""Test the table type and its writers."""

import csv
import io

import pytest

from p2pftl.reporting.report.terminal.console import TerminalConsole, make_rich_table
from p2pftl.reporting.results.table import Cell, Table

TABLE = Table(
    ["name", ">images", ">AUROC"],
    [["a|b_c & [d]", 1200, 1 / 3], [Cell("sum", "(2 sites)", "strong"), 0, None]],
    "100 % of them",
)


def test_table_csv_keeps_full_precision_and_leaves_none_empty() -> None:
    assert list(csv.reader(io.StringIO(TABLE.to_csv()))) == [
        ["name", "images", "AUROC"],
        ["a|b_c & [d]", "1200", "0.333333333333"],
        ["sum (2 sites)", "0", ""],
    ]


def test_markdown_and_latex_tables_round_align_and_escape_cells() -> None:
    assert TABLE.to_markdown().splitlines()[3:] == [
        "| --- | ---: | ---: |",
        r"| a\|b\_c & [d] | 1,200 | 0.333 |",
        "| sum (2 sites) | 0 | - |",
    ]
    latex = TABLE.to_latex("mAP@50")
    for part in (r"a$|$b\_c \& [d] & 1,200 & 0.333 \\", "{@{}lrr@{}}", r"100 \%", "tab:mAP-50"):
        assert part in latex


def test_terminal_table_does_not_parse_brackets_as_markup() -> None:
    screen = io.StringIO()
    TerminalConsole(file=screen, width=60).print(make_rich_table(TABLE))
    assert screen.getvalue().splitlines()[1].split() == ["a|b_c", "&", "[d]", "1,200", "0.333"]


def test_table_raises_when_row_length_differs_from_header() -> None:
    with pytest.raises(ValueError, match="zip"):
        Table(["a", "b"], [[1]]).to_markdown()
