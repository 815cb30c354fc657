"""Choose the series number and description under which a viewer lists a PACS result."""

import unicodedata
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

from p2pftl.core.errors import DataError
from p2pftl.data.dicom.derived_object import LONG_TEXT, sanitize_dicom_text
from p2pftl.data.dicom.dicom_file import read_elements
from p2pftl.data.dicom.elements import parse_decimal, silence_pydicom

FIRST_NUMBER = 9000
NUMBER_STEP = 10_000
MAX_SOURCE_NUMBER = 10**9  # keeps the result's number within a DICOM integer string (IS)
RESEARCH = "RESEARCH, not for clinical use"


class SeriesName(NamedTuple):
    """The SeriesNumber (None if unusable) and ASCII SeriesDescription of a series."""

    number: int | None
    description: str


def read_series_name(folder: Path) -> SeriesName:
    """Read a series' number and description. Both are empty if no image is readable."""
    for image in sorted(folder.glob("*.dcm")):
        with suppress(DataError):
            return _read_name(image)
    return SeriesName(None, "")


def _read_name(image: Path) -> SeriesName:
    with silence_pydicom():
        elements = read_elements(image, "an image", "SeriesNumber", "SeriesDescription")
        number = parse_decimal(elements.get_text("SeriesNumber"))
        text = elements.get_text("SeriesDescription")
    # The result inherits the source's character set, and ASCII is valid in all of them.
    plain = unicodedata.normalize("NFKD", text).encode("ascii", "ignore").decode()
    usable = int(number) if number is not None and 0 <= number < MAX_SOURCE_NUMBER else None
    return SeriesName(usable, " ".join(sanitize_dicom_text(plain).split()))


def name_result_series(
    source: SeriesName, marks: Sequence[str], taken: Collection[int]
) -> tuple[int, str]:
    """Return the SeriesNumber and SeriesDescription for a PACS result.

    The description lists the warnings first, then as much of the source series' name as fits.

    Args:
        marks: the warnings besides `RESEARCH`
        taken: the numbers of the other answers in the study
    """
    numbers = count(FIRST_NUMBER + (source.number or 0), NUMBER_STEP)
    number = next(one for one in numbers if one not in taken)
    short = "" if source.number is None else f"#{source.number}"
    warnings = "; ".join([RESEARCH, *marks])
    if len(f"{warnings}; {short}") > LONG_TEXT:
        warnings = "; ".join(["RESEARCH", *marks])
    description = f"{warnings}; {f'{short} {source.description}'.strip()}"
    return number, description[:LONG_TEXT].rstrip("; ")
