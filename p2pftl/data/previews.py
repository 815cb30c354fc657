"""Write small preview images of the twins' data for the report."""

from __future__ import annotations

import io
from pathlib import Path

import numpy as np
import numpy.typing as npt
from PIL import Image, ImageDraw, ImageFont, ImageOps

from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.data.boxes import BoxCohort, draw_box_frames
from p2pftl.data.cohort import Cohort
from p2pftl.data.colour import to_pillow_layout
from p2pftl.data.volumes.cohort import VolumeCohort

MIN_DIFFERENCE_SPAN = 50.0  # smallest difference (HU or grey levels) shown as black or white
SLICE_SIDE = 192  # pixels
CAPTION_HEIGHT = 14  # pixels
TRUE_BOX_RGB = (80, 220, 100)  # green


def write_preview(cohort: Cohort | VolumeCohort, path: Path) -> None:
    """Write a PNG with one image of each class side by side, including any bounding boxes.

    Volumes with masks have no classes, and get a single image.
    """
    if isinstance(cohort, VolumeCohort):
        _write_volume_preview(cohort, path)
        return
    rows = [int(np.flatnonzero(cohort.labels == label)[0]) for label in np.unique(cohort.labels)]
    if isinstance(cohort, BoxCohort):
        framed = [
            draw_box_frames(
                to_pillow_layout(cohort.images([row])[0]), [(cohort.boxes[row], TRUE_BOX_RGB)]
            )
            for row in rows
        ]
        _write_image(Image.fromarray(np.hstack(framed)), path)
    else:
        images = cohort.images(rows)
        slices = images[:, :, images.shape[2] // 2] if images.ndim == 5 else images
        _save_png(np.hstack([to_pillow_layout(image) for image in slices]), path)


def _write_volume_preview(cohort: VolumeCohort, path: Path) -> None:
    """Write a square PNG with the middle slice of the first volume, in the cohort's window."""
    if len(cohort) == 0:
        return
    volume = cohort.volumes[0]
    centre, width = cohort.window
    grey = np.clip((volume[len(volume) // 2].astype(np.float32) - centre) / width + 0.5, 0, 1)
    image = Image.fromarray(np.rint(grey * 255).astype(np.uint8))
    _write_image(ImageOps.pad(image, (SLICE_SIDE, SLICE_SIDE)), path)


def write_comparison(pair: Cohort, path: Path, title: str) -> None:
    """Write two images, before and after a change, and their difference, with captions."""
    before, after = pair.images([0, 1])[:, 0]
    difference = pair.pixels[1].astype(np.float32) - pair.pixels[0]
    span = max(MIN_DIFFERENCE_SPAN, float(np.ceil(np.percentile(np.abs(difference), 99))))
    images = np.hstack((before, after, np.clip(difference / (2 * span) + 0.5, 0, 1)))
    side = before.shape[1]
    unit = "HU" if pair.unit == "HU" else "levels"
    title_row = _draw_captions((f"{title} (synthetic)",), 3 * side)
    captions = _draw_captions(("before", "after", f"change, +-{span:.0f} {unit}"), side)
    _save_png(np.vstack((title_row, captions, images)), path)


def encode_image(cohort: Cohort, row: int) -> bytes:
    """Return one grey image in its window, or the middle slice of a volume, as a PNG file."""
    image = cohort.images([row])[0, 0]
    if image.ndim == 3:
        image = image[len(image) // 2]
    content = io.BytesIO()
    Image.fromarray(np.rint(image * 255).astype(np.uint8)).save(content, "PNG")
    return content.getvalue()


def _draw_captions(captions: tuple[str, ...], width: int) -> npt.NDArray[np.float32]:
    """Draw captions side by side, white on black, each `width` pixels wide."""
    strip = Image.new("L", (width * len(captions), CAPTION_HEIGHT))
    draw = ImageDraw.Draw(strip)
    for i, caption in enumerate(captions):
        draw.text((i * width + 2, 1), caption, fill=255, font=ImageFont.load_default(10))
    return np.asarray(strip, np.float32) / np.float32(255)


def _save_png(image: npt.NDArray[np.float32], path: Path) -> None:
    _write_image(Image.fromarray(np.rint(image * 255).astype(np.uint8)), path)


def _write_image(image: Image.Image, path: Path) -> None:
    """Write a PNG file atomically, because the report of a killed run decodes it."""
    content = io.BytesIO()
    image.save(content, "PNG", optimize=True)
    make_private_folder(path.parent)
    write_atomically(path, content.getvalue(), mode=0o600)
