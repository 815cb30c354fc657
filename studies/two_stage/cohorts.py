"""Cut the images of both stages, and divide the patients among stage 1, stage 2 and the test."""

from __future__ import annotations

import csv
import json
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from PIL import Image
from scipy.ndimage import gaussian_filter, maximum_filter, uniform_filter

from p2pftl.core.utils.rng import make_generator
from p2pftl.data.tables import read_table

Lines = list[dict[str, str]]
Spot = tuple[float, float, float]
"""Column and row of a centre, and the longest side of its nodule, 0 without one; pixels."""

FOLDS = 5
SIDE = 32  # pixels
PATCH_MM, LARGE_MM, CLEARANCE_MM = 22, 8, 25
BRIGHT, LUNG = 70, 100  # least grey level of a spot, and the highest of its surroundings
LARGE_VENDORS = ("GE", "Siemens")  # Toshiba's five patients are too few for a site


@dataclass(frozen=True)
class Cohorts:
    """The tables of both stages. Fold k is tested, k + 1 supplies stage 2, the others stage 1.

    Attributes:
        patches: with a column for each first task, empty where it has no label
        folds: by patient
    """

    patches: Lines
    nodules: Lines
    folds: Mapping[str, int]

    @classmethod
    def deal(cls, patches: Lines, nodules: Lines) -> Cohorts:
        """Deal the patients of both tables to the folds, within each site and label."""
        ill = {line["patient"] for line in nodules if line["label"] == "malignant"}
        sites = {line["patient"]: line["site"] for line in patches + nodules}
        patients = make_generator(0, "folds").permutation(sorted(sites)).tolist()
        patients.sort(key=lambda patient: (sites[patient], patient in ill))
        return cls(patches, nodules, {name: k % FOLDS for k, name in enumerate(patients)})

    def list_first_stage(self, fold: int, task: str) -> Lines:
        lines = [line for k in range(2, FOLDS) for line in self._select(self.patches, fold + k)]
        return [line | {"label": line[task]} for line in lines if line[task]]

    def draw_second_stage(self, fold: int, patients: int, draw: int) -> Lines:
        """Return the test images, and those of `patients` others, half drawn for each class."""
        pool, generator = self._select(self.nodules, fold + 1), make_generator(fold, "draw", draw)
        drawn: set[str] = set()
        for label in ("malignant", "benign"):
            names = sorted({line["patient"] for line in pool if line["label"] == label} - drawn)
            drawn.update(generator.choice(names, patients // 2, replace=False))
        test = [line | {"split": "test"} for line in self._select(self.nodules, fold)]
        return test + [line | {"split": "train"} for line in pool if line["patient"] in drawn]

    def _select(self, lines: Lines, fold: int) -> Lines:
        return [line for line in lines if self.folds[line["patient"]] == fold % FOLDS]


def cut_patches(data: Path, out: Path) -> Iterator[dict[str, str]]:
    """Write a patch of each nodule, and of one other bright spot of its slice; yield the lines."""
    slices = {line["file"]: line for _, line in read_table(str(data / "manifest.csv")).lines}
    coco, nodules = json.loads((data / "coco.json").read_text("utf-8")), defaultdict(list)
    for box in coco["annotations"]:
        x, y, width, height = box["bbox"]
        nodules[box["image_id"]].append((x + width / 2, y + height / 2, max(width, height)))
    for entry in coco["images"]:
        line, spots = slices[entry["file_name"]], nodules[entry["id"]]
        image, mm = _read_image(data / line["file"]), float(line["pixel_mm"])
        others = make_generator(entry["id"], "spot").permutation(_find_spots(image, spots, mm))
        for number, (x, y, side) in enumerate([*spots, *others[:1]]):
            file = f"patch-{entry['id']}-{number}.png"
            _save_square(image, x, y, PATCH_MM / 2 / mm, out / file)
            yield {
                "file": file,
                "patient": line["patient"],
                "site": line["site"] if line["site"] in LARGE_VENDORS else "others",
                "nodule": "nodule" if side else "other",
                "size": ("large" if side * mm > LARGE_MM else "small") if side else "",
            }


def cut_nodules(data: Path, out: Path) -> Iterator[dict[str, str]]:
    """Write the central half of each crop, which is about as wide as a patch; yield the lines."""
    for number, (_, line) in enumerate(read_table(str(data / "manifest.csv")).lines):
        image, file = _read_image(data / line["file"]), f"nodule-{number}.png"
        _save_square(image, image.width / 2, image.height / 2, image.width / 4, out / file)
        yield {**line, "file": file}


def write_table(file: Path, lines: Lines) -> None:
    with file.open("w", encoding="utf-8", newline="") as stream:
        columns = "file", "label", "patient", "site", "split"
        writer = csv.DictWriter(stream, columns, extrasaction="ignore")
        writer.writeheader()
        writer.writerows(lines)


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


def _read_image(file: Path) -> Image.Image:
    with Image.open(file) as image:
        return image.convert("L")


def _save_square(image: Image.Image, x: float, y: float, half: float, file: Path) -> None:
    box = x - half, y - half, x + half, y + half
    image.transform((SIDE, SIDE), Image.Transform.EXTENT, box, Image.Resampling.BILINEAR).save(file)
