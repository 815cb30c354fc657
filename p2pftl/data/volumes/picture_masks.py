"""Read masks that are stored as pictures: grey, with a palette, in colours, or smeared by JPEG.

A label is a grey value, an index of the palette, or a colour as the number 0xRRGGBB. The result
depends only on the file and on the labels that the scenario declares.
"""

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import combinations
from pathlib import Path

import numpy as np
from PIL import Image, ImageOps

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.image_file import read_image
from p2pftl.data.volumes.formats import convert_to_labels
from p2pftl.data.volumes.geometry import Array, Shape
from p2pftl.data.volumes.pictures import ArrayRow, has_colours, read_array_row, read_pages

_SMEAR = 32  # grey levels by which compression can move a pixel inside a region
_COLOUR_SMEAR = 48  # JPEG stores colours more coarsely; those of Pascal VOC differ by 64
_PLATEAU = 5  # pixels; a region of this width is more than the blurred edge of another
_SPECK = 8  # pixels, the side of a JPEG block
_MIN_EDGE_VALUES = 3
_ASPECT_TOLERANCE = 0.02
_GREY_RAMPS = ({*range(0, 2**24, 0x010101)}, {*range(0, 2**24, 0x111111)})  # 8 and 4 bits
_LABEL = re.compile(r"#[0-9a-f]{6}|-?[0-9]{1,9}")


@dataclass(frozen=True)
class PictureMask:
    """The labels [pages, rows, columns] of a mask picture.

    Attributes:
        names: each label except 0 as a scenario writes it, such as "255" or "#ff0000"
        palette: the colour of each label, if the labels are indices of a palette
        is_smeared: whether pixels were moved to the nearest label
    """

    labels: Array
    names: dict[int, str]
    palette: dict[int, int]
    is_smeared: bool


def list_written_labels(patterns: Iterable[str]) -> list[str]:
    """Return the labels that patterns such as "1|255" or "#ff0000" spell out."""
    parts = (part for text in patterns for part in text.removeprefix("(?i)").split("|"))
    return [part for part in parts if _LABEL.fullmatch(part)]


def parse_label(name: str) -> int:
    """Return the number of a label such as "255" or "#ff0000"."""
    return int(name[1:], 16) if name.startswith("#") else int(name)


def unpack_colours(labels: Array) -> Array:
    """Convert numbers 0xRRGGBB [...] to colours [..., 3] uint8."""
    return np.asarray(labels[..., None] >> np.array([16, 8, 0]) & 255, np.uint8)


def are_too_close_for_jpeg(labels: Iterable[str]) -> bool:
    """Return whether compression could turn one of these labels, or 0, into another."""
    levels = unpack_colours(np.array([0, *map(parse_label, labels)])).astype(int)
    return any(np.abs(one - other).max() <= _SMEAR for one, other in combinations(levels, 2))


def read_picture_mask(
    path: Path, row: ArrayRow | None, where: str, declared: Collection[str] = ()
) -> PictureMask:
    """Read a mask from a picture file or an .npz file.

    Args:
        declared: the known labels. If one is a colour, all pixels are read as colours.

    Raises:
        DataError: E301, E307, E308, E315, E330, E331
    """
    in_colour = any(name.startswith("#") for name in declared)
    palette: list[int] = []
    is_lossy = False
    if row:
        pixels = read_array_row(path, row.masks, row.number, where)
    else:
        read = partial(_read_file, in_colour=in_colour, where=where)
        pixels, palette, is_lossy = read_image(path, where, read)
    known = np.array([0, *map(parse_label, declared)])
    levels = unpack_colours(known) if in_colour else known[:, None]
    if _is_grey_picture(pixels, palette, known):
        pixels = unpack_colours(np.take(palette, pixels[..., 0], mode="clip"))
        palette = []
    pixels = _choose_channels(pixels, in_colour)
    is_smeared = bool(pixels.any()) and (is_lossy or (not palette and _is_blurred(pixels, known)))
    if is_smeared:
        pixels = _choose_channels(_sharpen(pixels, levels, where), in_colour)
    labels, values = convert_to_labels(_pack(pixels), where)
    names = {value: f"#{value:06x}" if pixels.shape[3] > 1 else str(value) for value in values}
    colours = {value: palette[value] for value in (0, *values) if 0 <= value < len(palette)}
    return PictureMask(labels, names, colours, is_smeared)


def fit_mask_to_picture(labels: Array, shape: Shape, where: str) -> Array:
    """Scale a mask to the shape of its picture by nearest neighbour.

    Raises:
        DataError: E342 if the two differ in their pages or proportions
    """
    factors = np.divide(labels.shape, shape)
    if factors[0] != 1 or abs(factors[1] / factors[2] - 1) > _ASPECT_TOLERANCE:
        problem = "the mask has other proportions or another number of pages than its picture"
        fix = "export the mask in the size of the picture"
        raise DataError(codes.MASK_MISMATCH, problem, where=where, fix=fix)
    centres = [(np.arange(side) + 0.5) * step for side, step in zip(shape, factors, strict=True)]
    return labels[np.ix_(*(axis.astype(int) for axis in centres))]


def _read_file(image: Image.Image, *, in_colour: bool, where: str) -> tuple[Array, list[int], bool]:
    """Return the pixels of an open file, their palette, and whether the format is lossy."""
    pixels = read_pages(image, partial(_read_page, in_colour=in_colour), where)
    palette = image.getpalette() if image.mode == "P" and not in_colour else None
    return pixels, _pack(np.reshape(palette or [], (-1, 3))).tolist(), image.format == "JPEG"


