"""Reader for the images and boxes in a COCO file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.manifest import read_json


@dataclass(frozen=True)
class CocoImage:
    """One image of a COCO file, with its boxes.

    Attributes:
        file: path relative to the folder of the images
        edges: left, top, right, bottom of each box, in pixels of `width` and `height`
        kinds: class of each box, from 1
    """

    file: str
    index: int
    width: float
    height: float
    patient: str | None
    edges: list[tuple[float, float, float, float]]
    kinds: list[int]


def read_coco_file(path: str, classes: Sequence[str]) -> tuple[tuple[str, ...], list[CocoImage]]:
    """Return the names of the categories, and all images with their boxes of `classes` (or all).

    Raises:
        DataError: E301, E307, E308, E333
    """
    document = read_json(Path(path).expanduser(), path, codes.INVALID_LABEL)
    with suppress(KeyError, TypeError, ValueError, AttributeError, OverflowError):
        names = {int(entry["id"]): str(entry["name"]) for entry in document["categories"]}
        classes = classes or tuple(names.values())
        kinds = {key: classes.index(name) + 1 for key, name in names.items() if name in classes}
        images = {int(own["id"]): _parse_image(own, k) for k, own in enumerate(document["images"])}
        if len(images) < len(document["images"]):  # an id twice
            raise ValueError
        for entry in document["annotations"]:
            image = images[int(entry["image_id"])]
            left, top, width, height = map(float, entry["bbox"])
            if kind := kinds.get(int(entry["category_id"])):
                image.edges.append((left, top, left + width, top + height))
                image.kinds.append(kind)
        return tuple(names.values()), list(images.values())
    raise DataError(
        codes.INVALID_LABEL, "is not a COCO file of boxes", where=path, fix="export the boxes again"
    )


def _parse_image(entry: Mapping[str, Any], index: int) -> CocoImage:
    file, width, height = str(entry["file_name"]), float(entry["width"]), float(entry["height"])
    if ".." in Path(file).parts or Path(file).is_absolute() or min(width, height) < 1:
        raise ValueError
    patient = str(entry["patient"]) if "patient" in entry else None
    return CocoImage(file, index, width, height, patient, [], [])
