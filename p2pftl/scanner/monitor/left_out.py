"""Say in words which files and values an ingest left out, and what to do about them."""

from __future__ import annotations

from collections.abc import Mapping

ODD_VALUE = "odd value: "  # prefix of an outcome in the ledger; the name of the attribute follows

# outcome -> files that are rightly not read
SET_ASIDE = {
    "scout": "scouts (localizers); their exposures count through the dose report",
    "screenshot": "screenshots, such as dose screens; have the scanner send its dose report (RDSR)",
    "index": "indexes of a CD (DICOMDIR); the files that they list are read",
    "ignored": "links, hidden names and unfinished files (.part, .tmp)",
}
_COPY_AGAIN = "copy or export them again"
_REFUSALS = {
    "E307": "files or folders that cannot be read; check their permissions",
    "E310": f"named like DICOM, but empty or something else; {_COPY_AGAIN}",
    "E311": f"header cut short or damaged; {_COPY_AGAIN}",
    "E312": f"pixels cut short; {_COPY_AGAIN}",
    "E314": f"images without pixels; {_COPY_AGAIN}",
    "E315": "too large; export them as one file for each slice",
    "E319": "DICOM, but neither CT images nor dose reports of CT",
    "E323": "deflated and too large; export them uncompressed",
    "E324": f"nested too deeply; {_COPY_AGAIN}",
}


def format_left_out(
    refused: Mapping[str, int], set_aside: Mapping[str, int], odd_values: Mapping[str, int]
) -> list[str]:
    """Return one line for each reason.

    Args:
        refused: error code -> files
        set_aside: key of `SET_ASIDE` -> files
        odd_values: name of an attribute -> files in which its value was left out
    """
    lines = [
        f"refused {count} ({code}): {_REFUSALS.get(code, 'see docs/errors.md')}"
        for code, count in refused.items()
    ]
    lines += [f"set aside {count}: {SET_ASIDE[kind]}" for kind, count in set_aside.items()]
    lines += [
        f"value left out in {count} file{'s' * (count != 1)}, the rest is kept: {name}"
        for name, count in odd_values.items()
    ]
    return lines
