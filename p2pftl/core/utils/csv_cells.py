"""Keep a spreadsheet from running the text of a CSV cell as a formula.

This is for tables of results. Tables that p2pftl takes as input, such as those of cases and of
the split, keep each cell as it was given.
"""

import csv
import io
import re
from collections.abc import Iterable

# Text that already looks escaped is escaped again, so that `unescape_formula` is exact.
_FORMULA_START = re.compile(r"'*[=+\-@\t\r]")
_SIGNED_NUMBER = re.compile(r"[+-]((\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?|inf)", re.ASCII)


def escape_formula(cell: object) -> object:
    """Put an apostrophe before text that a spreadsheet would run as a formula.

    Any other cell is returned as it is, also a number that is written as text, such as "-0.5".
    """
    text = str(cell)
    if _FORMULA_START.match(text) and not _SIGNED_NUMBER.fullmatch(text):
        return f"'{text}"
    return cell


def format_csv_rows(rows: Iterable[Iterable[object]]) -> str:
    """Return rows as CSV text with formulas escaped. Each row ends with a line feed."""
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(map(escape_formula, row) for row in rows)
    return text.getvalue()


def unescape_formula(cell: str) -> str:
    """Return the text of a cell as it was before `escape_formula`."""
    text = cell.removeprefix("'")
    return text if escape_formula(text) == cell else cell
