"""Read tables as people, spreadsheets, R and pandas write them.

Every table of a user is read by `read_table`, which returns its numbers and dates in one spelling.
The rules for single values are in `cells`, and those for whole columns in `column_types`.
"""

import csv
import io
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import product
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.text_files import decode_text
from p2pftl.data.archives import find_archive, open_file
from p2pftl.data.cells import is_missing, strip_zero_decimals
from p2pftl.data.column_aliases import SPLIT_NAMES, is_alias, simplify_column_name
from p2pftl.data.column_types import ColumnType, decide_column_types
from p2pftl.data.faults import Fault, summarize_faults
from p2pftl.data.files import check_regular_file, translate_os_error
from p2pftl.data.findings import DataWarning, WarningCollector, make_import_error
from p2pftl.data.table_frame import MAX_TITLE_LINES, count_total_rows, remove_titles
from p2pftl.data.workbooks import WORKBOOK_SUFFIXES, convert_workbook, is_workbook

TABLE_SUFFIXES = (".csv", ".tsv", *WORKBOOK_SUFFIXES)
SIZE_CAP = 64 * 2**20  # bytes
# pandas writes the whole numbers of a column with gaps as 1.0, 2.0, ...
_CODE_COLUMNS = (
    "label",
    "index",
    "patientid",
    "accessionnumber",
    "site",
    "scanner",
    "study",
    "series",
)
_UNKNOWN_PATIENTS = ("none", "unknown", "?", "-", ".")
_SAVE_AGAIN = "save the table as CSV UTF-8"


class GuessedEncodingWarning(DataWarning):
    """A warning that the encoding of a table was guessed."""


@dataclass(frozen=True)
class Table:
    """A parsed table.

    Attributes:
        columns: the column names in lower case. A column `image` is also called `file`, unless
            the table has both.
        lines: line number and cells (by column name) of every line after the header. A missing
            value is "". Numbers are written as in Python, and dates as in ISO 8601.
        ragged_lines: the error and the cells (by column name) of each line with too few or too
            many cells. These are not in `lines`, see `read_table`.
        line_break: the error for a quoted cell that spans lines which could be rows of their own,
            or None. Differential privacy refuses this, because two stray quotes hide patients.
        types: the type of each column
    """

    name: str
    columns: tuple[str, ...]
    lines: tuple[tuple[int, dict[str, str]], ...]
    findings: tuple[DataWarning, ...]
    ragged_lines: tuple[tuple[DataError, Mapping[str, str]], ...] = ()
    line_break: DataError | None = None
    types: Mapping[str, ColumnType] = field(default_factory=dict)
    header_line: int = 1

    @property
    def header_place(self) -> str:
        """The file and the line of the header, for errors."""
        return f"{self.name}:{self.header_line}"

    def has_numbers(self, column: str) -> bool:
        """Return whether most filled cells of a column are numbers."""
        return column in self.types and self.types[column].is_number

    def check_numbers(self, columns: Iterable[str], notes: WarningCollector | None = None) -> None:
        """Check that each number in these columns has one value.

        Args:
            notes: gets an objection if that value depends on other lines

        Raises:
            DataError: E334 for a number such as 250.000, if the table does not show its format
        """
        for kind in filter(None, (self.types.get(column.lower()) for column in columns)):
            if kind.doubt:
                raise kind.doubt
            if notes and kind.objection:
                notes.objections.append(kind.objection)

    def has_values(self, column: str) -> bool:
        """Return whether the table has this column, with at least one filled cell."""
        return any(cells.get(column) for _, cells in self.lines)

    def record_line_count_and_errors(self, notes: WarningCollector) -> None:
        """Record the number of lines, and the faults in how the table is divided into cells."""
        notes.totals["lines"] += len(self.lines) + len(self.ragged_lines)
        for error, _ in self.ragged_lines:
            notes.record_conflict(error)  # its cells may name another patient's files
        if self.line_break:
            notes.objections.append(self.line_break)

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
                cells = (cell for _, row in self.lines[:MAX_TITLE_LINES] for cell in row.values())
                if column in map(str.lower, cells):
                    fix = "delete the title rows above the header"
                raise DataError(codes.INVALID_MANIFEST, problem, where=self.header_place, fix=fix)

    def refuse_synonyms(self, standards: Iterable[str]) -> None:
        """Check that no missing standard column is there under another name, such as `hospital`.

        Raises:
            DataError: E335, because a run must neither guess nor ignore such a column
        """
        for standard, column in product(standards, self.columns):
            if standard in self.columns or not is_alias(column, standard):
                continue
            values = {cells[column].lower() for _, cells in self.lines} - {""}
            if standard == "split":  # its synonyms have many other meanings
                values &= SPLIT_NAMES.keys()
            if values:
                problem = f"the table has no column {standard}, but a column {column}"
                other = f"rename the column to {standard}, or to another name if it is not that"
                raise make_import_error(problem, self.header_place, other)


