"""Read a PNG, JPEG or similar image file as 8-bit greyscale or RGB."""

import warnings
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, ClassVar, NamedTuple

import numpy as np
import numpy.typing as npt
from PIL import ExifTags, Image, ImageOps

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import open_file
from p2pftl.data.cache.decode_cache import DecodedItem, FileDecoder, ListedFile, PixelDecoder
from p2pftl.data.colour import (
    ColourCoverage,
    Levels,
    classify_colour_coverage,
    map_channels,
    repeat_as_rgb,
)
from p2pftl.data.files import resize_to_square
from p2pftl.data.findings import NotASliceError, SkipReason
from p2pftl.data.image_faults import explain_unopened_image
from p2pftl.data.near_copies import compute_signature
from p2pftl.data.patients import hash_pixels
from p2pftl.data.slice_geometry import SliceOrientation, fit_into_square
from p2pftl.data.stored_scan import Rescanner

FORMATS = {
    ".png": "PNG",
    ".jpg": "JPEG",
    ".jpeg": "JPEG",
    ".bmp": "BMP",
    ".tif": "TIFF",
    ".tiff": "TIFF",
    ".webp": "WEBP",
    ".pgm": "PPM",
    ".gif": "GIF",
}
PIXEL_CAP = 64 * 2**20  # pixels; Pillow would allow 179 million
FILE_CAP = 256 * 2**20  # bytes
_GREY16_MODES = frozenset({"I", "I;16", "I;16B", "I;16L", "I;16N"})
_OPAQUE_MODES = frozenset({"1", "L", "RGB"})
_TRANSPARENT_MODES = frozenset({"LA", "La", "PA", "P", "RGBA", "RGBa"})
_EXIF_ORIENTATION = 0x0112
_ORIENTATION_BY_EXIF_VALUE = {
    2: SliceOrientation(flip_columns=True),
    3: SliceOrientation(flip_rows=True, flip_columns=True),
    4: SliceOrientation(flip_rows=True),
    5: SliceOrientation(transpose=True),
    6: SliceOrientation(transpose=True, flip_columns=True),
    7: SliceOrientation(transpose=True, flip_rows=True, flip_columns=True),
    8: SliceOrientation(transpose=True, flip_rows=True),
}
_TURNED = SkipReason(codes.IMAGE_CONVERTED, "turned according to their EXIF orientation")


@dataclass(frozen=True)
class ImageMetadata:
    """Metadata found while decoding one image file.

    Attributes:
        fingerprint: hash of the pixels, for detecting duplicates
        signature: result of `compute_signature`, for detecting near copies
        deep_range: lowest and highest stored value of a 16-bit image, None for other images
        reasons: warnings about conversions made while reading
        size: width and height in pixels of the upright image
        turn: the reorientation that the EXIF tag specifies
        grey_fingerprint: hash of the grey values, which is the same in grey and colour runs
        colouring: the `ColourCoverage` of the file, or None if the file stores only grey values
    """

    fingerprint: bytes
    signature: bytes = field(repr=False)
    deep_range: tuple[int, int] | None
    reasons: tuple[SkipReason, ...]
    size: tuple[int, int]
    turn: SliceOrientation
    grey_fingerprint: bytes
    colouring: int | None

    @property
    def has_distinct_channels(self) -> bool:
        """Whether the image was decoded as RGB, and its three channels are not all equal."""
        return self.fingerprint != self.grey_fingerprint

    @property
    def is_square(self) -> bool:
        """Whether the image's width and height are equal to within 1 %."""
        return min(self.size) >= 0.99 * max(self.size)


@dataclass(frozen=True)
class PictureDecoder(FileDecoder[ImageMetadata], PixelDecoder[ListedFile, ImageMetadata]):
    """Decode an image file to the array "pixels", [size, size] or [3, size, size] uint8.

    Decoding can raise E301, E307, E308, E315, E330 and E332.

    Attributes:
        deep_range: the values of a 16-bit image that become black and white
        stretch: True to stretch a non-square image, False to pad it with black
        colour: True to decode every file as RGB, False as grey
    """

    size: int
    deep_range: tuple[float, float] = (0, 2**16 - 1)
    stretch: bool = True
    colour: bool = False
    task: ClassVar[str] = "images"
    types: ClassVar[tuple[type, ...]] = (ImageMetadata, SliceOrientation)

    def decode(
        self, item: ListedFile, rescan: Rescanner | None = None
    ) -> DecodedItem[ImageMetadata]:
        stored = _decode_image(item.path, item.where, keep_rgb=self.colour)
        height, width = stored.grey.shape
        levels = stored.values.astype(np.float32)
        value_range = None
        if stored.values.dtype != np.uint8:
            value_range = (int(stored.values.min()), int(stored.values.max()))
            (black, white) = self.deep_range
            levels = (levels - black) * (255.0 / (white - black))
        if rescan:
            levels = rescan.apply_to_picture(levels)
        levels = np.clip(levels, 0, 255)
        pixels = np.rint(np.clip(map_channels(self._resize, levels), 0, 255)).astype(np.uint8)
        if self.colour and pixels.ndim == 2:
            pixels = repeat_as_rgb(pixels)
        grey_fingerprint = hash_pixels(stored.grey)
        facts = ImageMetadata(
            fingerprint=grey_fingerprint if stored.values.ndim == 2 else hash_pixels(stored.values),
            signature=compute_signature(stored.grey),
            deep_range=value_range,
            reasons=() if stored.orientation == SliceOrientation() else (_TURNED,),
            size=(width, height),
            turn=stored.orientation,
            grey_fingerprint=grey_fingerprint,
            colouring=None if stored.colouring is None else int(stored.colouring),
        )
        return DecodedItem(facts, {"pixels": pixels})

    def _resize(self, channel: Levels) -> Levels:
        if self.stretch:
            return resize_to_square(channel, self.size)
        height, width = channel.shape
        return fit_into_square(channel, (height, width), self.size, 0)


