"""Check the codes and values in notes and messages, without their wording."""

import re
from collections.abc import Iterable


def list_counts(notes: Iterable[object]) -> list[str]:
    """Return code and count of each data note, such as "E333 4 of 8 files"."""
    return [re.match(r"E\d+( \d+ of \d+ \w+)?", str(note))[0] for note in notes]  # type: ignore[index]


def has_parts(text: str, *parts: str) -> bool:
    """Return whether a text has all parts, in this order."""
    return bool(re.search(".*".join(map(re.escape, parts)), text))
