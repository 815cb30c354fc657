"""Convert tensors, arrays and PIL images to the input of a trained model."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt
from PIL import Image

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.colour import LACKS_COLOUR, MADE_GREY, compute_luma, repeat_as_rgb
from p2pftl.data.findings import summarize_skip_reasons

if TYPE_CHECKING:
    from torch import Tensor

Values = npt.NDArray[np.float32]

_COLOUR_TOLERANCE = 1.0  # grey levels by which channels may differ, for rounding
_RANGE_TOLERANCE = 0.25  # fraction of the training range by which new images may exceed it
_MANY_VALUES = 256
_SAME_TRANSFORMS = "apply exactly the same window and transforms as in training"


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


def convert_items(inputs: Any, shape: Sequence[int], value_range: Sequence[float]) -> Tensor:
    """Return one or more inputs of a model that was trained on datasets, as [N, *shape] float32.

    Args:
        value_range: smallest and largest value of the datasets' inputs

    Raises:
        DataError: E331 if the shape or value range differs from that of the datasets
    """
    import torch

    parts = [*map(convert_to_array, inputs if isinstance(inputs, list) else [inputs])]
    batches = [part[None] if part.ndim == len(shape) else part for part in parts]
    if {batch.shape[1:] for batch in batches} != {tuple(shape)} or not sum(map(len, batches)):
        found = list(parts[0].shape) if parts else "none"
        problem = f"the model takes inputs of the shape {list(shape)}; found: {found}"
        raise DataError(codes.INVALID_ARRAY_SHAPE, problem, fix=_SAME_TRANSFORMS)
    values = np.concatenate(batches, dtype=np.float32)
    _check_range([values], *value_range)
    return torch.from_numpy(values)


def convert_batch(images: Any, size: int, *, is_colour: bool) -> tuple[Values, list[str]]:
    """Convert images to 8-bit values [N, size, size] or [N, 3, size, size], and list the changes.

    Args:
        images: one image, a batch [N, H, W] or [N, C, H, W], or a list of images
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
    _check_range(values, 0.0, 1.0)
    levels, notes = _match_channels(values, is_colour=is_colour)
    clipped = sum(np.abs(image - 127.5).max() > 128 for image in levels)
    if clipped:
        note = f"{clipped} of {len(levels)} images are clipped to the range of the training images"
        notes.append(f"{codes.IMAGE_CONVERTED} {note}")
    return levels.clip(0, 255), notes


def _match_channels(values: Sequence[Values], *, is_colour: bool) -> tuple[Values, list[str]]:
    """Scale images to the 8-bit range, and convert them to the model's number of channels."""
    images = []
    converted = 0
    for image in values:
        levels = image * 255
        has_colours = np.ptp(levels, axis=0).max() > _COLOUR_TOLERANCE
        if not has_colours:
            levels = levels[0]
        if has_colours != is_colour:
            levels = repeat_as_rgb(levels) if is_colour else compute_luma(levels)
            converted += 1
        images.append(levels)
    reasons = [LACKS_COLOUR if is_colour else MADE_GREY] * converted
    return np.stack(images), [*map(str, summarize_skip_reasons(reasons, len(images), "images"))]


def _check_range(values: Sequence[Values], black: float, white: float) -> None:
    """Reject inputs that far exceed the training range or lack the training normalisation."""
    low = min(image.min() for image in values)
    high = max(image.max() for image in values)
    margin = _RANGE_TOLERANCE * (white - black)
    was_normalised = black < -_RANGE_TOLERANCE or white > 1 + _RANGE_TOLERANCE
    # A few values, such as one row of a table, can lie between 0 and 1 by chance.
    is_unit_range = 0 <= low <= high <= 1 and sum(image.size for image in values) >= _MANY_VALUES
    if not black - margin <= low <= high <= white + margin or (was_normalised and is_unit_range):
        raise DataError(
            codes.INVALID_ARRAY_SHAPE,
            f"the inputs have values from {low:.3g} to {high:.3g}, but the training inputs had"
            f" values from {black:.3g} to {white:.3g}",
            fix=_SAME_TRANSFORMS,
        )
