"""Reader for one ordinary image file, as 8-bit grey."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, ClassVar

import numpy as np
import numpy.typing as npt
from PIL import Image, ImageOps

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import open_file
from p2pftl.data.cache.decode_cache import Decoded, FileDecoder, ListedFile
from p2pftl.data.files import resize_to_square
from p2pftl.data.findings import NotASliceError, Reason
from p2pftl.data.patients import hash_pixels
from p2pftl.data.slice_geometry import SliceOrientation, fit_into_square

FORMATS = {
    ".png": "PNG",
    ".jpg": "JPEG",
    ".jpeg": "JPEG",
    ".bmp": "BMP",
    ".tif": "TIFF",
    ".tiff": "TIFF",
    ".webp": "WEBP",
    ".pgm": "PPM",
}
PIXEL_CAP = 64 * 2**20  # pixels; Pillow would allow 179 million
FILE_CAP = 256 * 2**20  # bytes
_GREY16_MODES = frozenset({"I", "I;16", "I;16B", "I;16L", "I;16N"})
_OPAQUE_MODES = frozenset({"1", "L", "RGB"})
_TRANSPARENT_MODES = frozenset({"LA", "La", "PA", "P", "RGBA", "RGBa"})
_EXIF_ORIENTATION = 0x0112
_EXIF_TURNS = {
    2: SliceOrientation(flip_columns=True),
    3: SliceOrientation(flip_rows=True, flip_columns=True),
    4: SliceOrientation(flip_rows=True),
    5: SliceOrientation(transpose=True),
    6: SliceOrientation(transpose=True, flip_columns=True),
    7: SliceOrientation(transpose=True, flip_rows=True, flip_columns=True),
    8: SliceOrientation(transpose=True, flip_rows=True),
}
_TURNED = Reason(codes.IMAGE_CONVERTED, "turned, as their EXIF tag says")
_COLOURED = Reason(codes.IMAGE_CONVERTED, "have colours, which become grey")


@dataclass(frozen=True)
class ImageFacts:
    """Properties of an image.

    Attributes:
        fingerprint: what it shares with its copies only
        deep_range: lowest and highest stored value of a 16-bit image, None for others
        reasons: what is changed in reading it
        size: width and height in pixels after `turn`
        turn: what its EXIF tag asks for
    """

    fingerprint: bytes
    deep_range: tuple[int, int] | None
    reasons: tuple[Reason, ...]
    size: tuple[int, int]
    turn: SliceOrientation

    @property
    def is_square(self) -> bool:
        """Whether it is as high as wide, to 1 %."""
        return min(self.size) >= 0.99 * max(self.size)


@dataclass(frozen=True)
class PictureDecoder(FileDecoder[ImageFacts]):
    """Decode an image file to the array "grey", [size, size] uint8.

    Its errors are E301, E307, E308, E315, E330 and E332.

    Attributes:
        deep_range: the values of a 16-bit image that become black and white
        stretch: whether an image that is not square is stretched, or gets a black border
    """

    size: int
    deep_range: tuple[float, float] = (0, 2**16 - 1)
    stretch: bool = True
    task: ClassVar[str] = "images"
    types: ClassVar[tuple[type, ...]] = (ImageFacts, SliceOrientation)

    def decode(self, item: ListedFile) -> Decoded[ImageFacts]:
        stored, reasons, turn = _decode_image(item.path, item.where)
        height, width = stored.shape
        levels = stored.astype(np.float32)
        own_range = None
        if stored.dtype != np.uint8:
            own_range = (int(stored.min()), int(stored.max()))
            (black, white) = self.deep_range
            levels = np.clip((levels - black) * (255.0 / (white - black)), 0, 255)
        if self.stretch:
            levels = resize_to_square(levels, self.size)
        else:
            levels = fit_into_square(levels, (height, width), self.size, 0)
        facts = ImageFacts(hash_pixels(stored), own_range, tuple(reasons), (width, height), turn)
        return Decoded(facts, {"grey": np.rint(np.clip(levels, 0, 255)).astype(np.uint8)})


def _decode_image(
    path: Path, where: str
) -> tuple[npt.NDArray[np.uint8 | np.int32], list[Reason], SliceOrientation]:
    """Return the upright grey values (int32 if of 16 bits), what was changed, and the turn."""
    stored = None
    with _open_image(path, where) as image, suppress(Exception):
        turn = _EXIF_TURNS.get(image.getexif().get(_EXIF_ORIENTATION, 1), SliceOrientation())
        stored, reasons = _to_grey_values(image)
    if stored is None:
        fix = "export the image again, or set broken: skip"
        raise DataError(codes.UNREADABLE_IMAGE, "is damaged or cut short", where=where, fix=fix)
    if stored.min() == stored.max():
        raise NotASliceError(
            codes.CONSTANT_IMAGE, "every pixel has the same value", where=where, fix="remove it"
        )
    return stored, [_TURNED] * (turn != SliceOrientation()) + reasons, turn


def _to_grey_values(image: Image.Image) -> tuple[npt.NDArray[np.uint8 | np.int32], list[Reason]]:
    reasons: list[Reason] = []
    upright = ImageOps.exif_transpose(image)
    if upright.mode in _GREY16_MODES:
        return np.asarray(upright).astype(np.int32), reasons
    if upright.mode in _TRANSPARENT_MODES:
        upright = _blend_with_black(upright.convert("RGBA"))
    if upright.mode == "RGB":  # JPEG's errors give grey images a little colour
        # One array for each channel: numpy is slow along a short last axis.
        channels = [np.asarray(channel) for channel in upright.reduce(4).split()]
        reasons += [_COLOURED] * bool(np.ptp(channels, axis=0).max() > 32)
    return np.asarray(upright.convert("L")), reasons


def _blend_with_black(image: Image.Image) -> Image.Image:
    """Return an RGBA image as RGB; most are opaque, and need no blending."""
    if np.asarray(image.getchannel("A")).min() < 255:
        image = Image.alpha_composite(Image.new("RGBA", image.size, (0, 0, 0, 255)), image)
    return image.convert("RGB")


@contextmanager
def _open_image(path: Path, where: str) -> Iterator[Image.Image]:
    """Open an image and check its format, size and mode; the pixels are not decoded yet.

    Pillow's warnings are off inside the context.
    """
    with (
        open_file(path, where, FILE_CAP) as file,
        warnings.catch_warnings(action="ignore"),
        _identify_image(file, where) as image,
    ):
        _check_image(image, where)
        yield image


def _identify_image(file: BinaryIO, where: str) -> Image.Image:
    """Return the image in a file, unless its format is unknown or it has too many pixels."""
    problem = f"has more than {PIXEL_CAP >> 20} million pixels"
    fix = "scale it down"
    try:
        image = Image.open(file, formats=sorted(set(FORMATS.values())))
        if image.width * image.height <= PIXEL_CAP:
            return image
    except Image.DecompressionBombError:
        pass
    except Exception:
        problem = "is not an image of a known format"
        fix = "allowed: " + ", ".join(sorted(FORMATS))
    raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=fix)


def _check_image(image: Image.Image, where: str) -> None:
    fix = "export it as 8-bit grey, or set broken: skip"
    width, height = image.size
    if min(width, height) < 8:
        problem = f"is {width} x {height} pixels; at least 8 x 8 are needed"
        raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=fix)
    if image.mode not in _GREY16_MODES | _OPAQUE_MODES | _TRANSPARENT_MODES:
        raise DataError(
            codes.UNREADABLE_IMAGE,
            f"has colour mode {image.mode}; allowed: grey (8 or 16 bit), palette, RGB, alpha",
            where=where,
            fix=fix,
        )
    animated = False
    with suppress(Exception):
        animated = bool(getattr(image, "is_animated", False))
    if animated:
        raise DataError(
            codes.UNREADABLE_IMAGE,
            "has more than one image",
            where=where,
            fix="store one image per file",
        )
