"""Turn the bytes of a file that a user has saved into text."""

import codecs
from contextlib import suppress
from typing import NamedTuple


class DecodedText(NamedTuple):
    """The text of a file.

    Attributes:
        guessed_line: number of the first line that is no valid Unicode, or 0
    """

    text: str
    guessed_line: int = 0


def decode_text(raw: bytes) -> DecodedText:
    """Decode UTF-8, UTF-16 with a byte order mark, or Windows-1252, as spreadsheets save them.

    Bytes that fit none of them become U+FFFD.
    """
    has_mark = raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    encoding = "utf-16" if has_mark else "utf-8-sig"
    try:
        return DecodedText(raw.decode(encoding))
    except UnicodeDecodeError as error:
        number = error.object.count(b"\n", 0, error.start) + 1
    if has_mark:
        return DecodedText(raw.decode(encoding, "replace"), number)
    lines = raw.removeprefix(codecs.BOM_UTF8).splitlines(keepends=True)
    return DecodedText("".join(map(_decode_line, lines)), number)


def _decode_line(line: bytes) -> str:
    """Decode a line alone, so that a line in another encoding changes no other patient's ID."""
    with suppress(UnicodeDecodeError):
        return line.decode()
    return line.decode("cp1252", "replace")
