"""Draw images with their labels, boxes or contours, for the report and the contact sheet."""

import io
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import numpy as np
import numpy.typing as npt
from PIL import Image, ImageDraw, ImageFont, ImageOps

from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.data.boxes import BoxCohort, draw_box_frames
from p2pftl.data.cohort import Catalogue, Cohort, DataSource, Sample, SiteSource
from p2pftl.data.colour import to_pillow_layout
from p2pftl.data.volumes.cohort import StructureMask, VolumeCohort

Pixels = npt.NDArray[np.uint8]
Colour = tuple[int, int, int]

MIN_DIFFERENCE_SPAN = 50.0  # smallest difference (HU or grey levels) shown as black or white
SLICE_SIDE = 192  # pixels
CAPTION_HEIGHT = 15  # pixels
TRUE_BOX_RGB = (80, 220, 100)  # green
WHITE = (255, 255, 255)
COLOURS = (
    (80, 200, 255), (255, 150, 40), (255, 90, 120), (120, 220, 90), (220, 140, 255), (255, 225, 70),
    (70, 100, 255), (0, 170, 140), (230, 30, 30), (255, 0, 220), (170, 255, 220), (170, 120, 70),
)  # fmt: skip
"""RGB of the structures or classes of boxes, in order; repeated if there are more."""

SHEET_CASES = 12
MAX_SHEET_CASES = 24  # for data with many classes
SHEET_COLUMNS = 4
TILE_SIDE = 256  # pixels


