"""Tell colour images from grey ones, and convert between the two."""

from collections.abc import Callable
from enum import IntEnum
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.data.findings import SkipReason

if TYPE_CHECKING:
    from PIL import Image

Levels = npt.NDArray[np.float32]

RGB_CHANNELS = 3
LUMA = np.array([299, 587, 114], np.float32) / 1000  # ITU-R 601-2, as Pillow's "L"
MIN_COLOUR_IMAGES = 0.5  # fraction of the images that makes a data set a colour data set
MIN_COLOUR_AREA = 0.2  # fraction of the foreground that makes an image a colour image
# The chroma of a pixel is the difference between its highest and lowest channel, from 0 to 255.
_FAINT_CHROMA = 16
_CLEAR_CHROMA = 32
_BLOCK_SIDE = 4  # pixels

MADE_GREY = SkipReason(
    codes.IMAGE_CONVERTED,
    "have colours, which become grey; training with data.colour: true keeps them",
)
LACKS_COLOUR = SkipReason(codes.IMAGE_CONVERTED, "are grey, but the network takes colour images")


class ColourCoverage(IntEnum):
    """A category for the fraction of an image's pixels that are coloured rather than grey.

    Attributes:
        NONE: a grey image, possibly with a faint tint or JPEG artefacts
        MARKS: a grey image with small coloured parts, such as an annotation
        FULL: a colour image
    """

    NONE = 0
    MARKS = 1
    FULL = 2


def classify_colour_coverage(image: Image.Image) -> ColourCoverage:
    """Classify an RGB image as grey, grey with coloured marks, or fully coloured.

    A black or white background is ignored.
    """
    # Averaging blocks removes chroma noise. Channels come first, as numpy is slow along a short
    # last axis.
    channels = np.array([np.asarray(channel) for channel in image.reduce(_BLOCK_SIDE).split()])
    highest = channels.max(0)
    lowest = channels.min(0)
    chroma = highest - lowest
    coloured = np.count_nonzero(chroma > _FAINT_CHROMA)
    if not coloured:
        return ColourCoverage.NONE
    foreground = np.count_nonzero((highest > _FAINT_CHROMA) & (lowest < 255 - _FAINT_CHROMA))
    if coloured >= MIN_COLOUR_AREA * foreground:
        return ColourCoverage.FULL
    return ColourCoverage.MARKS if chroma.max() > _CLEAR_CHROMA else ColourCoverage.NONE


def get_pixel_shape(size: int, *, is_colour: bool) -> tuple[int, ...]:
    """Return the shape of a stored image: [3, size, size] in colour, else [size, size]."""
    return (RGB_CHANNELS, size, size) if is_colour else (size, size)


def map_channels(function: Callable[[Levels], Levels], image: Levels) -> Levels:
    """Apply a function to a grey image [H, W], or to each channel of an image [C, H, W]."""
    if image.ndim == 2:
        return function(image)
    return np.stack([function(channel) for channel in image])


def compute_luma(images: npt.NDArray[Any]) -> Levels:
    """Convert RGB images [..., 3, H, W] to grey images [..., H, W] on the same scale."""
    return np.asarray(np.moveaxis(images, -3, -1) @ LUMA, np.float32)


def repeat_as_rgb(images: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Convert grey images [..., H, W] to RGB images [..., 3, H, W] with equal channels."""
    return np.stack([images] * RGB_CHANNELS, axis=-3)


def to_pillow_layout(image: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Convert a channels-first image to the channels-last layout that Pillow expects.

    The shape [1, H, W] becomes [H, W], and [3, H, W] becomes [H, W, 3].
    """
    return image.squeeze(0) if len(image) == 1 else np.moveaxis(image, 0, -1)