def read_table(
    name: str, *, allow_ragged: bool = False, has_header: bool = True, checks_numbers: bool = True
) -> Table:
    """Read a workbook, or a text whose cells are separated by commas, semicolons, tabs or bars.

    The encoding can be UTF-8, or UTF-16 with a byte order mark. Otherwise Windows-1252 is assumed.
    Titles above the header, and last rows of totals, are left out.

    Args:
        allow_ragged: whether a few lines with too few or too many cells are set aside instead of
            refused. Report them with `Table.record_line_count_and_errors`.
        has_header: whether the first line names the columns. Otherwise they are called 1, 2, ...
        checks_numbers: whether an ambiguous number is refused in any column. Otherwise call
            `Table.check_numbers` for the columns that are used.

    Raises:
        DataError: E301, E307, E308 or E334
    """
    raw = _read_bytes(name)
    text, warnings = _decode(raw, name)
    text, header, delimiter = remove_titles(text)
    lines, line_break = _split_cells(text, delimiter, name)
    header_line = lines[0][0] if lines else 1
    if lines and not has_header:
        lines.insert(0, (0, [str(k + 1) for k in range(len(lines[0][1]))]))
    names = [cell.lower() for cell in lines.pop(0)[1]] if lines else []
    del lines[len(lines) - count_total_rows([cells for _, cells in lines]) :]
    if _has_row_names(header, len(names), [cells for _, cells in lines]):
        names.insert(0, "")
    _check_column_names(names, f"{name}:{header_line}")
    ragged = _find_ragged_lines(len(names), lines, name)
    lines = [(number, cells) for number, cells in lines if len(cells) == len(names)]
    # Skipping is no cure for a wrong header, or for an open quote that swallows further lines.
    has_open_quote = any(len(cell.splitlines()) > 1 for _, cells in ragged for cell in cells)
    if ragged and (not allow_ragged or len(ragged) >= len(lines) or has_open_quote):
        raise summarize_faults([Fault(error) for error, _ in ragged])
    columns = tuple(_name_cells(names, names))
    named = tuple((number, _name_cells(names, cells)) for number, cells in lines)
    types = decide_column_types(name, columns, named, delimiter, is_workbook=is_workbook(raw))
    for column, kind in types.items():
        if kind.spellings:
            for _, row in named:
                row[column] = kind.spellings.get(row[column], row[column])
    table = Table(
        name,
        columns,
        named,
        warnings,
        ragged_lines=tuple((error, _name_cells(names, cells)) for error, cells in ragged),
        line_break=line_break,
        types=types,
        header_line=header_line,
    )
    if checks_numbers:
        table.check_numbers(filter(table.has_numbers, columns))
    return table


def clean_cell(column: str, cell: str) -> str:
    """Return a cell as `read_table` does: "" for a missing value, and 7 for the code 7.0."""
    if column in ("site", "scanner", "twin") and cell == "na":  # a valid name of a twin, like "eu"
        return cell
    if is_missing(cell) or (column == "patient" and cell.lower() in _UNKNOWN_PATIENTS):
        return ""
    if simplify_column_name(column) in _CODE_COLUMNS:
        return strip_zero_decimals(cell) or cell
    return cell


def read_table_text(name: str) -> tuple[str, str]:
    """Return a table's text without titles, and its delimiter. An undecodable byte is replaced.

    Raises:
        DataError: E301, E307, E308 or E334
    """
    raw = _read_bytes(name)
    text = convert_workbook(raw, name) if is_workbook(raw) else decode_text(raw).text
    text, _, delimiter = remove_titles(text)
    return text, delimiter


def _name_cells(names: Sequence[str], cells: Sequence[str]) -> dict[str, str]:
    """Return the cleaned cells of a line by column name."""
    named = {name: clean_cell(name, cell) for name, cell in zip(names, cells, strict=False)}
    if "image" in named:
        named.setdefault("file", named["image"])
    return named


def _has_row_names(header: str, width: int, rows: Sequence[Sequence[str]]) -> bool:
    """Return whether each row starts with a name that has no header, as R's write.table does."""
    if not rows or any(len(cells) != width + 1 for cells in rows):
        return False
    if not any(cells[-1] for cells in rows):  # the lines merely end with a delimiter
        return False
    names = {cells[0] for cells in rows}
    return len(names) == len(rows) and (header.startswith('"') or all(map(str.isdecimal, names)))


