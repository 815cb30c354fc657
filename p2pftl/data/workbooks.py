"""Read the table in a workbook of Excel or LibreOffice."""

import csv
import io
from contextlib import suppress
from datetime import timedelta

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.table_numbers import make_unambiguous

WORKBOOK_SUFFIXES = (".xlsx", ".xlsm", ".xls", ".ods")
_SIGNATURES = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_DIGITS = 15  # a spreadsheet keeps no more


def is_workbook(content: bytes) -> bool:
    """Return whether a file begins as a workbook does, whatever its name."""
    return content.startswith(_SIGNATURES)


def convert_workbook(content: bytes, name: str) -> str:
    """Return the table of a workbook as CSV text, in which each row keeps its number.

    Raises:
        DataError: E334 if the workbook is unreadable, or has tables on several sheets
    """
    from python_calamine import CalamineError, CalamineWorkbook

    sheets = None
    # The library's message can quote a cell, so it is not chained to the error.
    with suppress(CalamineError), CalamineWorkbook.from_filelike(io.BytesIO(content)) as book:
        sheets = [book.get_sheet_by_name(one, load_merged_cells=False) for one in book.sheet_names]
    if sheets is None:
        problem = "the workbook is damaged, or protected by a password"
        fix = "save it again, or save the table as CSV UTF-8"
        raise DataError(codes.INVALID_MANIFEST, problem, where=name, fix=fix)
    # A sheet with a single row or column holds notes, unless there is no other.
    filled = [sheet for sheet in sheets if sheet.height]
    tables = [sheet for sheet in filled if min(sheet.height, sheet.width) > 1] or filled
    if len(tables) > 1:
        problem = f"the workbook has tables on {len(tables)} sheets"
        fix = "save the right sheet as a file of its own, such as CSV UTF-8"
        raise DataError(codes.INVALID_MANIFEST, problem, where=name, fix=fix)
    text = io.StringIO()
    for sheet in tables:
        text.write("\n" * (sheet.start or (0, 0))[0])
        csv.writer(text, quoting=csv.QUOTE_ALL).writerows(
            map(_format_cell, row) for row in sheet.to_python()
        )
    return text.getvalue()


def _format_cell(value: object) -> str:
    if isinstance(value, float):
        return make_unambiguous(f"{value:.{_DIGITS}g}")
    if isinstance(value, timedelta):  # as a time of day is written
        return str(value).zfill(len("00:00:00"))
    return str(value)
