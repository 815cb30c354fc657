r"""Print text to the terminal with its control characters escaped.

Names and texts of files, scanners and foreign run folders may hold some. A terminal would obey
them: move the cursor, hide text, change its order. They are shown as \x1b instead.
"""

import json
import math
import re
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TextIO

# C0 without tab and line feed, DEL, C1, direction overrides and isolates, lone surrogates
CONTROL_CHARACTERS = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)
_BLANK_LETTERS = "\u115f\u1160\u3164\uffa0"  # Hangul fillers, which look like spaces


def escape_control_characters(text: str) -> str:
    r"""Return `text` with each control character written out, such as \x1b for ESC."""
    return CONTROL_CHARACTERS.sub(lambda match: ascii(match[0])[1:-1], text)


def quote_text(text: str) -> str:
    """Quote untrusted text so that it cannot be mistaken for part of the surrounding message.

    A plain name stays. Anything else stands in double quotes, with escapes for all but letters,
    digits and printable ASCII.
    """
    if re.fullmatch(r"\w[\w./:-]*", text, re.ASCII) and text[-1] not in ".:":
        return text
    shown = (
        char if char.isalnum() and char not in _BLANK_LETTERS else json.dumps(char)[1:-1]
        for char in text
    )
    return f'"{"".join(shown)}"'


class StatusLine:
    """The temporary last line of the terminal, which is erased before any other output.

    Attributes:
        lock: makes other output wait while progress is printed
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self._stream: TextIO | None = None  # where the line is visible
        self._last_output_at = time.monotonic()
        self._writers = 0

    def draw(self, text: str, stream: TextIO) -> None:
        """Replace the line with `text`, which may be empty. The caller must hold `lock`."""
        if text or self._stream:
            self._stream = stream if text else None
            print(f"\r{escape_control_characters(text)}\x1b[K", end="", file=stream, flush=True)

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """Erase the status line, and keep it hidden during the `with` block."""
        try:
            with self.lock, suppress(OSError, ValueError):
                self._writers += 1
                if self._stream:
                    self.draw("", self._stream)
            yield
        finally:
            with self.lock:
                self._writers -= 1
                self._last_output_at = time.monotonic()

    def seconds_since_last_output(self) -> float:
        """Return the seconds since the last output other than the status line."""
        return 0.0 if self._writers else time.monotonic() - self._last_output_at


status_line = StatusLine()


def print_text(text: str, file: TextIO | None = None) -> None:
    """Print text with control characters escaped, to `file` or standard output."""
    # in one write, so that no other thread comes between the text and its line end
    with status_line.suspend():
        print(escape_control_characters(text) + "\n", end="", file=file, flush=True)


def format_count(count: int, singular: str) -> str:
    """Format a number of things: "1 twin", "8 twins", "1,024 messages"."""
    return f"{count:,} {singular if count == 1 else pluralize(singular)}"


def format_wall_time(value: float | None) -> str:
    """Format seconds of wall time as minutes and seconds: "0:42", "1:02:03"."""
    if value is None or not math.isfinite(value):
        return "-:--"
    minutes, seconds = divmod(max(0, int(value)), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02d}:{seconds:02d}" if hours else f"{minutes}:{seconds:02d}"


def pluralize(singular: str) -> str:
    """Return the plural of a regular noun, of "study" or of "series"."""
    return singular if singular.endswith("series") else re.sub(r"study$", "studie", singular) + "s"


def replace_patient_noun(text: str, group: str) -> str:
    """Replace the word "patient" in a text with `group`, such as "block" or "image"."""
    return re.sub(r"\bpatient(?=s?\b)", group, text)


def join_names(names: Iterable[object]) -> str:
    """Join names: "a", "a and b", "a, b and c"; more than five end in "and 12 more"."""
    shown = [str(name) for name in names]
    if len(shown) > 5:
        shown = [*shown[:4], f"{len(shown) - 4} more"]
    return " and ".join([", ".join(shown[:-1]), shown[-1]] if len(shown) > 1 else shown)
