"""Cut patches around the nodules of CT slices, and around bright spots that are no nodules."""

import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from PIL import Image
from scipy.ndimage import gaussian_filter, maximum_filter, uniform_filter

from p2pftl.core.utils.rng import make_generator
from studies.tables import Row

Spot = tuple[float, float, float]
"""Column and row of a centre, and the longest side of its nodule, 0 without one; pixels."""

PATCH_MM = 22
CLEARANCE_MM = 25
BRIGHT, LUNG = 70, 100  # least grey level of a spot, and the highest of its surroundings


@dataclass(frozen=True)
class Candidate:
    """A patch, the manifest's row of its slice, and the longest side of its nodule, or 0."""

    name: str
    image: Image.Image
    row: Row
    nodule_mm: float


def cut_candidates(data: Path, rows: Sequence[Row], size: int) -> Iterator[Candidate]:
    """Yield each nodule of the slices `rows`, and one other spot of each, `size` pixels wide."""
    slices = {row["file"]: row for row in rows}
    coco = json.loads((data / "coco.json").read_text("utf-8"))
    nodules = defaultdict(list)
    for box in coco["annotations"]:
        x, y, width, height = box["bbox"]
        nodules[box["image_id"]].append((x + width / 2, y + height / 2, max(width, height)))
    for entry in (entry for entry in coco["images"] if entry["file_name"] in slices):
        row = slices[entry["file_name"]]
        spots = nodules[entry["id"]]
        image = read_grey(data / row["file"])
        mm = float(row["pixel_mm"])
        others = make_generator(entry["id"], "spot").permutation(_find_spots(image, spots, mm))
        for number, (x, y, side) in enumerate([*spots, *others[:1]]):
            patch = cut_square(image, x, y, PATCH_MM / 2 / mm, size)
            yield Candidate(f"{entry['id']}-{number}", patch, row, side * mm)


def read_grey(file: Path) -> Image.Image:
    with Image.open(file) as image:
        return image.convert("L")


def cut_square(image: Image.Image, x: float, y: float, half: float, size: int) -> Image.Image:
    """Return what lies within `half` pixels of a point, resampled to `size` pixels."""
    box = x - half, y - half, x + half, y + half
    return image.transform((size, size), Image.Transform.EXTENT, box, Image.Resampling.BILINEAR)


def _find_spots(image: Image.Image, nodules: Sequence[Spot], mm: float) -> list[Spot]:
    """Return the bright spots in the lung, mostly vessels, that are far from all `nodules`."""
    grey = gaussian_filter(np.asarray(image, float), 1)
    is_peak = (grey == maximum_filter(grey, 5)) & (grey > BRIGHT)
    is_in_lung = uniform_filter(grey, round(PATCH_MM / mm)) < LUNG
    return [
        (x, y, 0.0)
        for y, x in np.argwhere(is_peak & is_in_lung) + 0.5
        if abs(x / image.width - 0.5) < 1 / 3 and abs(y / image.height - 0.5) < 1 / 4  # the chest
        if all(mm * np.hypot(x - one[0], y - one[1]) > CLEARANCE_MM for one in nodules)
    ]
