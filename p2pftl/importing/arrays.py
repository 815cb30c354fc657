"""Describe an .npz file: pictures with masks, with classes, or with several label columns."""

from __future__ import annotations

from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.npz_file import read_array_shapes
from p2pftl.data.sources.npz import ARCHIVE_PARTS
from p2pftl.data.volumes.picture_cases import pair_arrays
from p2pftl.data.volumes.pictures import is_single_picture
from p2pftl.importing.imported_data import RecognisedData
from p2pftl.importing.picture_masks import describe_picture_masks

MIN_SIZE = 16  # pixels
MAX_SIZE = 224


def describe_archive(path: Path, where: str) -> RecognisedData:
    """Choose the data source and its keys for an .npz file.

    Raises:
        DataError: E301, E330, E331; E333 if it has neither masks nor labels
    """
    shapes = read_array_shapes(path, where)
    if any(pair_arrays(shapes).values()):
        return describe_picture_masks(path)
    if len(shapes.get("train_images", ())) < 3 or len(shapes.get("train_labels", ())) not in (1, 2):
        problem = "found no pictures with labels or masks in the .npz file"
        fix = "name the arrays train_images, and train_labels or train_masks"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    count = sum(sum(shapes.get(f"{part}_images", ())[:1]) for part in ARCHIVE_PARTS)
    shape = shapes["train_images"][1:]
    is_picture = is_single_picture(shape)
    side = max(shape if is_picture else shape[1:])
    keys: dict[str, object] = {"size": min(max(side, MIN_SIZE), MAX_SIZE)}
    if not is_picture:
        keys["slices"] = shape[0]
    labels = "class labels"
    if (columns := sum(shapes["train_labels"][1:])) > 1:
        keys["targets"] = [f"label {column}" for column in range(columns)]
        labels = f"{columns} label columns (multilabel)"
    found = f"{format_count(count, 'image' if is_picture else 'volume')} with {labels}"
    return RecognisedData("npz", found, path, count, keys, image_side=side)
