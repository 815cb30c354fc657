"""Reader for CSV tables, with any common delimiter, encoding and decimal sign."""

from __future__ import annotations

import codecs
import csv
import io
import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.files import check_regular_file, translate_os_error
from p2pftl.data.findings import DataWarning

SIZE_CAP = 64 * 2**20  # bytes
_DELIMITERS = ",;\t"
_PATIENT_COLUMN = re.compile(r"(pat|patient(en|s)?|subject)[\s_-]*(id|nr|no|number|nummer)?")
_SAVE_AGAIN = "save the table as CSV UTF-8"


@dataclass(frozen=True)
class Table:
    """A parsed CSV table whose first line holds the column names.

    Attributes:
        columns: the column names in lower case
        lines: line number and cells (by column name) of every line after the header
        has_decimal_comma: whether 1,5 is read as a number, which is the case if the delimiter is
            not a comma
    """

    name: str
    columns: tuple[str, ...]
    lines: tuple[tuple[int, dict[str, str]], ...]
    findings: tuple[DataWarning, ...]
    has_decimal_comma: bool

    def require_columns(self, required: Sequence[str], first_line: str) -> None:
        """Check that the table has the `required` columns.

        The error suggests `first_line` as the header.

        Raises:
            DataError: E334
        """
        for column in required:
            if column not in self.columns:
                fix = f"first line: {first_line}"
                problem = f"the table has no column {column}"
                raise DataError(codes.INVALID_MANIFEST, problem, where=f"{self.name}:1", fix=fix)

    def check_patient_column(self) -> tuple[DataWarning, ...]:
        """Return a warning for each ignored column that seems to identify the patients."""
        fix = "if it names the patients, rename it to patient, so that splits keep patients whole"
        return tuple(
            DataWarning(
                codes.PATIENT_IDENTITY, f"the column {column} of the table is not read; {fix}"
            )
            for column in self.columns
            if _PATIENT_COLUMN.fullmatch(column) and "patient" not in self.columns
        )


def read_table(name: str) -> Table:
    """Read a table whose cells are separated by commas, semicolons or tabs.

    The encoding can be UTF-8, or UTF-16 with a byte order mark. Otherwise Windows-1252 is assumed.

    Raises:
        DataError: E301, E307, E308 or E334
    """
    text, warnings = _decode_text(_read_bytes(name), name)
    text = re.sub(r'\A"?sep=."?[,;\t]*(?=[\r\n])', "", text)  # Excel's hint
    # The delimiter is the most frequent candidate in the header line, outside quotes.
    first_line = re.sub(r'"[^"]*"', "", text.lstrip().partition("\n")[0])
    delimiter = max(_DELIMITERS, key=first_line.count)
    lines = _split_cells(text, delimiter, name)
    columns = tuple(cell.lower() for cell in lines[0][1]) if lines else ()
    if any(n > 1 and column for column, n in Counter(columns).items()):
        problem = "the table has two columns of the same name"
        raise DataError(codes.INVALID_MANIFEST, problem, where=f"{name}:1", fix="keep one")
    for number, cells in lines[1:]:
        if len(cells) != len(columns):
            problem = f"the line has {len(cells)} cells, but the header line has {len(columns)}"
            fix = "put cells with commas or semicolons in quotes"
            raise DataError(codes.INVALID_MANIFEST, problem, where=f"{name}:{number}", fix=fix)
    rows = tuple((number, dict(zip(columns, cells, strict=True))) for number, cells in lines[1:])
    return Table(name, columns, rows, warnings, delimiter != ",")


def _read_bytes(name: str) -> bytes:
    path = Path(name).expanduser()
    if check_regular_file(path, name) > SIZE_CAP:
        raise DataError(
            codes.INVALID_MANIFEST, f"the table is larger than {SIZE_CAP >> 20} MB", where=name
        )
    try:
        return path.read_bytes()
    except OSError as failure:
        problem = translate_os_error(failure, name)
    raise problem


def _decode_text(raw: bytes, name: str) -> tuple[str, tuple[DataWarning, ...]]:
    if raw.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):  # signatures of .xlsx and .xls
        problem = "the table is a spreadsheet, not CSV"
        raise DataError(codes.INVALID_MANIFEST, problem, where=name, fix=_SAVE_AGAIN)
    has_mark = raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    with suppress(UnicodeDecodeError):
        return raw.decode("utf-16" if has_mark else "utf-8-sig"), ()
    with suppress(UnicodeDecodeError):
        guess = f"the table is read as Windows-1252; if names look wrong, {_SAVE_AGAIN}"
        return raw.decode("cp1252"), (DataWarning(codes.INVALID_MANIFEST, guess),)
    problem = "the table has an unknown encoding"
    raise DataError(codes.INVALID_MANIFEST, problem, where=name, fix=_SAVE_AGAIN)


def _split_cells(text: str, delimiter: str, name: str) -> list[tuple[int, list[str]]]:
    """Return the line number and the cells of every non-empty CSV line."""
    if "\0" in text:
        raise DataError(
            codes.INVALID_MANIFEST, "the table contains NUL bytes", where=name, fix=_SAVE_AGAIN
        )
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter)
    with suppress(csv.Error):
        lines = ((reader.line_num, [cell.strip() for cell in cells]) for cells in reader)
        return [(number, cells) for number, cells in lines if any(cells)]
    where = f"{name}:{reader.line_num}"
    problem = "the table is not well-formed CSV"
    raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix="check the quotes")
