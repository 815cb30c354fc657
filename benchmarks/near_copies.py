"""Measure how much the search for near copies adds to the first reading of a data set.

python -m benchmarks.near_copies [--images 100000] [--side 64] [--npz]

The images share a coarse pattern, as radiographs do, and every 20th is an edited copy. Small
images are the hard case, because they are the fastest to decode. The signatures and the search
are timed again after the reading, and compared with the rest of it. All times are CPU seconds,
including those of the worker processes.
"""

import argparse
import os
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from PIL import Image

from p2pftl.data.near_copies import compute_signature
from p2pftl.data.sources.copy_groups import group_near_copies
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.npz import Npz
from p2pftl.data.sources.whole_study import list_whole_study

COPY_EVERY = 20


def draw_images(count: int, side: int) -> Iterator[Image.Image]:
    """Yield images of which some are copies: darker than the image before, and shifted by 1 %."""
    generator = np.random.default_rng(0)
    anatomy = generator.uniform(0, 160, (6, 6)).repeat(4, 0).repeat(4, 1)
    for k in range(count):
        if k % COPY_EVERY != 1:
            pattern = anatomy + generator.uniform(0, 95, anatomy.shape)
            image = Image.fromarray(pattern.astype(np.uint8)).resize((side, side))
        else:
            shift = (1, 0, -side / 100, 0, 1, 0)
            image = image.transform(
                image.size, Image.Transform.AFFINE, shift, Image.Resampling.BILINEAR
            )
            image = image.point(lambda level: level * 0.9)
        yield image


def write_images(folder: Path, count: int, side: int) -> Images:
    """Write JPEG files into two class folders, and return their data source."""
    for name in "01":
        (folder / "data" / name).mkdir(parents=True)
    for k, image in enumerate(draw_images(count, side)):
        image.save(folder / "data" / str(k // 2 % 2) / f"{k}.jpg")
    return Images(f"{folder}/data", size=64, cache_folder=f"{folder}/cache")


def write_archive(folder: Path, count: int, side: int) -> Npz:
    """Write a compressed archive, as MedMNIST does, and return its data source."""
    images = np.array([*map(np.asarray, draw_images(count, side))])
    labels = np.arange(count) // 2 % 2
    np.savez_compressed(folder / "data.npz", train_images=images, train_labels=labels)
    return Npz(f"{folder}/data.npz", size=side, cache_folder=f"{folder}/cache")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--images", type=int, default=100_000)
    parser.add_argument("--side", type=int, default=64)
    parser.add_argument("--npz", action="store_true", help="read an archive instead of JPEG files")
    given = parser.parse_args()
    with TemporaryDirectory() as folder:
        write_data = write_archive if given.npz else write_images
        source = write_data(Path(folder), given.images, given.side)
        started = sum(os.times()[:4])
        catalogue = list_whole_study(source, {}, 0)
        total = sum(os.times()[:4]) - started
        signatures = []
        signing = 0.0
        if given.npz:
            images = iter(source.read(catalogue.samples).pixels)
        else:
            images = (np.asarray(Image.open(sample.file)) for sample in catalogue.samples)
        for pixels in map(np.array, images):
            started = time.process_time()
            signatures.append(compute_signature(pixels))
            signing += time.process_time() - started
    unmerged = tuple(replace(sample, patient=str(sample.location)) for sample in catalogue.samples)
    started = time.process_time()
    group_near_copies(
        replace(catalogue, samples=unmerged), signatures, replace(source, cache_folder=None)
    )
    search = time.process_time() - started
    print(f"first reading {total:.1f} s, with signatures {signing:.1f} s and search {search:.1f} s")
    print(f"added: {(signing + search) / (total - signing - search):.1%}")
    groups = {
        sample.index if given.npz else int(Path(sample.file).stem): sample.patient
        for sample in catalogue.samples
    }
    found = [groups[k] == groups[k - 1] for k in range(1, given.images, COPY_EVERY)]
    wrong = given.images - len({*groups.values()}) - sum(found)
    print(f"{sum(found)} of {len(found)} copies found, {wrong} other images merged")


if __name__ == "__main__":
    main()
