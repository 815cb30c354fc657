"""Convert tensors, arrays and PIL images to the 8-bit images that twins work on."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt
from PIL import Image

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.colour import LACKS_COLOUR, MADE_GREY, compute_luma, repeat_as_rgb
from p2pftl.data.findings import summarize_skip_reasons

Values = npt.NDArray[np.float32]
ValueRange = Sequence[Sequence[float]]
"""For each channel, the values that stand for black and for white."""

UNIT_RANGE = [[0.0, 1.0]]
WINDOW_FIX = "apply a window to HU, for lungs ((hu + 1300) / 1500).clip(0, 1)"
_COLOUR_TOLERANCE = 1.0  # grey levels by which channels may differ, for rounding
_RANGE_TOLERANCE = 0.25  # fraction of the training range by which new images may exceed it


@runtime_checkable
class ShapedArray(Protocol):
    """An array or a tensor of any library."""

    @property
    def shape(self) -> tuple[int, ...]: ...


def convert_to_array(value: Any) -> npt.NDArray[Any]:
    """Convert a tensor on any device, a PIL image or a number to a NumPy array."""
    import torch

    if isinstance(value, Image.Image) and value.mode in ("1", "P", "LA", "RGBA", "CMYK", "YCbCr"):
        value = value.convert("L" if value.mode in ("1", "LA") else "RGB")
    if isinstance(value, torch.Tensor):
        value = value.detach().cpu()
        value = value.float() if value.is_floating_point() else value  # numpy has no bfloat16
        return value.numpy()  # type: ignore[no-any-return]
    return np.asarray(value)


def to_float_image(image: object, where: str) -> Values:
    """Return an image as [1 or 3, H, W] float32; uint8 is divided by 255, as `ToTensor` does.

    Raises:
        DataError: E331 if the shape is unsupported or a value is not a finite number
    """
    is_image = isinstance(image, Image.Image | ShapedArray)
    array = convert_to_array(image) if is_image else np.empty(0)
    found = f"has the shape {list(array.shape)}" if is_image else f"is a {type(image).__name__}"
    if array.ndim == 2:
        array = array[None]
    elif array.ndim == 3 and array.shape[0] not in (1, 3):
        array = array.transpose(2, 0, 1)
    if array.ndim != 3 or len(array) not in (1, 3) or not array.size:
        fix = "give a tensor, array or PIL image: [H, W], [1, H, W] or [3, H, W]"
        problem = f"the image {found}, which is not supported"
        raise DataError(codes.INVALID_ARRAY_SHAPE, problem, where=where, fix=fix)
    if array.dtype.kind not in "biuf" or not np.isfinite(array).all():
        problem = "the image has values that are not finite numbers"
        fix = "replace NaN, infinite and non-numeric values"
        raise DataError(codes.INVALID_ARRAY_SHAPE, problem, where=where, fix=fix)
    return array.astype(np.float32) / np.float32(255 if array.dtype == np.uint8 else 1)


def scale_to_8_bit_range(values: Values, value_range: ValueRange) -> Values:
    """Return an image [C, H, W] as 8-bit levels, neither rounded nor clipped to 0..255.

    Returns:
        [3, H, W] for a colour image, and [H, W] for a grey image. The channels of a grey image
        that were normalised differently become equal again.
    """
    black, white = np.array(value_range, np.float32).T[:, :, None, None]
    levels: Values = (values - black) * (255 / (white - black))
    if np.ptp(levels, axis=0).max() > _COLOUR_TOLERANCE:
        return levels
    return levels[0]  # type: ignore[no-any-return]


def round_grey_levels(levels: Values) -> npt.NDArray[np.uint8]:
    """Clip grey levels to 0..255 and round them to uint8."""
    return np.asarray(np.rint(levels.clip(0, 255)), np.uint8)


def convert_batch(
    images: Any, size: int, value_range: ValueRange, *, is_colour: bool
) -> tuple[Values, list[str]]:
    """Convert images to 8-bit values [N, size, size] or [N, 3, size, size], and list the changes.

    Args:
        images: one image, a batch [N, H, W] or [N, C, H, W], or a list of images
        value_range: value range of the training images
        is_colour: whether the training images were read in colour

    Raises:
        DataError: E331 if the shape or value range differs from that of the training images
    """
    if not isinstance(images, list):
        shape = images.shape if isinstance(images, ShapedArray) else ()
        # Three axes are a single image if the first or last can be a channel axis.
        is_batch = len(shape) == 4 or (len(shape) == 3 and not {shape[0], shape[2]} & {1, 3})
        images = images if is_batch else [images]
    values = [to_float_image(image, f"image {k}") for k, image in enumerate(images)]
    if (sides := {image.shape[1:] for image in values}) != {(size, size)}:
        found = ", ".join(f"{height} x {width}" for height, width in sorted(sides)[:3])
        problem = f"the model takes images of {size} x {size} pixels; found: {found or 'none'}"
        raise DataError(codes.INVALID_ARRAY_SHAPE, problem, fix="resize the images as in training")
    _check_range(values, value_range)
    levels, notes = _match_channels(values, value_range, is_colour=is_colour)
    clipped = sum(np.abs(image - 127.5).max() > 128 for image in levels)
    if clipped:
        note = f"{clipped} of {len(levels)} images are clipped to the range of the training images"
        notes.append(f"{codes.IMAGE_CONVERTED} {note}")
    return levels.clip(0, 255), notes


def _match_channels(
    values: Sequence[Values], value_range: ValueRange, *, is_colour: bool
) -> tuple[Values, list[str]]:
    """Scale images to the 8-bit range, and convert them to the model's number of channels."""
    has_common_range = not np.ptp(value_range, axis=0).any()
    images = []
    converted = 0
    for number, image in enumerate(values):
        levels = scale_to_8_bit_range(image, value_range)
        has_colours = levels.ndim == 3
        # If each channel has its own range, colours can also result from a wrong normalisation.
        if has_colours and not has_common_range and (len(image) == 1 or not is_colour):
            raise DataError(
                codes.INVALID_ARRAY_SHAPE,
                "the image differs from the training images in its channels, colours or"
                " normalisation",
                where=f"image {number}",
                fix="put transforms.Grayscale(3) before the transforms that were used in training",
            )
        if has_colours != is_colour:
            levels = repeat_as_rgb(levels) if is_colour else compute_luma(levels)
            converted += 1
        images.append(levels)
    reasons = [LACKS_COLOUR if is_colour else MADE_GREY] * converted
    return np.stack(images), [*map(str, summarize_skip_reasons(reasons, len(images), "images"))]


def _check_range(values: Sequence[Values], value_range: ValueRange) -> None:
    """Reject images that far exceed the training range or lack the training normalisation."""
    low = min(image.min() for image in values)
    high = max(image.max() for image in values)
    black = np.min(value_range)
    white = np.max(value_range)
    margin = _RANGE_TOLERANCE * (white - black)
    was_normalised = black < -_RANGE_TOLERANCE or white > 1 + _RANGE_TOLERANCE
    if low < black - margin or high > white + margin or (was_normalised and 0 <= low <= high <= 1):
        raise DataError(
            codes.INVALID_ARRAY_SHAPE,
            f"the images have values from {low:.3g} to {high:.3g} (uint8 counts as 0 to 1), but the"
            f" training images had values from {black:.3g} to {white:.3g}",
            fix="apply exactly the same window and transforms as in training",
        )
