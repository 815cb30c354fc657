"""Write the crops of the nodules, and a folder of public images that look like them."""

from __future__ import annotations

import csv
import shutil
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from PIL import Image

from p2pftl.core.utils.rng import make_generator
from p2pftl.errors import DataError, codes

NODULES, TUMOURS, SLICES = "lidc_nodules", "volumes/msd_lung_patches", "iqothnccd_ct"
SIZE, PATCH = 64, 32
ZOOMS = (1, 0.85, 0.7, 0.55)
LUNG_PATCHES = 960  # with the tumours, as many images as a projection uses
AIR, LEAST_AIR = 110, 0.4  # a grey level, and the share of a patch that must be darker


def check_data(data: Path) -> None:
    """Raise a DataError if a data set is missing."""
    for folder in (data / name for name in (NODULES, TUMOURS, SLICES)):
        if not folder.is_dir():
            fix = "get the data that docs/results/index.md lists"
            raise DataError(codes.DATA_NOT_FOUND, "is no folder", where=str(folder), fix=fix)


def write_crops(data: Path, folder: Path) -> None:
    """Write the central half of each nodule's picture, and the manifest."""
    manifest = data / NODULES / "manifest.csv"
    for line in csv.DictReader(manifest.read_text("utf-8").splitlines()):
        (file := folder / line["file"]).parent.mkdir(parents=True, exist_ok=True)
        with Image.open(manifest.parent / line["file"]) as picture:
            _enlarge(picture, 0.5).save(file)
    shutil.copyfile(manifest, folder / manifest.name)


def write_public_images(data: Path, folder: Path) -> None:
    """Write patches of other people's tumours and lungs."""
    folder.mkdir(exist_ok=True)
    for number, picture in enumerate((*_cut_tumours(data), *_cut_lungs(data))):
        picture.save(folder / f"{number:04}.png")


def _cut_tumours(data: Path) -> Iterator[Image.Image]:
    with np.load(data / TUMOURS / "patches.npz") as arrays:
        for patch in (*arrays["val_images"], *arrays["test_images"]):
            for turns, share in enumerate(ZOOMS):
                yield _enlarge(Image.fromarray(np.rot90(patch, turns)), share)


def _cut_lungs(data: Path) -> Iterator[Image.Image]:
    slices, generator, count = [], make_generator(0, "lung patches"), 0
    for file in sorted((data / SLICES).glob("*/*")):
        with Image.open(file) as picture:
            slices.append(np.asarray(picture.convert("L").resize((512, 512))))
    while count < LUNG_PATCHES:
        index, top, left = generator.integers((0, 130, 90), (len(slices), 350, 390))
        patch = slices[index][top : top + PATCH, left : left + PATCH]
        if (patch < AIR).mean() > LEAST_AIR:
            count += 1
            yield _enlarge(Image.fromarray(patch), 1)


def _enlarge(picture: Image.Image, share: float) -> Image.Image:
    """Return the central `share` of a square picture, with `SIZE` pixels a side."""
    low, high = picture.width * (1 - share) / 2, picture.width * (1 + share) / 2
    box = low, low, high, high
    return picture.convert("L").resize((SIZE, SIZE), Image.Resampling.BILINEAR, box)
