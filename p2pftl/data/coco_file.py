"""Reader for the images and boxes in a COCO file."""

import json
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.annotations import (
    MAX_CLIPPED_SHARE,
    MIN_SUSPECT_BOXES,
    MIN_SUSPECT_SHARE,
    AnnotatedImage,
    Box,
    BoxAnnotations,
    parse_image_size,
    read_annotation_bytes,
)
from p2pftl.data.cells import is_excluded
from p2pftl.data.findings import DataWarning
from p2pftl.data.grouping import group_by
from p2pftl.data.manifest import JSON_CAP, parse_split

_PARSE_ERRORS = (KeyError, TypeError, ValueError, AttributeError, OverflowError, RecursionError)
BBOX_FIX = "write bbox as [left, top, width, height] in pixels"


def read_coco_file(
    path: Path, where: str, locate: Callable[[AnnotatedImage], AnnotatedImage]
) -> BoxAnnotations:
    """Read the images and boxes of a COCO file.

    Args:
        locate: replaces the `file` of an image, which is its `file_name`, by the path of the file

    Raises:
        DataError: E333 for an invalid file, or for boxes given by their corners; E301, E307, E308
    """
    text = read_annotation_bytes(path, where, JSON_CAP)
    # A fault in the file's structure ends in the error below. Other faults affect one image.
    with suppress(*_PARSE_ERRORS):
        document = json.loads(text)
        names = _parse_categories(document)
        entries = {_parse_id(entry["id"]): entry for entry in document["images"]}
        if len(entries) < len(document["images"]):
            raise ValueError("two images of the COCO file have the same id")
        annotations = group_by(document["annotations"], lambda box: _parse_id(box["image_id"]))
        images = []
        areas = []
        for number, (key, entry) in enumerate(entries.items(), 1):
            own = annotations.pop(key, [])
            image = _parse_image(entry, own, names, f"{where}: image {number} of {len(entries)}")
            images.append(locate(image))
            areas.append([box.get("area") or 0 for box in own])
        warnings = _check_for_corners(images, areas, where)
        images = _mark_repeated_images(images)
        problem = "boxes have an image_id that is not among the images of the COCO file"
        orphan = DataError(codes.INVALID_LABEL, problem, where=where, fix="remove these boxes")
        images += [AnnotatedImage(path, where, error=orphan)] * len(annotations)
        return BoxAnnotations("COCO", [path], (*dict.fromkeys(names.values()),), images, warnings)
    raise DataError(
        codes.INVALID_LABEL,
        "the annotation file is not a COCO file with valid ids, paths and boxes",
        where=where,
        fix="export the boxes again",
    )


def _parse_id(value: object) -> str:
    return str(value).removesuffix(".0")


def _parse_categories(document: Mapping[str, Any]) -> dict[str, str]:
    """Map the category ids of a COCO file to their names.

    The unused parent category that Roboflow adds is left out.
    """
    used = {_parse_id(entry.get("category_id")) for entry in document["annotations"]}
    parents = {entry.get("supercategory") for entry in document["categories"]}
    names = {}
    for entry in document["categories"]:
        key = _parse_id(entry["id"])
        is_parent = entry["name"] in parents and entry.get("supercategory") != entry["name"]
        if key in used or not is_parent:
            names[key] = str(entry["name"])
    return names


def _parse_box(entry: Mapping[str, Any], names: Mapping[str, str]) -> Box:
    left, top, width, height = map(float, entry["bbox"])
    is_ignored = any(int(entry.get(key) or 0) for key in ("iscrowd", "ignore"))
    category = names[_parse_id(entry["category_id"])]
    return Box(category, (left, top, left + width, top + height), is_ignored)