def _read_page(page: Image.Image, *, in_colour: bool) -> Array:
    page = ImageOps.exif_transpose(page)
    is_converted = page.mode == "1" or (page.mode == "P" and in_colour)
    if len(page.getbands()) == 1 and not is_converted:
        return np.asarray(page)
    colours, alpha = np.split(np.asarray(page.convert("RGBA")), [3], axis=2)
    if np.ptp(alpha) and not colours.any():  # drawn in black on a transparent layer
        return alpha
    return np.asarray(colours * (alpha > alpha.max() // 2))


def _choose_channels(pixels: Array, in_colour: bool) -> Array:
    """Return pixels with three channels if their labels are colours, and else with one."""
    if in_colour or has_colours(pixels):
        return np.broadcast_to(pixels, (*pixels.shape[:3], 3))
    return pixels[..., :1]


def _pack(pixels: Array) -> Array:
    """Convert pixels [..., 1 or 3] to one number each."""
    return pixels[..., 0] if pixels.shape[-1] == 1 else pixels @ np.array([2**16, 2**8, 1])


def _is_grey_picture(indices: Array, palette: list[int], known: Array) -> bool:
    """Return whether a palette only stores grey values, so that its indices are no labels.

    That holds for a full ramp of greys in any order, for greys near the `known` labels unlike their
    indices, and for any greys that show a blurred mask.
    """
    if not palette:
        return False
    shown = unpack_colours(np.take(palette, indices[..., 0], mode="clip"))
    if has_colours(shown):
        return False
    are_near = (np.abs(np.unique(shown)[:, None] - known).min(1) <= _SMEAR).all()
    are_known = are_near and shown.max() > _SMEAR and not np.isin(indices, known).all()
    return bool(are_known) or {*palette} in _GREY_RAMPS or _is_blurred(shown[..., :1], known)


def _is_blurred(pixels: Array, known: Array) -> bool:
    """Return whether most values of a mask fill no 2 x 2 pixels, as on interpolated edges.

    The best JPEG quality, or a palette of few greys, leaves too few such values, but has ripples.
    """
    if pixels.dtype != np.uint8 or pixels.max() < 2 * _SMEAR:
        return False
    labels = _pack(pixels)
    corner = labels[:, 1:, 1:]
    others = labels[:, :-1, 1:], labels[:, 1:, :-1], labels[:, :-1, :-1]
    solid = np.unique(corner[np.all([corner == other for other in others], axis=0)])
    thin = np.setdiff1d(labels, [*solid, *known])
    is_binary = not ((labels > _SMEAR) & (np.abs(255.0 - labels) > _SMEAR)).any()
    has_ripples = is_binary and ((thin > _SMEAR) & (thin < 255)).any()
    has_edges = len(thin) >= max(_MIN_EDGE_VALUES, len(solid))
    return bool(has_ripples) or has_edges or _has_specks(pixels, known)


def _has_specks(pixels: Array, known: Array) -> bool:
    """Return whether the greys that are close to a more frequent one mostly form tiny specks.

    A real label such as 1 beside 0 and 255 forms regions or lines instead, or is declared.
    """
    from scipy import ndimage

    if has_colours(pixels):
        return False
    greys = pixels[..., 0]
    counts = np.bincount(greys.ravel())
    is_minor = (counts > 0) & (counts < ndimage.maximum_filter1d(counts, 2 * _SMEAR + 1))
    minor = np.flatnonzero(is_minor)
    if not len(minor) or np.isin(minor, known & 255).any():
        return False
    parts = (ndimage.label(greys == value, np.ones((3, 3, 3)))[0] for value in minor)
    sizes = np.concatenate([np.bincount(part.ravel())[1:] for part in parts])
    return bool(2 * sizes[sizes <= _SPECK].sum() > sizes.sum())


def _sharpen(pixels: Array, known: Array, where: str) -> Array:
    """Move each pixel to the nearest of the `known` labels [K, 1 or 3] or of the mask's own."""
    if pixels.max() <= _SMEAR:
        problem = "the mask is a JPEG file whose labels are too close to survive its compression"
        raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix="export it as PNG")
    values = pixels.astype(np.int32)
    # A label near 0, which other masks may use, would collect the noise of the background.
    known = known[(known.max(1) > _SMEAR) | ~known.any(1)]
    levels = _add_plateaus(values, [*np.broadcast_to(known, (len(known), values.shape[3]))])
    if len(levels) == 1:  # the regions are too thin to show their value
        brightest = values.reshape(-1, values.shape[3])[values.sum(3).argmax()]
        levels.append(255 * (2 * brightest > brightest.max()))
    distances = [((values - level) ** 2).sum(3) for level in levels]
    sharp = np.array(levels)[np.argmin(distances, axis=0)]
    if np.median(np.abs(sharp - values)) > _SMEAR / 4:
        problem = "the file is not a mask: it has shades instead of regions"
        fix = "give label maps, not overlays or probabilities"
        raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=fix)
    return np.asarray(sharp)


def _add_plateaus(values: Array, levels: list[Array]) -> list[Array]:
    """Return `levels` and the values of a mask's flat regions that are near none of them."""
    from scipy import ndimage

    spread = ndimage.morphological_gradient(values, (1, _PLATEAU, _PLATEAU, 1)).max(3)
    flat = values[spread <= _SMEAR]
    _, firsts, counts = np.unique(_pack(flat), return_index=True, return_counts=True)
    smear = _COLOUR_SMEAR if has_colours(values) else _SMEAR
    for value in flat[firsts[np.argsort(-counts, kind="stable")]]:
        if np.abs(value - levels).max(1).min() > smear:
            pure = 255 * (value > 127)
            levels = [*levels, np.where(np.abs(value - pure) <= _SMEAR // 2, pure, value)]
    return levels
