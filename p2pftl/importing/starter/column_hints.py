"""Suggest subgroups and covariates for a starter scenario from the user's label table."""

import math
import re

from p2pftl.data.cells import (
    parse_numbers,
)
from p2pftl.data.column_aliases import is_alias
from p2pftl.data.columns import MAX_LEVELS
from p2pftl.data.manifest import is_reserved_column
from p2pftl.importing.imported_data import ImportedData

MAX_SUBGROUPS = 8
# Only these columns are suggested as covariates. Others, such as a radiologist's score, may leak
# the label.
_CLINICAL = re.compile(r"(^|_)(age|diameter|size|volume|weight|bmi|years)(_|$)")


def suggest_columns(data: ImportedData) -> tuple[str, str]:
    """Return commented-out YAML that suggests `model.covariates` and `evaluate.subgroups`.

    The lines contain column names and rounded ranges, but no patient's values.
    """
    rows = data.rows
    if not rows or data.use == "volumes" or data.use.endswith("boxes"):
        return "", ""
    targets = data.keys.get("targets", ())
    ranges = []
    subgroups = list[str]()
    for name in rows[0]:
        if (
            name in map(str.lower, targets)
            or is_reserved_column(name)
            or not re.fullmatch(r"[a-z]\w{2,40}", name)
        ):
            continue
        cells = {row.get(name, "") for row in rows} - {""}
        numbers = parse_numbers(cells)
        if _CLINICAL.search(name) and len(numbers) == len(cells) > MAX_LEVELS:
            ranges.append(f"{name}: {_suggest_scale(min(numbers), max(numbers))}")
            subgroups.insert(0, name)
        elif not (is_alias(name, "site") or name == "scanner") and 1 < len(cells) <= len(rows) / 2:
            subgroups.append(name)
    covariates = ", ".join(ranges) or "COLUMN: {range: [0, 100]}"
    lines = (
        f"  # covariates: {{{covariates}}}    # inputs of the head; then run p2pftl import\n",
        f"# evaluate: {{subgroups: [{', '.join(subgroups[:MAX_SUBGROUPS])}]}}"
        "    # results by these columns; then run p2pftl import\n",
    )
    return lines if subgroups else ("", "")


def _suggest_scale(low: float, high: float) -> str:
    """Format a covariate range, rounded outwards to hide the patients' exact extreme values."""
    steps = [10 ** math.floor(math.log10(abs(end) or 1)) for end in (low, high)]
    low = math.floor(low / steps[0]) * steps[0]
    high = math.ceil(high / steps[1]) * steps[1]
    log_scale = ", log: true" if 0 < 10 * low < high else ""
    return f"{{range: [{low:.12g}, {high:.12g}]{log_scale}}}"
