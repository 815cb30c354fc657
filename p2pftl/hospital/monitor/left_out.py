"""Describe the files and values that were skipped during ingestion, with suggested fixes."""

from collections.abc import Mapping

from p2pftl.core import codes

ODD_VALUE = "odd value: "  # prefix of an outcome in the store; the name of the attribute follows

# Outcome -> description of the files that are skipped on purpose.
SET_ASIDE = {
    "scout": "scouts (localizers); their exposures count through the dose report",
    "screenshot": "screenshots, such as dose screens; have the scanner send its dose report (RDSR)",
    "index": "indexes of a CD (DICOMDIR); the files that they list are read",
    "ignored": "links, hidden names and unfinished files (.part, .tmp)",
}
_COPY_AGAIN = "copy or export them again"
_REFUSALS = {
    codes.PERMISSION_DENIED: "files or folders that cannot be read; check their permissions",
    codes.NOT_DICOM: f"named like DICOM, but empty or something else; {_COPY_AGAIN}",
    codes.MALFORMED_HEADER: f"header cut short or damaged; {_COPY_AGAIN}",
    codes.DAMAGED_PIXEL_DATA: f"pixels cut short; {_COPY_AGAIN}",
    codes.NO_PIXEL_DATA: f"images without pixels; {_COPY_AGAIN}",
    codes.INVALID_IMAGE_SIZE: "too large; export them as one file for each slice",
    codes.NOT_A_CT_SLICE: "DICOM, but neither CT images nor dose reports of CT",
    codes.INVALID_COMPRESSED_DATA: "deflated and too large; export them uncompressed",
    codes.SEQUENCES_TOO_DEEP: f"nested too deeply; {_COPY_AGAIN}",
}


def format_skip_reasons(
    refused: Mapping[str, int], set_aside: Mapping[str, int], odd_values: Mapping[str, int]
) -> list[str]:
    """Return one line of text for each reason why files or values were skipped.

    Args:
        refused: error code -> number of files
        set_aside: key of `SET_ASIDE` -> number of files
        odd_values: attribute name -> number of files in which its value was invalid
    """
    lines = [
        f"refused {count} ({code}): {_REFUSALS.get(code, 'see docs/reference/errors.md')}"
        for code, count in refused.items()
    ]
    lines += [f"set aside {count}: {SET_ASIDE[kind]}" for kind, count in set_aside.items()]
    for name, count in odd_values.items():
        files = "file" if count == 1 else "files"
        lines.append(f"value left out in {count} {files}, the rest is kept: {name}")
    return lines
