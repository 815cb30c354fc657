"""Name and number an answer, so that a viewer's series list shows its warnings and its source."""

from __future__ import annotations

import unicodedata
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

from p2pftl.core.errors import DataError
from p2pftl.data.dicom.derived_object import LONG_TEXT, fit_text
from p2pftl.data.dicom.dicom_file import read_elements
from p2pftl.data.dicom.elements import parse_decimal, silence_pydicom

FIRST_NUMBER = 9000
NUMBER_STEP = 10_000
MAX_SOURCE_NUMBER = 10**9  # so that the answer's fits the VR IS
RESEARCH = "RESEARCH, not for clinical use"


class SeriesName(NamedTuple):
    """SeriesNumber, None if it has no usable one, and SeriesDescription in ASCII."""

    number: int | None
    description: str


def read_series_name(folder: Path) -> SeriesName:
    """Read the name of the series in a folder; it is empty if no image can be read."""
    for image in sorted(folder.glob("*.dcm")):
        with suppress(DataError):
            return _read_name(image)
    return SeriesName(None, "")


def _read_name(image: Path) -> SeriesName:
    with silence_pydicom():
        elements = read_elements(image, "an image", "SeriesNumber", "SeriesDescription")
        number = parse_decimal(elements.text("SeriesNumber"))
        text = elements.text("SeriesDescription")
    # ASCII is the same in whatever character set the answer must take from its source.
    plain = unicodedata.normalize("NFKD", text).encode("ascii", "ignore").decode()
    usable = int(number) if number is not None and 0 <= number < MAX_SOURCE_NUMBER else None
    return SeriesName(usable, " ".join(fit_text(plain).split()))


def name_answer(
    source: SeriesName, marks: Sequence[str], taken: Collection[int]
) -> tuple[int, str]:
    """Return number and description of an answer: the warnings, then what fits of its source.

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