def _parse_image(
    entry: Mapping[str, Any],
    annotations: Sequence[Mapping[str, Any]],
    names: Mapping[str, str],
    where: str,
) -> AnnotatedImage:
    """Parse one image entry of a COCO file together with its bounding boxes.

    An invalid value is not raised, but becomes the image's `error`.
    """
    file = Path(str(entry["file_name"]).replace("\\", "/"))
    if ".." in file.parts or file.is_absolute():
        problem = "file_name is an absolute path, or leads out of the data folder"
        error = DataError(codes.INVALID_LABEL, problem, where=where, fix="write a relative path")
        return AnnotatedImage(Path(file.name), where, error=error)
    try:
        return AnnotatedImage(
            file,
            where,
            tuple(_parse_box(box, names) for box in annotations),
            parse_image_size(entry.get("width"), entry.get("height")),
            patient=_parse_text(entry.get("patient")),
            site=_parse_text(entry.get("site")),
            scanner=_parse_text(entry.get("scanner")),
            split_group=_parse_text(entry.get("split_group")),
            is_excluded=is_excluded(_parse_text(entry.get("exclude"))),
            split=parse_split(_parse_text(entry.get("split")), where),
        )
    except DataError as invalid_split:
        error = invalid_split
    except _PARSE_ERRORS:
        problem = "the image has an invalid bbox, category_id, width or height"
        fix = f"{BBOX_FIX}, and list its category under categories"
        error = DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    return AnnotatedImage(file, where, error=error)


def _parse_text(value: object) -> str:
    """Convert an optional JSON value to text, treating null and NaN as empty.

    pandas writes NaN for a missing value.
    """
    is_nan = isinstance(value, float) and np.isnan(value)
    return "" if value is None or is_nan else str(value).strip()


def _mark_repeated_images(images: Sequence[AnnotatedImage]) -> list[AnnotatedImage]:
    """Mark COCO image entries as invalid if they name the same file with different boxes."""
    versions = {(image.file, frozenset(image.boxes)) for image in images if not image.error}
    counts = Counter(file for file, _ in versions)
    problem = "the same file_name is in several entries, with different boxes"
    fix = "list each image once, with all of its boxes"
    marked = []
    for image in images:
        error = image.error
        if counts[image.file] > 1:
            error = DataError(codes.INVALID_LABEL, problem, where=image.where, fix=fix)
        marked.append(replace(image, error=error))
    return marked


def _check_for_corners(
    images: Sequence[AnnotatedImage], stated_areas: Sequence[Sequence[float]], where: str
) -> tuple[DataWarning, ...]:
    """Check that COCO boxes are given as x, y, width, height rather than by their corners.

    Returns:
        A warning if both readings are plausible.

    Raises:
        DataError: E333 if the boxes are plausible only as corners
    """
    suspects = []
    for image, own_areas in zip(images, stated_areas, strict=True):
        width, height = image.size or (np.inf, np.inf)
        for box, area in zip(image.boxes, own_areas, strict=not image.error):
            left, top, right, bottom = box.edges
            if left < right - left <= width + 1 and top < bottom - top <= height + 1:
                suspects.append((left, top, right - left, bottom - top, width, height, area))
    total = sum(len(image.boxes) for image in images)
    if len(suspects) < max(MIN_SUSPECT_BOXES, MIN_SUSPECT_SHARE * total):
        return ()
    boxes = np.array(suspects, float)
    starts, ends, sizes = np.hsplit(boxes[:, :6], 3)
    areas = boxes[:, 6]
    areas_fit_sides = np.allclose(areas, ends.prod(1), rtol=0.01)
    areas_fit_corners = np.allclose(areas, (ends - starts).prod(1), rtol=0.01)
    clipped_share = (starts + ends > sizes + 1).any(1).mean()
    if clipped_share > MAX_CLIPPED_SHARE or (areas_fit_corners and not areas_fit_sides):
        problem = f"the {len(boxes):,} boxes are plausible only as [left, top, right, bottom]"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=BBOX_FIX)
    if areas_fit_sides:
        return ()
    problem = f"the boxes could also be [left, top, right, bottom]; if so, {BBOX_FIX}"
    return (DataWarning(codes.INVALID_LABEL, problem),)