def _check_column_names(columns: Sequence[str], where: str) -> None:
    """Raise E334 for a repeated column name."""
    if any(n > 1 and column for column, n in Counter(columns).items()):
        problem = "the table has two columns of the same name"
        raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix="keep one")


def _find_ragged_lines(
    width: int, lines: Sequence[tuple[int, list[str]]], name: str
) -> list[tuple[DataError, list[str]]]:
    """Return an error and the cells of each line that does not have `width` cells."""
    ragged = []
    for number, cells in lines:
        if len(cells) != width:
            problem = f"the line has the wrong number of cells: {len(cells)} instead of {width}"
            fix = "put cells with commas or semicolons in quotes"
            error = DataError(codes.INVALID_MANIFEST, problem, where=f"{name}:{number}", fix=fix)
            ragged.append((error, cells))
    return ragged


def _read_bytes(name: str) -> bytes:
    path = Path(name).expanduser()
    if find_archive(path):
        return open_file(path, name, SIZE_CAP).read()
    if check_regular_file(path, name) > SIZE_CAP:
        raise DataError(
            codes.INVALID_MANIFEST, f"the table is larger than {SIZE_CAP >> 20} MB", where=name
        )
    try:
        return path.read_bytes()
    except OSError as failure:
        problem = translate_os_error(failure, name)
    raise problem


def _decode(raw: bytes, name: str) -> tuple[str, tuple[DataWarning, ...]]:
    if is_workbook(raw):
        return convert_workbook(raw, name), ()
    text, guessed_line = decode_text(raw)
    if not guessed_line:
        return text, ()
    if "\N{REPLACEMENT CHARACTER}" in text:
        problem = "the table has an unknown encoding"
        raise DataError(codes.INVALID_MANIFEST, problem, where=name, fix=_SAVE_AGAIN)
    guess = f"the table is read as Windows-1252; if names look wrong, {_SAVE_AGAIN}"
    return text, (GuessedEncodingWarning(codes.INVALID_MANIFEST, guess),)


def _split_cells(
    text: str, delimiter: str, name: str
) -> tuple[list[tuple[int, list[str]]], DataError | None]:
    """Return the line number and the cells of every non-empty CSV line, and `Table.line_break`."""
    if "\0" in text:
        raise DataError(
            codes.INVALID_MANIFEST,
            "the table contains NUL bytes, so it is not a plain text file",
            where=name,
            fix=_SAVE_AGAIN,
        )
    written = io.StringIO(text, newline="").readlines()
    reader = csv.reader(written, delimiter=delimiter)
    lines: list[tuple[int, list[str]]] = []
    line_break = None
    start = 0
    with suppress(csv.Error):
        for cells in reader:
            if reader.line_num > start + 1:  # raise if a stray quote has swallowed these lines
                parts = written[start : reader.line_num]
                next(csv.reader(parts, delimiter=delimiter, strict=True))
                header = next((earlier for _, earlier in lines if any(earlier)), [])
                if not line_break and _can_hide_row(parts, delimiter, len(header)):
                    line_break = _make_line_break_error(f"{name}:{start + 1}")
            start = reader.line_num
            lines.append((reader.line_num, [cell.strip() for cell in cells]))
        return [(number, cells) for number, cells in lines if any(cells)], line_break
    where = f"{name}:{start + 1}"
    problem = "the table is not well-formed CSV"
    raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix="check the quotes")


def _can_hide_row(parts: list[str], delimiter: str, width: int) -> bool:
    """Return whether any line of a multi-line record could be a row of `width` cells itself."""
    return any(part.count(delimiter) + 1 >= width for part in parts)


def _make_line_break_error(where: str) -> DataError:
    problem = "a quoted cell spans several lines, and could hide the lines of other patients"
    fix = "remove the stray quotes, the line break or the column"
    return DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)


def list_cells(table: Table, column: str) -> list[str]:
    """Return the cells of a column, from the first line to the last."""
    return [cells[column] for _, cells in table.lines]


def copy_columns(table: Table, sources: Mapping[str, str]) -> Table:
    """Return the table with a copy of some columns. `sources` maps each new name to an old one."""
    lines = tuple(
        (number, cells | {new: clean_cell(new, cells[old]) for new, old in sources.items()})
        for number, cells in table.lines
    )
    columns = tuple(dict.fromkeys([*table.columns, *sources]))
    types = {new: table.types.get(old, ColumnType()) for new, old in sources.items()}
    return replace(table, columns=columns, lines=lines, types={**table.types, **types})
