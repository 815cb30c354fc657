"""A file that cannot be decoded gets its true reason, which quotes nothing of the file."""

import gzip
import io
import re
import struct
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError
from p2pftl.data.image_file import read_image

SECRET = b"Mustermann"
PIXELS = np.random.default_rng(0).integers(0, 255, (16, 16, 3), np.uint8)
COMPRESSION = 259
PHOTOMETRIC = 262


def encode(kind: str, **options: Any) -> bytes:
    file = io.BytesIO()
    Image.fromarray(PIXELS).save(file, kind, **options)
    return file.getvalue()


def change_tiff_tag(tag: int, old: int, new: int) -> bytes:
    before, after = (struct.pack("<HHIH", tag, 3, 1, value) for value in (old, new))
    return encode("TIFF").replace(before, after, 1)


FILES = {
    "empty": (b"", "is empty"),
    "web page": (b"\n<!DOCTYPE html><title>" + SECRET, "HTML"),
    "text": (b"BMI of " + SECRET, "holds text"),
    "DICOM": (bytes(128) + b"DICM" + SECRET, "DICOM"),
    "GIF header": (encode("GIF")[:12], "GIF.*header"),
    "PDF": (b"%PDF-1.4 " + SECRET, "PDF"),
    "gzip": (gzip.compress(SECRET), "gzip"),
    "unknown": (b"\1\2" + SECRET, "known format"),
    "grey TIFF with three samples": (change_tiff_tag(PHOTOMETRIC, 2, 1), "TIFF.*tags.*unsupported"),
    "TIFF in JPEG 2000": (change_tiff_tag(COMPRESSION, 1, 34712), "TIFF.*tags.*unsupported"),
    "TIFF in no known codec": (change_tiff_tag(COMPRESSION, 1, 32809), "compression"),
    "TIFF without its tags": (encode("TIFF", compression="tiff_lzw")[:200], "TIFF.*damaged"),
    "TIFF with some tags": (encode("TIFF")[:50], "TIFF.*damaged"),
    "JPEG of 12 bits": (encode("JPEG").replace(b"\xc0\0\x11\x08", b"\xc1\0\x11\x0c"), "8 bits"),
    "JPEG header": (encode("JPEG")[:30], "JPEG.*header"),
    "PNG header": (encode("PNG").replace(b"IHDR\0", b"IHDR\1"), "PNG.*header"),
    "BMP header": (encode("BMP")[:20], "BMP.*header"),
    "WebP header": (encode("WEBP")[:20], "WebP.*header"),
    "PGM header": (b"P5 " + SECRET, "PGM.*header"),
    "PNG pixels": (encode("PNG")[:200], "damaged or truncated$"),
}


@pytest.mark.parametrize(("content", "reason"), FILES.values(), ids=FILES)
def test_undecodable_file_gets_its_reason_without_its_name_or_content(
    tmp_path: Path, content: bytes, reason: str
) -> None:
    path = tmp_path / f"{SECRET.decode()}.png"
    path.write_bytes(content)
    with pytest.raises(DataError, match="E330") as caught:
        read_image(path, "file 1", lambda image: image.load())
    assert re.search(reason, caught.value.problem)
    assert SECRET.decode() not in str(caught.value)
    assert caught.value.__context__ is None
