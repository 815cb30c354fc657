"""Remove identifying text from hand-typed region and segment names (PS3.15 E.3.5)."""

import re
from collections.abc import Mapping

DUMMY_TEXT = "REMOVED"
_PLAIN_NAME = re.compile(r"[ -\[\]-~]{1,64}")  # valid as LO in every character set


def match_structures(name: str, structures: Mapping[str, str]) -> list[str]:
    """Return the structures whose regular expressions match the whole of a name."""
    return [own for own, pattern in structures.items() if re.fullmatch(pattern, name)]


def clean_name(name: str, structures: Mapping[str, str]) -> str:
    """Return a de-identified region name that still matches the same structure patterns.

    The structure's own name is used if its pattern accepts it. Otherwise only the characters that
    the patterns need are kept: with `GTV.*`, "GTV Miller" becomes "GTV".
    """
    wanted = match_structures(name, structures)

    def matches_same_structures(text: str) -> bool:
        return bool(text) and text == text.strip() and match_structures(text, structures) == wanted

    for own in (*wanted, DUMMY_TEXT):
        if _PLAIN_NAME.fullmatch(own) and matches_same_structures(own):
            return own
    # From right to left, truncate, drop or mask each character if the matches stay the same.
    for place in reversed(range(len(name))):
        shorter = (name[:place] + other + name[place + 1 :] for other in ("", "x", "X", "0"))
        name = next(filter(matches_same_structures, (name[:place].rstrip(), *shorter)), name)
    return name
