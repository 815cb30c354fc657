"""Read pictures and rows of .npz arrays as volumes. A picture is a volume of one slice."""

import math
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image, ImageSequence

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import read_file_change_signature
from p2pftl.data.colour import LUMA
from p2pftl.data.findings import SkipReason
from p2pftl.data.image_file import (
    PIXEL_CAP,
    make_blank_image_error,
    read_image,
    read_upright_pixels,
)
from p2pftl.data.npz_file import read_array
from p2pftl.data.volumes.geometry import Array, Shape
from p2pftl.data.volumes.grid import allocate_array

PICTURE = "picture"
MIN_SIDE = 8  # pixels
_MIN_FLOAT_RANGE = 32  # z-scores stay below it, and would lose their contrast by rounding
_CHANNELS = (1, 3)
_MADE_GREY = SkipReason(
    codes.COLOUR_LOST,
    "lose their colours, because they are segmented in grey; if colour shows the structures, train"
    " on your own dataset (docs/how-to/own-project.md)",
)


class ArrayRow(NamedTuple):
    """The place of a picture in an .npz file.

    Attributes:
        images, masks: names of the arrays; `masks` is "" if there is none
        number: index along the first axis, or None if the arrays hold a single picture
    """

    images: str
    masks: str
    number: int | None


def read_picture(path: Path, row: ArrayRow | None, where: str) -> tuple[Array, list[SkipReason]]:
    """Read the stored values of a picture.

    Returns:
        [pages, rows, columns, 1 or 3], and warnings

    Raises:
        DataError: E301, E307, E308, E315, E330, E331
    """
    if row:
        pixels = read_array_row(path, row.images, row.number, where)
    else:
        pixels = read_image(path, where, lambda image: read_pages(image, _read_page, where))
    return pixels, [_MADE_GREY] if has_colours(pixels) else []


def convert_to_grey(pixels: Array) -> Array:
    """Return the brightness [...] of pixels [..., 1 or 3], without rounding."""
    return pixels @ LUMA if has_colours(pixels) else pixels[..., 0].astype(np.float32)


def round_grey_values(pixels: Array, where: str) -> Array:
    """Convert the result of `read_picture` to whole grey values. Fractions become 0 to 255.

    Returns:
        [pages, rows, columns] int16, or int32 if the values need it

    Raises:
        DataError: E330 if rounding would lose the contrast, E332 if the picture is blank
    """
    if pixels.dtype.kind == "f":
        pixels = _scale_floats(pixels, where)
    grey = np.rint(convert_to_grey(pixels))
    if not np.ptp(grey):
        raise make_blank_image_error(where)
    return np.asarray(grey, np.int16 if np.abs(grey).max() < 2**15 else np.int32)


def has_colours(pixels: Array) -> bool:
    """Return whether the channels of pixels [..., 1 or 3] differ."""
    return bool((pixels[..., 1:] != pixels[..., :1]).any())


def read_pages(image: Image.Image, read: Callable[[Image.Image], Array], where: str) -> Array:
    """Return all pages of an open picture as [pages, rows, columns, 1 or 3], or raise E330."""
    pages: list[Array] = []
    size = image.size
    stored = ImageSequence.Iterator(image) if image.format == "TIFF" else [image]
    for page in stored:
        if page.size != size or len(pages) * math.prod(size) > 4 * PIXEL_CAP:
            problem = "the pages of the file are too many, or differ in size"
            fix = "store one image per file"
            raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=fix)
        pages.append(np.atleast_3d(read(page)))
    return _check_shape(np.stack(np.broadcast_arrays(*pages)), where)


def is_single_picture(shape: Shape) -> bool:
    """Return whether an array is one picture, [H, W] or [H, W, 1 or 3], and not a stack."""
    return len(shape) == 2 or (len(shape) == 3 and shape[2] in _CHANNELS)


def read_array_row(path: Path, name: str, number: int | None, where: str) -> Array:
    """Return a row of an array as [pages, rows, columns, 1 or 3], or raise E330 or E331."""
    try:
        array = _load_array(path, name, read_file_change_signature(path))
    except DataError as error:
        raise DataError(error.code, error.problem, where=where, fix=error.fix) from None
    if (number or 0) >= len(array):
        problem = "the array has fewer pictures than when it was listed"
        raise DataError(codes.UNREADABLE_IMAGE, problem, where=where)
    pixels = array if number is None else array[number]
    if is_single_picture(pixels.shape):
        pixels = np.atleast_3d(pixels)[None]
    elif pixels.ndim == 3 and len(pixels) in _CHANNELS:
        pixels = np.moveaxis(pixels, 0, -1)[None]
    elif pixels.ndim == 3:
        pixels = pixels[..., None]
    return _check_shape(pixels, where)


@lru_cache(maxsize=4)
def _load_array(path: Path, name: str, stamp: tuple[int, ...]) -> Array:
    """Decompress an array once, as its rows cannot be read singly. `stamp` is a cache key."""
    return read_array(path, name, "", allocate_array)


def _read_page(page: Image.Image) -> Array:
    if page.mode == "F":
        return np.asarray(page)
    values = read_upright_pixels(page, keep_rgb=True).values
    return np.moveaxis(values, 0, -1) if values.ndim == 3 else values


def _check_shape(pixels: Array, where: str) -> Array:
    shape = pixels.shape
    is_picture = len(shape) == 4 and shape[3] in _CHANNELS and min(shape[1:3]) >= MIN_SIDE
    if is_picture and pixels.size and pixels.dtype.kind in "iuf":
        return pixels
    problem = f"the picture is not a grey or RGB image of at least {MIN_SIDE} x {MIN_SIDE} pixels"
    fix = "arrays must hold numbers as [N, H, W], [N, H, W, 1 or 3] or [N, D, H, W]"
    raise DataError(codes.INVALID_ARRAY_SHAPE, problem, where=where, fix=fix)


def _scale_floats(pixels: Array, where: str) -> Array:
    pixels = pixels.astype(np.float32)
    if pixels.min() >= -0.01 and pixels.max() <= 1.01:  # interpolation overshoots a little
        return pixels.clip(0, 1) * 255
    largest = np.abs(pixels).max()
    if largest < 2**31 and (largest >= _MIN_FLOAT_RANGE or not (pixels % 1).any()):
        return pixels
    problem = "the picture's values are normalised or not finite"
    fix = "store grey values or fractions from 0 to 1, or train with data.window: per_image"
    raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=fix)
