"""Explain why a file cannot be opened as a picture, without quoting its name or content."""

import re
import warnings
from contextlib import suppress
from typing import BinaryIO

from PIL import TiffImagePlugin

_START_BYTES = 4096
_EXPORT = "export it as PNG from the program that wrote it"
_FETCH_AGAIN = "download or copy it again"
# The patterns match the start of a file, and the first match counts.
_OTHER_FORMATS = {
    "DICOM": rb".{128}DICM",  # its preamble can be a TIFF header
    "NIfTI": rb".{344}n[+i]1\0",
    "NumPy": rb"\x93NUMPY",
    "JPEG 2000": rb"\0\0\0\x0cjP  |\xff\x4f\xff\x51",
    "HEIF or AVIF": rb".{4}ftyp(hei|mif1|avi)",
    "PDF": rb"%PDF-",
    "zip": rb"PK\x03\x04",
    "gzip": rb"\x1f\x8b",
}
_OWN_FORMATS = {
    "PNG": rb"\x89PNG",
    "JPEG": rb"\xff\xd8",
    "BMP": rb"BM.{4}\0{4}",
    "TIFF": rb"II[*+]\0|MM\0[*+]",
    "WebP": rb"RIFF.{4}WEBP",
    "PGM": rb"P[1-6]\s",
    "GIF": rb"GIF8[79]a",
}
_WEB_PAGE = rb"(?i)(\xef\xbb\xbf)?\s*(<\?xml[^>]*>\s*)?<(!doctype html|html|head|body)"
_DEEP_JPEG = rb"\xff\xd8.*\xff[\xc0-\xc3]\0[\x0b\x11][\x09-\x10]"  # a frame of 9 to 16 bits
_TEXT = rb"[^\0-\x08\x0e-\x1f]+\Z"


def explain_unopened_image(file: BinaryIO) -> tuple[str, str]:
    """Return the problem of a file that Pillow cannot open, and its remedy."""
    try:
        file.seek(0)
        start = file.read(_START_BYTES)
    except OSError:
        return "the disk or network gave an error while the file was read", _FETCH_AGAIN

    def begins_with(pattern: bytes) -> bool:
        return re.match(pattern, start, re.DOTALL) is not None

    if not start:
        return "the file is empty", _FETCH_AGAIN
    if begins_with(_WEB_PAGE):
        return "the file is an HTML page, such as a failed download leaves", _FETCH_AGAIN
    if name := next((name for name, mark in _OTHER_FORMATS.items() if begins_with(mark)), ""):
        problem = f"the file is in {name} format, and so is not read as a picture"
        return problem, "give it the suffix of that format, or convert it to PNG"
    if begins_with(_DEEP_JPEG):
        return "the JPEG file has more than 8 bits for a value, which is unsupported", _EXPORT
    name = next((name for name, mark in _OWN_FORMATS.items() if begins_with(mark)), "")
    if name == "TIFF" and _has_intact_tags(file, start):
        problem = "the TIFF file's tags state an unsupported kind of pixels or compression"
        return f"{problem}, so it must be saved again", _EXPORT
    if name:
        problem = f"the {name} file's header is damaged, truncated or of an unsupported kind"
        return problem, f"{_FETCH_AGAIN}, or {_EXPORT}"
    if begins_with(_TEXT):
        return "the file holds text, and no picture", f"{_FETCH_AGAIN}, or remove it"
    return "the file is not an image of a known format", "allowed: " + ", ".join(_OWN_FORMATS)


def _has_intact_tags(file: BinaryIO, start: bytes) -> bool:
    """Return whether the first page of a TIFF file has complete tags, with the page's size."""
    # Pillow only warns of truncated tags.
    with suppress(Exception), warnings.catch_warnings(action="error"):
        is_big = b"+" in start[2:4]
        tags = TiffImagePlugin.ImageFileDirectory_v2(start[: 16 if is_big else 8])
        file.seek(tags.next or 0)
        tags.load(file)
        return bool(tags[TiffImagePlugin.IMAGEWIDTH] and tags[TiffImagePlugin.IMAGELENGTH])
    return False
