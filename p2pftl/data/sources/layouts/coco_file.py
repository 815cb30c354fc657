"""Reader for the images and boxes in a COCO file."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.annotations import AnnotatedImage, Box, BoxAnnotations, read_annotation_bytes
from p2pftl.data.findings import DataWarning
from p2pftl.data.manifest import JSON_CAP, parse_split
from p2pftl.data.sources.layouts.image_folder import ImageFolder

MIN_SUSPECT_BOXES = 10  # fewer boxes can all look like corners by chance
MAX_CLIPPED_SHARE = 0.1
BBOX_FIX = "write bbox as [left, top, width, height] in pixels"


def has_coco_boxes(path: Path, where: str) -> bool:
    """Return whether a JSON file is meant to be a COCO file with boxes, even if it is damaged."""
    text = read_annotation_bytes(path, where, JSON_CAP)
    return all(key in text for key in (b'"annotations"', b'"image_id"', b'"bbox"'))


def read_coco_file(path: Path, where: str, folder: ImageFolder, split: str) -> BoxAnnotations:
    """Read a COCO file, and match its images to those of a folder.

    Args:
        split: the split that the file's name or folder stands for, or ""

    Raises:
        DataError: E333 for an invalid file, or for boxes given by their corners; E301, E307, E308
    """
    text = read_annotation_bytes(path, where, JSON_CAP)
    # Any missing key or malformed value ends in the single error below.
    with suppress(KeyError, TypeError, ValueError, AttributeError, OverflowError, RecursionError):
        document = json.loads(text)
        names = _parse_categories(document)
        entries = {_parse_id(entry["id"]): entry for entry in document["images"]}
        if len(entries) < len(document["images"]):
            raise ValueError("two images of the COCO file have the same id")
        boxes: dict[str, list[Box]] = {key: [] for key in entries}
        for entry in document["annotations"]:
            boxes[_parse_id(entry["image_id"])].append(_parse_box(entry, names))
        images = []
        for number, (key, entry) in enumerate(entries.items(), 1):
            image = _parse_image(entry, boxes[key], f"{where}: image {number} of {len(entries)}")
            images.append(_locate_image(image, folder, path.parent, split))
        warnings = _check_for_corners(document["annotations"], entries, where)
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
    """Return the category names by id, without the unused parent category that Roboflow adds."""
    used = {_parse_id(entry["category_id"]) for entry in document["annotations"]}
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


def _parse_image(entry: Mapping[str, Any], boxes: Sequence[Box], where: str) -> AnnotatedImage:
    file = Path(str(entry["file_name"]).replace("\\", "/"))
    size = float(entry["width"]), float(entry["height"])
    if ".." in file.parts or file.is_absolute() or min(size) < 1:
        raise ValueError("an image of the COCO file has an unsafe path or an invalid size")
    texts = (entry.get(key) for key in ("patient", "site", "scanner", "split"))
    patient, site, scanner, split = ("" if text is None else str(text).strip() for text in texts)
    split = parse_split(split, where)
    return AnnotatedImage(
        file, where, tuple(boxes), size, patient=patient, site=site, scanner=scanner, split=split
    )


def _locate_image(
    image: AnnotatedImage, folder: ImageFolder, near: Path, split: str
) -> AnnotatedImage:
    """Complete an image's path. A missing file is reported later, when it is opened."""
    found = folder.find_images(str(image.file), near, split)
    if len(found) > 1 and image.split:
        found = folder.find_images(str(image.file), near, image.split)
    if len(found) == 1:
        return replace(image, file=found[0])
    error = None
    if found:
        problem = "several images have this file_name: which one is meant?"
        fix = "write file_name with its folders"
        error = DataError(codes.AMBIGUOUS_LAYOUT, problem, where=image.where, fix=fix)
    return replace(image, file=near / image.file, error=error)


def _check_for_corners(
    annotations: Sequence[Mapping[str, Any]], images: Mapping[str, Mapping[str, Any]], where: str
) -> tuple[DataWarning, ...]:
    """Raise E333 if the boxes are [left, top, right, bottom], or warn if they may be."""
    boxes = np.array([entry["bbox"] for entry in annotations], float).reshape(-1, 4)
    owners = [images[_parse_id(entry["image_id"])] for entry in annotations]
    sizes = np.array([(one["width"], one["height"]) for one in owners], float).reshape(-1, 2)
    starts = boxes[:, :2]
    ends = boxes[:, 2:]
    if len(boxes) < MIN_SUSPECT_BOXES or not ((starts < ends) & (ends <= sizes + 1)).all():
        return ()
    areas = np.array([entry.get("area") or 0 for entry in annotations], float)
    areas_fit_sides = np.allclose(areas, ends.prod(1), rtol=0.01)
    areas_fit_corners = np.allclose(areas, (ends - starts).prod(1), rtol=0.01)
    clipped_share = (starts + ends > sizes + 1).any(1).mean()
    if clipped_share > MAX_CLIPPED_SHARE or (areas_fit_corners and not areas_fit_sides):
        problem = f"the {len(boxes):,} boxes are plausible only as [left, top, right, bottom]"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=BBOX_FIX)
    if areas_fit_sides:
        return ()
    problem = f"every box could also be [left, top, right, bottom]; if so, {BBOX_FIX}"
    return (DataWarning(codes.INVALID_LABEL, problem),)
