"""Write a folder of PNG files for each kind of task, as a user would download it."""

import csv
from pathlib import Path

import numpy as np
from PIL import Image

_FILES = ["--files", "images/{patient}_{id}.png"]
TASKS = {
    "classification": ["--label-column", "large"],
    "multilabel": ["--label-column", "large,bright"],
    "regression": ["--label-column", "width"],
    "segmentation": [*_FILES, "--masks", "masks/{patient}_{id}.png"],
    "detection": _FILES,
}
"""The options of `p2pftl new` for each task."""
SIDE = 128
IMAGES_PER_PATIENT = 4


def write_folder(folder: Path, task: str, count: int) -> None:
    """Write `count` images of a square on noise, and the task's labels of the squares."""
    generator = np.random.default_rng(count)
    labels = folder / {"segmentation": "masks", "detection": "labels"}.get(task, "")
    for part in (folder / "images", labels):
        part.mkdir(parents=True, exist_ok=True)
    rows = [["file", "patient", "large", "bright", "width"]]
    for number in range(count):
        patient = f"p{number // IMAGES_PER_PATIENT}"
        name = f"{patient}_{number}"
        width, contrast = generator.integers((12, 40), (44, 120)).tolist()
        left, top = generator.integers(SIDE - width, size=2).tolist()
        mask = np.zeros((SIDE, SIDE), np.uint8)
        mask[top : top + width, left : left + width] = 1
        pixels = generator.integers(40, 120, mask.shape, np.uint8) + contrast * mask
        Image.fromarray(pixels).save(folder / "images" / f"{name}.png", compress_level=1)
        if task == "segmentation":
            Image.fromarray(255 * mask).save(labels / f"{name}.png")
        elif task == "detection":  # YOLO's format
            box = np.array([left + width / 2, top + width / 2, width, width]) / SIDE
            (labels / f"{name}.txt").write_text(" ".join(map(str, [0, *box.tolist()])) + "\n")
        targets = int(width >= 28), int(contrast >= 80), width
        rows.append([f"images/{name}.png", patient, *map(str, targets)])
    if labels == folder:
        with (folder / "labels.csv").open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows(rows)