class _StoredImage(NamedTuple):
    """The upright pixels of a file: int32 for a 16-bit grey image, else uint8.

    Attributes:
        grey: [H, W]
        values: [3, H, W] if RGB was requested and the channels differ, else `grey`
    """

    grey: npt.NDArray[np.uint8 | np.int32]
    values: npt.NDArray[np.uint8 | np.int32]
    orientation: SliceOrientation
    colouring: ColourCoverage | None = None


def _decode_image(path: Path, where: str, *, keep_rgb: bool) -> _StoredImage:
    """Read the pixels of an image file, and reject a damaged or blank image."""

    def read(image: Image.Image) -> _StoredImage:
        _check_image(image, where)
        return read_upright_pixels(image, keep_rgb=keep_rgb)

    stored = read_image(path, where, read)
    if not np.ptp(stored.values, axis=(-2, -1)).any():
        raise make_blank_image_error(where)
    return stored


def make_blank_image_error(where: str) -> NotASliceError:
    """Build the error E332 for a picture without any content."""
    problem = "every pixel has the same value, so the image is blank"
    return NotASliceError(codes.CONSTANT_IMAGE, problem, where=where, fix="remove the file")


def read_upright_pixels(image: Image.Image, *, keep_rgb: bool) -> _StoredImage:
    """Decode an open image, turned as its EXIF tag says."""
    orientation = _ORIENTATION_BY_EXIF_VALUE.get(
        image.getexif().get(_EXIF_ORIENTATION, 1), SliceOrientation()
    )
    upright = ImageOps.exif_transpose(image)
    if upright.mode in _GREY16_MODES:
        deep = np.asarray(upright).astype(np.int32)
        return _StoredImage(deep, deep, orientation)
    if upright.mode in _TRANSPARENT_MODES:
        upright = _blend_with_black(upright.convert("RGBA"))
    grey = np.asarray(upright.convert("L"))
    if upright.mode != "RGB":
        return _StoredImage(grey, grey, orientation)
    values = grey
    if keep_rgb:
        channels = np.array([np.asarray(channel) for channel in upright.split()])
        if (channels != grey).any():
            values = channels
    return _StoredImage(grey, values, orientation, classify_colour_coverage(upright))


def _blend_with_black(image: Image.Image) -> Image.Image:
    """Convert an RGBA image to RGB, blending any transparent pixels with black."""
    if np.asarray(image.getchannel("A")).min() < 255:
        image = Image.alpha_composite(Image.new("RGBA", image.size, (0, 0, 0, 255)), image)
    return image.convert("RGB")


def read_image[Result](path: Path, where: str, read: Callable[[Image.Image], Result]) -> Result:
    """Open an image, and return what `read` makes of it. Pillow's warnings are off meanwhile.

    Raises:
        DataError: E301, E307, E308, E315; E330 if the file is damaged, also while it is read
    """
    with (
        open_file(path, where, FILE_CAP) as file,
        warnings.catch_warnings(action="ignore"),
        _identify_image(file, where) as image,
    ):
        try:
            return read(image)
        except DataError:
            raise
        except Exception:  # each decoder raises different exception types
            problem = "the image file is damaged or truncated"
            if image.format == "TIFF":  # a missing codec shows only when the pixels are read
                problem += ", or its compression is unsupported"
    fix = "export the image again, or set broken: skip"
    raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=fix)


def read_upright_size(path: Path, where: str) -> tuple[int, int]:
    """Return the width and height of the upright image. See `read_image` for the errors."""

    def measure(image: Image.Image) -> tuple[int, int]:
        is_transposed = image.getexif().get(ExifTags.Base.Orientation, 1) in (5, 6, 7, 8)
        return (image.height, image.width) if is_transposed else image.size

    return read_image(path, where, measure)


def _identify_image(file: BinaryIO, where: str) -> Image.Image:
    """Open an image with Pillow, or raise E330 with the reason why it cannot be opened."""
    problem = f"the image has more than {PIXEL_CAP >> 20} million pixels"
    fix = "scale the image down"
    try:
        image = Image.open(file, formats=sorted(set(FORMATS.values())))
        if image.width * image.height <= PIXEL_CAP:
            return image
    except Image.DecompressionBombError:
        pass
    except Exception:
        problem, fix = explain_unopened_image(file)
    raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=fix)


def _check_image(image: Image.Image, where: str) -> None:
    fix = "export the image as 8-bit grey, or set broken: skip"
    width, height = image.size
    if min(width, height) < 8:
        problem = f"the image is {width} x {height} pixels; at least 8 x 8 are needed"
        raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=fix)
    if image.mode not in _GREY16_MODES | _OPAQUE_MODES | _TRANSPARENT_MODES:
        raise DataError(
            codes.UNREADABLE_IMAGE,
            f"the image has colour mode {image.mode}; allowed: grey (8 or 16 bit), palette, RGB,"
            " alpha",
            where=where,
            fix=fix,
        )
    animated = False
    with suppress(Exception):
        animated = bool(getattr(image, "is_animated", False))
    if animated:
        raise DataError(
            codes.UNREADABLE_IMAGE,
            "the file has more than one image (it is animated or has several pages)",
            where=where,
            fix="store one image per file",
        )
