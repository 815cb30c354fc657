"""Make the public images of the private runs on nodules, and the projection that they give."""

from collections.abc import Iterator
from pathlib import Path

import numpy as np
from PIL import Image

from p2pftl.core.utils.rng import make_generator
from p2pftl.errors import DataError, codes
from p2pftl.learning.lda.projection import Projection
from p2pftl.scenario.plan import Plan
from p2pftl.scenario.public_images import (
    check_images_are_public,
    compute_projection,
    read_public_images,
)

NODULES = "lidc_nodules"
TUMOURS = "volumes/msd_lung_patches"
SLICES = "iqothnccd_ct"
SIZE = 64
ZOOMS = (1, 0.85, 0.7, 0.55)
LUNG_PATCHES = 960  # with the tumours, as many images as a projection uses
AIR, LEAST_AIR = 110, 0.4  # a grey level, and the share of a patch that must be darker


def check_data(data: Path) -> None:
    """Raise a DataError if a data set is missing."""
    for folder in (data / name for name in (NODULES, TUMOURS, SLICES)):
        if not folder.is_dir():
            fix = "get the data that docs/results/index.md lists"
            raise DataError(codes.DATA_NOT_FOUND, "no such folder", where=str(folder), fix=fix)


def write_patches(data: Path, folder: Path) -> None:
    """Write patches of other people's tumours and lungs."""
    folder.mkdir(exist_ok=True)
    for number, picture in enumerate((*_cut_tumours(data), *_cut_lungs(data))):
        picture.save(folder / f"{number:04}.png")


def project(plan: Plan, folder: str | None) -> Projection:
    """Return the projection of a plan's network for the images in `folder`, or for synthetic CT."""
    scenario = plan.scenario
    public = read_public_images(folder, scenario.data.source)
    check_images_are_public(public.identities, plan.catalogue.identities)
    return compute_projection(scenario.task, plan.data_shape, scenario.seed, public)


def _cut_tumours(data: Path) -> Iterator[Image.Image]:
    with np.load(data / TUMOURS / "patches.npz") as arrays:
        for patch in (*arrays["val_images"], *arrays["test_images"]):
            for turns, share in enumerate(ZOOMS):
                yield _zoom(Image.fromarray(np.rot90(patch, turns)), share)


def _cut_lungs(data: Path) -> Iterator[Image.Image]:
    slices = []
    generator = make_generator(0, "lung patches")
    count = 0
    for file in sorted((data / SLICES).glob("*/*")):
        with Image.open(file) as picture:
            slices.append(np.asarray(picture.convert("L").resize((512, 512))))
    while count < LUNG_PATCHES:
        index, top, left = generator.integers((0, 114, 74), (len(slices), 334, 374))
        patch = slices[index][top : top + SIZE, left : left + SIZE]
        if (patch < AIR).mean() > LEAST_AIR:
            count += 1
            yield Image.fromarray(patch)


def _zoom(picture: Image.Image, share: float) -> Image.Image:
    """Return the central `share` of a square picture, at the size of a nodule crop."""
    low = picture.width * (1 - share) / 2
    high = picture.width * (1 + share) / 2
    box = low, low, high, high
    return picture.convert("L").resize((SIZE, SIZE), Image.Resampling.BILINEAR, box)
