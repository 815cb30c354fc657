"""Find the boxes of a folder's images, in COCO, Pascal VOC or YOLO files."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.annotations import AnnotatedImage, BoxAnnotations
from p2pftl.data.archives import is_folder
from p2pftl.data.class_names import unify_spellings
from p2pftl.data.findings import DataWarning, SkipReason, WarningCollector
from p2pftl.data.manifest import list_table_paths
from p2pftl.data.sources.layouts.box_files import read_voc_boxes, read_yolo_boxes
from p2pftl.data.sources.layouts.coco_file import has_coco_boxes, read_coco_file
from p2pftl.data.sources.layouts.image_folder import (
    ImageFolder,
    normalise_path,
)
from p2pftl.data.sources.layouts.label_tables import TableReader

_NOT_ANNOTATED = SkipReason(codes.INVALID_LABEL, "left out: not covered by the annotations")


def read_box_annotations(
    folder: ImageFolder,
    annotations: str | None,
    notes: WarningCollector,
    classes: Sequence[str] = (),
) -> BoxAnnotations | None:
    """Read the bounding boxes of a folder's images from COCO, Pascal VOC or YOLO files.

    The result is None if there are no boxes.

    Args:
        annotations: a COCO file, a folder of annotation files, or None to search `folder`
        notes: records the faulty lines of a table of patients
        classes: the declared categories, whose spelling is preferred

    Raises:
        DataError: E335 if there are several sets of boxes; the errors of the readers
    """
    if annotations and not is_folder(path := normalise_path(annotations)):
        split = folder.find_splits_of_files([path])[path]
        boxes = read_coco_file(path, annotations, folder, split)
        return _add_origins(folder, _clean_boxes(boxes, classes), notes)
    files = list_table_paths(annotations) if annotations else folder.files
    found = _read_coco_sets(folder, files)
    found += filter(None, (read_voc_boxes(folder, files), read_yolo_boxes(folder, files)))
    if not found:
        return None
    if not all(_have_same_boxes(found[0], other) for other in found[1:]):
        formats = ", ".join(one.format for one in found)
        raise DataError(
            codes.AMBIGUOUS_LAYOUT,
            f"the folder has {len(found)} different sets of boxes ({formats}): which one is to be"
            " used?",
            where=str(folder.root),
            fix="name its file or folder by `p2pftl new --labels PATH` or data.annotations",
        )
    return _add_origins(folder, _clean_boxes(found[0], classes), notes)


def list_unannotated(folder: ImageFolder, boxes: BoxAnnotations) -> list[SkipReason]:
    """List why images of a folder are missing from its box annotations, one reason per file."""
    used = {image.file for image in boxes.images}
    reasons = {**dict.fromkeys(folder.images, _NOT_ANNOTATED), **folder.left_out}
    return [reason for file, reason in reasons.items() if file not in used]


def _read_coco_sets(folder: ImageFolder, files: Sequence[Path]) -> list[BoxAnnotations]:
    """Read all COCO files, and join those that describe different images."""
    paths = [file for file in files if file.suffix.lower() == ".json"]
    splits = folder.find_splits_of_files(paths)
    parts = []
    others = []
    for number, (path, split) in enumerate(splits.items(), 1):
        where = f"{folder.root}: JSON file {number} of {len(paths)} (sorted by path)"
        if not has_coco_boxes(path, where):
            continue
        boxes = read_coco_file(path, where, folder, split)
        if not any(image.file in folder.images or image.error for image in boxes.images):
            continue
        if split:
            images = [replace(image, split=image.split or split) for image in boxes.images]
            parts.append(replace(boxes, images=images))
        else:
            others.append(boxes)
    return _join_if_disjoint([*_join_if_disjoint(parts), *others])


def _join_if_disjoint(sets: list[BoxAnnotations]) -> list[BoxAnnotations]:
    """Merge the annotations of several COCO files, unless they share an image.

    Categories are matched by name, not by id.
    """
    counts = Counter(file for one in sets for file in {image.file for image in one.images})
    if len(sets) < 2 or max(counts.values()) > 1:
        return sets
    joined = BoxAnnotations(
        "COCO",
        [file for one in sets for file in one.files],
        tuple(dict.fromkeys(name for one in sets for name in one.categories)),
        [image for one in sets for image in one.images],
        tuple(dict.fromkeys(warning for one in sets for warning in one.warnings)),
    )
    return [joined]


def _have_same_boxes(first: BoxAnnotations, second: BoxAnnotations) -> bool:
    """Return whether two sets of annotations are exports of the same bounding boxes.

    Formats round coordinates differently, so only the categories are compared between formats.
    """

    def count_boxes(boxes: BoxAnnotations) -> Counter[object]:
        return Counter(
            (image.file, box if first.format == second.format else box.category)
            for image in boxes.images
            for box in image.boxes
        )

    return count_boxes(first) == count_boxes(second)


def _clean_boxes(boxes: BoxAnnotations, classes: Sequence[str]) -> BoxAnnotations:
    """Unify the spelling of category names, and drop duplicate bounding boxes.

    No detector could find a repeated box.
    """
    names = [box.category for image in boxes.images for box in image.boxes]
    unified, warnings = unify_spellings(names, [""] * len(names), classes, "boxes")
    spellings = dict(zip(names, unified, strict=True))
    images = []
    for image in boxes.images:
        renamed = (box._replace(category=spellings[box.category]) for box in image.boxes)
        images.append(replace(image, boxes=tuple(dict.fromkeys(renamed))))
    if repeats := len(names) - sum(len(image.boxes) for image in images):
        problem = "left out: they repeat another box of their image"
        warnings += (DataWarning(codes.INVALID_LABEL, problem, repeats, len(names), "boxes"),)
    categories = tuple(dict.fromkeys(spellings.get(name, name) for name in boxes.categories))
    return replace(boxes, categories=categories, images=images, warnings=boxes.warnings + warnings)


def _add_origins(
    folder: ImageFolder, boxes: BoxAnnotations, notes: WarningCollector
) -> BoxAnnotations:
    """Fill in the missing patient, site, scanner and split of annotated images.

    Splits come from the images' folders or a table, and the other values from a table.
    """
    names_patients = any(image.patient for image in boxes.images)
    origins = {}
    if not names_patients:
        origins = TableReader(folder, notes).read_patients_sites_and_splits()

    def add_patient_site_and_split(image: AnnotatedImage) -> AnnotatedImage:
        row = origins.get(image.file)
        if row is None:
            return replace(image, split=image.split or folder.get_split(image.file))
        return replace(
            image,
            patient=row.patient,
            site=image.site or row.site,
            scanner=image.scanner or row.scanner,
            split=image.split or row.split,
        )

    images = [*map(add_patient_site_and_split, boxes.images)]
    # A lone instances_val.json is the whole data set, which is still to be split.
    sound = [image for image in images if not image.error]
    if len({image.split for image in sound}) == 1:
        images = [replace(image, split="") for image in images]
    warnings = boxes.warnings
    unnamed = sum(not image.patient for image in sound)
    if 0 < unnamed < len(sound):
        problem = "have no patient, and are split as single images"
        warnings += (DataWarning(codes.PATIENT_IDENTITY, problem, unnamed, len(sound), "images"),)
    return replace(boxes, images=images, warnings=warnings)
