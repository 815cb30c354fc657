"""Summarise all faults of a data set in one error, and list them for the data's owner."""

import os
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from p2pftl.core.errors import DataError
from p2pftl.core.utils.csv_cells import format_csv_rows

MAX_OTHER_KINDS = 5  # in the error message; the list has all of them


@dataclass(frozen=True)
class Fault:
    """A data error together with the file, table line or patient that it affects.

    Paths can identify patients, so they appear only in `format_fault_list`.

    Attributes:
        file: the affected file or folder, if known
        other_file: the file that `file` conflicts with, or its first mask
    """

    error: DataError
    file: Path | None = field(default=None, repr=False)
    other_file: Path | None = field(default=None, repr=False)


def strip_file_specific_details(problem: str) -> str:
    """Remove file-specific details from an error message, so that equal errors can be counted."""
    return re.sub(r"(: \d|; allowed).*", "", problem)


def format_fault_list(faults: Sequence[Fault]) -> bytes:
    """Format a data set's errors as a CSV table with the absolute path of each file.

    Never put the result in a report.
    """
    rows: list[Sequence[object]] = [("code", "problem", "where", "file", "other_file")]
    for fault in faults:
        paths = [os.path.abspath(path) if path else "" for path in (fault.file, fault.other_file)]
        rows.append((fault.error.code, fault.error.problem, fault.error.where, *paths))
    return os.fsencode(format_csv_rows(rows))


def summarize_faults(faults: Sequence[Fault], list_file: Path | None = None) -> DataError:
    """Combine a data set's errors into one that describes the first and counts the rest.

    The errors are counted by kind.

    Args:
        list_file: the saved result of `format_fault_list`, for the faults of a data source
    """
    first = faults[0].error
    kinds = Counter(
        (one.error.code, strip_file_specific_details(one.error.problem)) for one in faults
    )
    same = kinds.pop((first.code, strip_file_specific_details(first.problem)))
    problem = first.problem
    if same > 1:
        problem += f" (the first of {same} such faults)"
    sentences = [first.fix]
    if kinds:
        others = [f"{n} x {code} ({text})" for (code, text), n in kinds.most_common()]
        if len(others) > MAX_OTHER_KINDS:
            others[MAX_OTHER_KINDS:] = ["and more"]
        sentences.append(f"Also found: {', '.join(others)}")
    if list_file:
        if "broken: skip" not in first.fix:
            sentences.append("To leave out the faulty data, set data.broken: skip")
        sentences.append(f"All faults are listed in {list_file}")
    fix = ". ".join(filter(None, sentences)).replace("?. ", "? ")
    return DataError(first.code, problem, where=first.where, fix=fix)
