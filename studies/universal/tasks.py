"""Make the images of eight tasks, and divide their patients. No patient is in two tasks."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import groupby
from operator import itemgetter
from pathlib import Path

import nibabel
import numpy as np
from PIL import Image

from p2pftl.data.files import natural_sort_key
from studies.candidates import cut_candidates
from studies.tables import Row, read_manifest

SIZE = 64
PATCH_VOXELS = 24
PARTS = ("train", "test", "train", "test", "train", "small", "train", "test", "train", "test")
"""Patients are dealt in turn to the member, the test and the small sites."""
Example = tuple[Image.Image, object, object]
"""Image, label and patient."""


def write_images(examples: Iterable[Example], folder: Path) -> list[Row]:
    """Write images to a folder, and return their rows for a table beside it."""
    folder.mkdir(parents=True, exist_ok=True)
    rows = []
    for number, (image, label, patient) in enumerate(examples):
        file = f"{folder.name}/{number}.png"
        if not (folder.parent / file).exists():  # a run continues only with unchanged files
            image.resize((SIZE, SIZE), Image.Resampling.BILINEAR).save(folder / "next.png")
            (folder / "next.png").rename(folder.parent / file)
        rows.append({"file": file, "label": str(label), "patient": str(patient)})
    return rows


def divide_patients(rows: list[Row], seed: int) -> list[Row]:
    """Return the rows with one of PARTS as `split`; patients are dealt by their highest label."""
    labels = {row["patient"]: row["label"] for row in sorted(rows, key=itemgetter("label"))}
    shuffled = np.random.default_rng(seed).permutation(sorted(labels)).tolist()
    places = {patient: k for k, patient in enumerate(sorted(shuffled, key=labels.__getitem__))}
    return [row | {"split": PARTS[places[row["patient"]] % len(PARTS)]} for row in rows]


def _read_centre(file: Path, share: float = 1.0) -> Image.Image:
    with Image.open(file) as image:
        x, y = (round(side * (1 - share) / 2) for side in image.size)
        return image.convert("L").crop((x, y, image.width - x, image.height - y))


def _list_lidc(folder: Path, fifths: tuple[int, ...]) -> list[Row]:
    return [row for row in read_manifest(folder) if int(row["patient"][-4:]) % 5 in fifths]


def _read_lidc(column: str, fifths: tuple[int, ...], folder: Path) -> Iterator[Example]:
    for row in _list_lidc(folder, fifths):
        yield _read_centre(folder / row["file"], 0.5), row[column], row["patient"]


def _read_candidates(folder: Path) -> Iterator[Example]:
    for patch in cut_candidates(folder, _list_lidc(folder, (2,)), SIZE):
        yield patch.image, "nodule" if patch.nodule_mm else "other", patch.row["patient"]


def _read_classes(
    folder: Path, *, block: int = 1, step: int = 1, share: float = 1.0
) -> Iterator[Example]:
    """Yield every `step`th file of the class folders; `block` of these count as one patient."""
    files = sorted(folder.glob("*/*"), key=lambda file: natural_sort_key(str(file)))
    for label, own in groupby(files, lambda file: file.parent.name):
        for number, file in enumerate([*own][::step]):
            yield _read_centre(file, share), label, f"{label}-{number // block}"


def _read_radiographs(folder: Path) -> Iterator[Example]:
    with np.load(folder / "pneumoniamnist.npz") as arrays:
        images = arrays["train_images"][-700:]
        labels = arrays["train_labels"][-700:, 0]
    for number in np.unique(images, axis=0, return_index=True)[1]:  # some are copies
        yield Image.fromarray(images[number]), labels[number], number


def _read_organs(folder: Path) -> Iterator[Example]:
    """Yield two axial patches around random voxels of each contoured organ."""
    generator = np.random.default_rng(0)
    half = PATCH_VOXELS // 2
    for file in sorted((folder / "ct").glob("*.nii.gz")):
        ct, mask = (
            np.asarray(nibabel.Nifti1Image.from_filename(folder / kind / file.name).dataobj)
            for kind in ("ct", "mask")
        )
        voxels = np.argwhere(mask)
        organs = mask[mask > 0]
        for organ in np.unique(organs):
            for y, x, z in generator.permutation(voxels[organs == organ])[:2].tolist():
                grey = np.interp(ct[..., z], (724, 1524), (0, 255))  # -300 to 500 HU
                image = Image.fromarray(grey.astype(np.uint8))
                yield image.crop((x - half, y - half, x + half, y + half)), organ, file.name


TASKS: dict[str, tuple[str, Callable[[Path], Iterator[Example]]]] = {
    "malignancy": ("lidc_nodules", partial(_read_lidc, "label", (0, 1))),
    "candidates": ("luna_boxes", _read_candidates),
    "contrast": ("luna_boxes", partial(_read_lidc, "contrast", (3, 4))),
    "covid": ("sars_cov2_ct", partial(_read_classes, block=8)),
    "cancer": ("iqothnccd_ct", partial(_read_classes, block=4, share=0.8)),
    "pneumonia": ("pneumoniamnist", _read_radiographs),
    "organs": ("volumes/openkbp", _read_organs),
    "region": ("mednist", partial(_read_classes, step=20)),
}
"""The folder of each task's data, and its reader."""
