"""Build covid_xray/ for the studies from a download of COVID-QU-Ex.

The download has a mask of the lungs and a mask of the infection for each radiograph. This command
turns the masks into boxes. See Tahir et al. 2021, https://doi.org/10.1016/j.compbiomed.2021.105002.
"""

import argparse
import json
import random
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from PIL import Image
from scipy import ndimage

from p2pftl.core import codes
from p2pftl.core.errors import DataError, P2pftlError, UsageError
from p2pftl.core.intervals import Bools
from studies.tables import write_table

FOLDER = "covid_xray"
LABELS = {"COVID-19": "covid", "Non-COVID": "other_pneumonia", "Normal": "normal"}
SPLITS = {"Train": "train", "Val": "val", "Test": "test"}
STUDY_IMAGES = 1213  # as many as in the published study
MIN_REGION = 50  # pixels; smaller parts of an infection mask get no box

Box = list[int]
"""Left, top, width and height in pixels, as in COCO."""


@dataclass(frozen=True)
class Radiograph:
    """An image of the download, at `SPLIT/CLASS/images/NAME.png`."""

    source: Path

    @property
    def label(self) -> str:
        return LABELS[self.source.parents[1].name]

    @property
    def split(self) -> str:
        return SPLITS[self.source.parents[2].name]

    def read_mask(self, kind: str) -> Bools:
        """Read the mask "lung" or "infection", or raise E301 if it is missing or damaged."""
        file = self.source.parents[1] / f"{kind} masks" / self.source.name
        try:
            with Image.open(file) as mask:
                return np.asarray(mask.convert("L")) > 127
        except OSError:
            problem = "the mask is missing or damaged"
            fix = "unpack the download again"
            raise DataError(codes.DATA_NOT_FOUND, problem, where=str(file), fix=fix) from None


def list_radiographs(download: Path) -> list[Radiograph]:
    """List the images of the part with infection masks, or raise E301 if there are none."""
    found: list[Radiograph] = []
    for masks in sorted(download.rglob("infection masks")):
        if masks.parent.name in LABELS and masks.parents[1].name in SPLITS:
            found += map(Radiograph, sorted(masks.with_name("images").glob("*.png")))
    if not found:
        problem = "found no folders such as Train/COVID-19/infection masks"
        fix = "give the unpacked download of COVID-QU-Ex"
        raise DataError(codes.DATA_NOT_FOUND, problem, where=str(download), fix=fix)
    return found


def enclose_regions(regions: np.ndarray, min_pixels: int) -> list[Box]:
    """Return the box of each numbered region [H, W] that has at least `min_pixels` pixels."""
    sizes = np.bincount(regions.ravel())
    return [
        [columns.start, rows.start, columns.stop - columns.start, rows.stop - rows.start]
        for number, (rows, columns) in enumerate(ndimage.find_objects(regions), 1)
        if sizes[number] >= min_pixels
    ]


def write_data_set(radiographs: Sequence[Radiograph], folder: Path) -> None:
    """Write the images, manifest.csv, diagnosis.json and infection.json into a new folder."""
    entries = []
    diagnoses = []
    infections = []
    # Read all masks first, so that a faulty download leaves no incomplete folder.
    for number, radiograph in enumerate(radiographs, 1):
        lungs = radiograph.read_mask("lung")
        height, width = lungs.shape
        entry = {"id": number, "file_name": f"images/{number:04}.png", "split": radiograph.split}
        entries.append(entry | {"width": width, "height": height})
        both_lungs = enclose_regions(lungs.astype(int), 1)
        diagnoses += [(number, radiograph.label, box) for box in both_lungs]
        regions, _ = ndimage.label(radiograph.read_mask("infection"))
        infections += [(number, "infection", box) for box in enclose_regions(regions, MIN_REGION)]
    (folder / "images").mkdir(parents=True)
    rows = []
    for radiograph, entry in zip(radiographs, entries, strict=True):
        file = str(entry["file_name"])
        shutil.copyfile(radiograph.source, folder / file)
        rows.append({"file": file, "label": radiograph.label, "split": radiograph.split})
    write_table(folder / "manifest.csv", ["file", "label", "split"], rows)
    _write_coco(folder / "diagnosis.json", entries, diagnoses, [*LABELS.values()])
    _write_coco(folder / "infection.json", entries, infections, ["infection"])


def _write_coco(
    file: Path, images: Sequence[object], boxes: Sequence[tuple[int, str, Box]], names: list[str]
) -> None:
    """Write a COCO file. Each box comes with the id of its image and the name of its class."""
    annotations = [
        {"id": number, "image_id": image, "category_id": names.index(name) + 1, "bbox": box}
        for number, (image, name, box) in enumerate(boxes, 1)
    ]
    categories = [{"id": number, "name": name} for number, name in enumerate(names, 1)]
    content = {"images": images, "annotations": annotations, "categories": categories}
    file.write_text(json.dumps(content))


def build_data_set(download: Path, folder: Path, images: int) -> int:
    """Write a random sample of the download to `folder`, and return its number of images.

    Raises:
        P2pftlError: E301 if the download is incomplete, E510 if `folder` exists or is not writable
    """
    radiographs = list_radiographs(download)
    chosen = random.Random(0).sample(radiographs, min(images, len(radiographs)))
    try:
        write_data_set(chosen, folder)
    except OSError as error:
        problem = f"cannot be written ({error.strerror})"
        fix = "remove this folder, or choose another"
        raise UsageError(codes.OUTPUT_NOT_WRITABLE, problem, where=str(folder), fix=fix) from None
    return len(chosen)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m studies.covid_xray", description=__doc__)
    add = parser.add_argument
    add("download", type=Path, help="the unpacked download")
    add("out", type=Path, help="the folder of the studies' data, $P2PFTL_DATA")
    add("--images", type=int, default=STUDY_IMAGES, help="at most this many; default: %(default)s")
    given = parser.parse_args(arguments)
    if given.images < 1:
        parser.error("--images must be at least 1")
    try:
        count = build_data_set(given.download, given.out / FOLDER, given.images)
    except P2pftlError as error:
        print(error, file=sys.stderr)
        return 2
    print(f"Wrote {count:,} radiographs to {given.out / FOLDER}.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
