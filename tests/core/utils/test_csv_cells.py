"""No cell of a result table runs as a formula, and numbers stay numbers."""

import csv
import io
import math

import pytest

from p2pftl.core.utils.csv_cells import escape_formula, format_csv_rows, unescape_formula


@pytest.mark.parametrize(
    "text", ["=1", "+A1", "-1+A1", "@SUM(A1)", "\t=1", "\r=1", "-1\n=1", "'=1"]
)
def test_formula_gets_an_apostrophe_that_can_be_removed(text: str) -> None:
    assert escape_formula(text) == f"'{text}"
    assert unescape_formula(f"'{text}") == text


@pytest.mark.parametrize(
    "cell", [-1, -0.5, -math.inf, None, "-0.5", "+1.2", "-.5", "-1e-05", "", "a=b", "'a", "'"]
)
def test_number_or_plain_text_stays_as_it_is(cell: object) -> None:
    assert escape_formula(cell) == cell
    assert unescape_formula(str(cell)) == str(cell)


def test_carriage_return_in_a_cell_begins_no_row_with_a_formula() -> None:
    text = format_csv_rows([("x\r=2+2", -1), ("\r=1+1", None)])
    rows = list(csv.reader(io.StringIO(text, newline="")))
    assert rows == [["x\r=2+2", "-1"], ["'\r=1+1", ""]]