def write_preview(cohort: Cohort | VolumeCohort, path: Path) -> None:
    """Write a PNG with one image of each class side by side, including any bounding boxes.

    Volumes with masks have no classes, and get the middle slice of the first volume.
    """
    if isinstance(cohort, VolumeCohort):
        if len(cohort):
            image = _draw_slice(cohort, 0, len(cohort.volumes[0]) // 2)
            write_report_image(ImageOps.pad(image, (SLICE_SIDE, SLICE_SIDE)), path)
        return
    rows = np.unique(cohort.labels, return_index=True)[1].tolist()
    images = [np.asarray(_draw_image(cohort, row)) for row in rows]
    if isinstance(cohort, BoxCohort):
        images = [
            draw_box_frames(
                np.asarray(image / 255, np.float32), [(cohort.boxes[row], TRUE_BOX_RGB)]
            )
            for image, row in zip(images, rows, strict=True)
        ]
    write_report_image(Image.fromarray(np.hstack(images)), path)


def write_contact_sheet(source: DataSource, catalogue: Catalogue, path: Path) -> None:
    """Write a PNG of cases that cover the classes or structures, as the network will see them.

    Each case has a caption, and its boxes or contours. The sheet names no file and no patient. Only
    the owner can read the file, whose folder must exist.

    Args:
        catalogue: the result of `source.list_samples`

    Raises:
        DataError: E3xx if a file has changed since it was listed
    """
    if source.colour is None and catalogue.is_colour:
        source = replace(cast("Any", source), colour=True)
    cohort = cast("Cohort | VolumeCohort", source.read(_choose_cases(source, catalogue)))
    tiles = [
        np.pad(_draw_case(cohort, row, catalogue.classes), ((2, 2), (2, 2), (0, 0)))
        for row in range(len(cohort))
    ]
    starts = range(0, len(tiles), SHEET_COLUMNS)
    rows = [join_images(tiles[start : start + SHEET_COLUMNS], axis=1) for start in starts]
    if source.has_masks or source.has_boxes:
        names = catalogue.classes[1:] if source.has_boxes else catalogue.classes
        rows.insert(0, draw_legend(names, rows[0].shape[1]))
    write_atomically(path, _encode_png(Image.fromarray(join_images(rows, axis=0))), mode=0o600)


def _choose_cases(source: DataSource, catalogue: Catalogue) -> list[Sample]:
    """Draw samples at random so that the classes take turns, and sort them by label."""
    counts: Counter[int] = Counter()
    turns = {}
    for row in np.random.default_rng(0).permutation(len(catalogue.samples)):
        sample = catalogue.samples[row]
        labels = set(sample.class_labels)
        if sample.targets:
            labels = {k for k, value in enumerate(sample.targets) if value} or {-1}
        elif source.has_masks and isinstance(source, SiteSource):
            labels = source.find_present_classes([sample]) or {-1}
        turns[row] = min(counts[label] for label in labels)
        counts.update(labels)
    count = np.clip([*turns.values()].count(0), SHEET_CASES, MAX_SHEET_CASES)
    chosen = [catalogue.samples[row] for row in sorted(turns, key=turns.__getitem__)[:count]]
    return sorted(chosen, key=lambda sample: sample.label)


def _draw_case(cohort: Cohort | VolumeCohort, row: int, classes: Sequence[str]) -> Pixels:
    """Draw one case of the contact sheet above its caption, as RGB [H, at most TILE_SIDE, 3]."""
    if isinstance(cohort, VolumeCohort):
        mask = cohort.get_drawn_labels(row)
        image = draw_contours(cohort, row, find_fullest_slice(mask), mask, TILE_SIDE)
        present = np.flatnonzero(cohort.count_voxels_by_slice(row)[1:].any(1)).tolist()
        caption = [(classes[k], _get_colour(k)) for k in present] or [("no structure", WHITE)]
        return join_images([image, draw_text(caption, TILE_SIDE)], axis=0)
    image = np.asarray(_draw_image(cohort, row).convert("RGB").resize((TILE_SIDE, TILE_SIDE)))
    if isinstance(cohort, BoxCohort):
        boxes = cohort.boxes[row] * np.float32(TILE_SIDE / cohort.pixels.shape[-1])
        colours = {kind: _get_colour(kind - 1) for kind in np.unique(cohort.kinds[row]).tolist()}
        layers = [(boxes[cohort.kinds[row] == kind], rgb) for kind, rgb in colours.items()]
        image = draw_box_frames(np.asarray(image / 255, np.float32), layers)
        caption = [(classes[kind], rgb) for kind, rgb in colours.items()] or [("no box", WHITE)]
    elif cohort.targets.size:
        values = ["unknown" if np.isnan(value) else f"{value:g}" for value in cohort.targets[row]]
        caption = [(f"{name}: {text}", WHITE) for name, text in zip(classes, values, strict=True)]
    else:
        caption = [(classes[cohort.labels[row]], WHITE)]
    return join_images([image, draw_text(caption, TILE_SIDE)], axis=0)


def write_comparison(pair: Cohort, path: Path, title: str) -> None:
    """Write two images, before and after a change, and their difference, with captions."""
    before, after = pair.images([0, 1])[:, 0]
    difference = pair.pixels[1].astype(np.float32) - pair.pixels[0]
    span = max(MIN_DIFFERENCE_SPAN, float(np.ceil(np.percentile(np.abs(difference), 99))))
    images = _to_image(np.hstack((before, after, difference / (2 * span) + 0.5))).convert("RGB")
    unit = "HU" if pair.unit == "HU" else "levels"
    texts = ("before", "after", f"change, +-{span:.0f} {unit}")
    captions = np.hstack([draw_text([(text, WHITE)], before.shape[1]) for text in texts])
    title_row = draw_text([(f"{title} (synthetic)", WHITE)], images.width)
    picture = Image.fromarray(np.vstack((title_row, captions, np.asarray(images))))
    write_report_image(picture.convert("L"), path)


def encode_image(cohort: Cohort, row: int) -> bytes:
    """Return one image in its window, or the middle slice of a volume, as a PNG file."""
    return _encode_png(_draw_image(cohort, row))


def find_fullest_slice(mask: StructureMask) -> int:
    """Return the slice of a mask [D, H, W] with the most structures, and then the most voxels."""
    return max(range(len(mask)), key=lambda z: (len(np.unique(mask[z])), np.count_nonzero(mask[z])))


def draw_contours(
    cohort: VolumeCohort, row: int, level: int, labels: StructureMask, side: int
) -> Pixels:
    """Draw a slice of a volume with the contours of `labels` [D, H, W], as RGB [h, w, 3].

    Args:
        side: the larger one of h and w, in pixels
    """
    from scipy.ndimage import binary_erosion  # imported here, as most runs draw no contours

    grey = ImageOps.contain(_draw_slice(cohort, row, level), (side, side))
    image = np.array(grey.convert("RGB"))
    scaled = np.asarray(Image.fromarray(labels[level]).resize(grey.size, Image.Resampling.NEAREST))
    for structure in np.unique(scaled[scaled > 0]):
        inside = scaled == structure
        image[inside & ~binary_erosion(inside, iterations=2)] = _get_colour(structure - 1)
    return image


def draw_legend(names: Sequence[str], width: int) -> Pixels:
    """Draw the names of structures or classes of boxes in their colours, as RGB [H, width, 3]."""
    return draw_text([(name, _get_colour(k)) for k, name in enumerate(names)], width)


def draw_text(phrases: Iterable[tuple[str, Colour]], width: int) -> Pixels:
    """Draw coloured phrases on black, in as many lines as they need, as RGB [H, width, 3]."""
    font = ImageFont.load_default(11)
    lines = [Image.new("RGB", (width, CAPTION_HEIGHT))]
    left = 0.0
    for text, colour in phrases:
        if left and left + font.getlength(text) + 3 > width:
            lines.append(Image.new("RGB", (width, CAPTION_HEIGHT)))
            left = 0.0
        ImageDraw.Draw(lines[-1]).text((left + 3, 1), text, fill=colour, font=font)
        left += font.getlength(text) + 12
    return np.vstack([np.asarray(line) for line in lines])


def join_images(images: Sequence[Pixels], axis: int) -> Pixels:
    """Join RGB images from top to bottom (axis 0) or left to right (1), and pad them with black."""
    padding = np.zeros((len(images), 3, 2), int)
    sides = np.array([image.shape[1 - axis] for image in images])
    padding[:, 1 - axis, 1] = sides.max() - sides
    return np.concatenate([np.pad(*pair) for pair in zip(images, padding, strict=True)], axis)


def write_report_image(image: Image.Image, path: Path) -> None:
    """Write a private PNG file atomically, because the report of a killed run decodes it."""
    make_private_folder(path.parent)
    write_atomically(path, _encode_png(image), mode=0o600)


def _draw_image(cohort: Cohort, row: int) -> Image.Image:
    """Return an image in the cohort's window, or the middle slice of a volume."""
    image = cohort.images([row])[0]
    return _to_image(to_pillow_layout(image[:, image.shape[1] // 2] if image.ndim == 4 else image))


def _draw_slice(cohort: VolumeCohort, row: int, level: int) -> Image.Image:
    centre, width = cohort.window
    return _to_image((cohort.volumes[row][level].astype(np.float32) - centre) / width + 0.5)


def _to_image(values: npt.NDArray[np.floating]) -> Image.Image:
    """Convert values [H, W] or [H, W, 3] to 8 bits, with 0 as black and 1 as white."""
    return Image.fromarray(np.rint(values.clip(0, 1) * 255).astype(np.uint8))


def _encode_png(image: Image.Image) -> bytes:
    content = io.BytesIO()
    image.save(content, "PNG", optimize=True)
    return content.getvalue()


def _get_colour(number: int) -> Colour:
    return COLOURS[number % len(COLOURS)]
