"""Find the table in a file: its delimiter, the titles above its header and the totals below it."""

import csv
import math
import re
from collections.abc import Sequence
from contextlib import suppress

from p2pftl.data.table_dates import is_date
from p2pftl.data.table_numbers import list_readings

MAX_TITLE_LINES = 20
SAMPLED_LINES = 20
_DELIMITERS = ",;\t|"
_FILE_NAME = re.compile(r".*\.(png|jpe?g|bmp|tiff?|dcm|nii|gz|mh[ad]|nrrd)", re.IGNORECASE)
_TOTAL = re.compile(
    r"(grand )?tota(l[es]?|al)|sum(me)?|gesamt\w*|mean|average|mittelwert|count", re.IGNORECASE
)

type _Rows = Sequence[Sequence[str]]


def remove_titles(text: str) -> tuple[str, str, str]:
    """Return a table's text with all lines above the header emptied, the header, and the delimiter.

    A line is a title if it fills one cell. Other lines, such as "Exported by;Jane Doe", count as
    titles only above a line that clearly is the header.
    """
    text = re.sub(r'\A"?sep=."?[,;\t]*(?=[\r\n])', "", text)
    matches = re.finditer(r'[^\r\n]*?[^\s,;|"][^\r\n]*', text)
    first = [one for one, _ in zip(matches, range(MAX_TITLE_LINES + SAMPLED_LINES), strict=False)]
    if not first:
        return text, "", ","
    header = first[_count_titles([one[0] for one in first])]
    above = re.sub(r"[^\r\n]+", " ", text[: header.start()])
    return above + text[header.start() :], header[0], _find_delimiter(header[0])


def count_total_rows(rows: _Rows) -> int:
    """Count the last rows that summarise the others, such as `Total,40,`."""
    end = len(rows)
    while end > 1 and _TOTAL.fullmatch(next(filter(None, rows[end - 1])).rstrip(":")):
        end -= 1
    while end < len(rows) and not _is_summary(rows[end], rows[:end]):
        end += 1
    return len(rows) - end


def _find_delimiter(line: str) -> str:
    """Return the most frequent delimiter in a line, outside quotes."""
    if re.fullmatch(r'"[^"]*"( "[^"]*")+\s*', line):  # the default of R's write.table
        return " "
    return max(_DELIMITERS, key=re.sub(r'"[^"]*"', "", line).count)


def _count_titles(lines: Sequence[str]) -> int:
    fallback = 0
    for number, line in enumerate(lines[: MAX_TITLE_LINES + 1]):
        rows = [_split_line(one, _find_delimiter(line)) for one in lines]
        header = rows[number]
        below = rows[number + 1 :]
        alike = [row for row in below if len(row) == len(header)]
        if _is_title(header) or (below and 2 * len(alike) <= len(below)):
            continue
        if any(map(_is_value, filter(None, header))) and not all(map(_is_title, rows[:number])):
            continue
        follows_titles = all(map(_is_title, rows[:number]))
        if follows_titles and below:
            fallback = number
        if _names_all_columns(header, alike) and not any(map(_is_value, header)):
            is_clear = follows_titles or _differs_from_rows(header, alike)
            return number if is_clear and below else fallback
    return fallback


def _split_line(line: str, delimiter: str) -> list[str]:
    with suppress(csv.Error):
        return [cell.strip() for cell in next(csv.reader([line], delimiter=delimiter))]
    return [line]


def _is_title(cells: Sequence[str]) -> bool:
    is_series = len(cells) == 2 and not cells[0]  # pandas gives the index no name
    return sum(map(bool, cells)) < 2 and not is_series


def _is_value(cell: str) -> bool:
    return bool(list_readings(cell) or is_date(cell) or _FILE_NAME.fullmatch(cell))


def _names_all_columns(header: Sequence[str], rows: _Rows) -> bool:
    """Return whether each column that most rows fill has a name, except for an index."""
    unnamed = (k for k, name in enumerate(header) if k and not name)
    return all(2 * sum(bool(row[k]) for row in rows) <= len(rows) for k in unnamed)


def _differs_from_rows(header: Sequence[str], rows: _Rows) -> bool:
    """Return whether a name without a digit stands above values, or above IDs such as p7."""
    return any(
        name
        and not re.search(r"\d", name)
        and all(_is_value(c) or re.search(r"\d", c) for c in own)
        for k, name in enumerate(header)
        if (own := [row[k] for row in rows if row[k]])
    )


def _is_summary(row: Sequence[str], others: _Rows) -> bool:
    """Return whether a row that begins with a word such as Total cannot be a case of that name."""
    _, *numbers = (k for k, cell in enumerate(row) if cell)
    if len(row) < 2 or not all(re.match(r"[-+=]?(\d|[A-Z]+\()", row[k]) for k in numbers):
        return False
    if not numbers or "" in row[:-1] or len(row) != len(others[0]):
        return True
    for k in numbers:
        for mark, value in list_readings(row[k]).items():
            cells = (list_readings(one[k]).get(mark) for one in others if len(one) > k)
            total = math.fsum(map(float, filter(None, cells)))
            wanted = (total, total / len(others), len(others))
            if any(math.isclose(float(value), one, rel_tol=0.01) for one in wanted):
                return True
    return False
