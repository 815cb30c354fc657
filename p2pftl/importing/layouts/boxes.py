"""Find the boxes of a folder's images, in COCO, Pascal VOC or YOLO files."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.annotations import (
    AnnotatedImage,
    BoxAnnotations,
    clean_boxes,
    read_annotation_bytes,
)
from p2pftl.data.archives import is_folder
from p2pftl.data.coco_file import read_coco_file
from p2pftl.data.findings import WarningCollector, summarize_skip_reasons
from p2pftl.data.image_file import read_upright_size
from p2pftl.data.import_record import is_imported
from p2pftl.data.manifest import JSON_CAP, ORIGIN_COLUMNS, list_table_paths
from p2pftl.importing.imported_data import ImportedData, format_cell
from p2pftl.importing.layouts.box_files import list_box_sources, read_voc_boxes, read_yolo_boxes
from p2pftl.importing.layouts.image_folder import ImageFolder


def import_boxes(folder: ImageFolder, annotations: Path | None) -> ImportedData | None:
    """Import the boxes of a folder's images in pixels, or return None if there are none.

    Args:
        annotations: a COCO file, a folder of annotation files, or None to search `folder`

    Raises:
        DataError: E335 if there are several sets of boxes; E333 if most boxes are unusable; the
            errors of the readers
    """
    found = _read_annotations(folder, annotations)
    if found is None:
        return None
    found = clean_boxes(found, ())
    notes = WarningCollector("refuse")
    boxes = {}
    left_out = {}
    for image in found.images:
        try:
            if image.file not in folder.images and image.file not in folder.left_out:
                raise image.error or DataError(
                    codes.DATA_NOT_FOUND, "no such file", where=image.where
                )
            boxes[format_cell(folder.root, image.file)] = _convert_to_pixels(image)
        except DataError as error:
            is_present = image.file in folder.images
            notes.record_fault("files" if is_present else "images", error)
            if is_present:
                left_out[image.file] = notes.reasons["files"][-1]
    if len(notes.faults) > sum(bool(image.boxes) for image in boxes.values()):
        notes.raise_collected_errors()
    if not any(image.boxes for image in boxes.values()):
        problem = f"the {found.format} annotations have no box"
        raise DataError(codes.INVALID_LABEL, problem, where=str(folder.root))
    rows = [
        {"file": cell, **{key: value for key in ORIGIN_COLUMNS if (value := getattr(image, key))}}
        | ({"exclude": "yes"} if image.is_excluded else {})
        for cell, image in boxes.items()
    ]
    # With several files, the split comes from their names or folders.
    columns = {key for row in rows for key in row if key != "split" or len(found.files) == 1}
    missing = summarize_skip_reasons(notes.reasons["images"], len(found.images), "annotated images")
    # Tools that state no size show the upright image.
    has_sizes = all(image.size for image in found.images if image.boxes)
    named = list_table_paths(annotations) if annotations and is_folder(annotations) else []
    return ImportedData(
        "coco_boxes",
        folder.root,
        f"in {format_count(len(found.files), f'{found.format} file')}",
        rows,
        {} if has_sizes else {"exif": "upright"},
        stated={key: f"the field {key} of the COCO file" for key in columns},
        sources=[*found.files, *list_box_sources(folder, [*list_table_paths(folder.root), *named])],
        boxes=boxes,
        categories=found.categories,
        left_out=left_out,
        notes=[*missing, *found.warnings],
    )


def _convert_to_pixels(image: AnnotatedImage) -> AnnotatedImage:
    """Return an image with its size, and with valid boxes in pixels, or raise a `DataError`."""
    if not (image.boxes or image.error):
        return image
    size = image.size or read_upright_size(image.file, image.where)
    edges = image.compute_pixel_edges(*size)
    boxes = tuple(box._replace(edges=own) for box, own in zip(image.boxes, edges, strict=True))
    return replace(image, boxes=boxes, size=size, is_relative=False)


def _read_annotations(folder: ImageFolder, annotations: Path | None) -> BoxAnnotations | None:
    if annotations and not is_folder(annotations):
        split = folder.find_splits_of_files([annotations])[annotations]
        locate = partial(_locate_image, folder=folder, near=annotations.parent, split=split)
        return read_coco_file(annotations, str(annotations), locate)
    files = list_table_paths(str(annotations)) if annotations else folder.files
    found = _read_coco_sets(folder, files)
    found += filter(None, (read_voc_boxes(folder, files), read_yolo_boxes(folder, files)))
    if not all(_have_same_boxes(found[0], other) for other in found[1:]):
        formats = ", ".join(one.format for one in found)
        raise DataError(
            codes.AMBIGUOUS_LAYOUT,
            f"the folder has {len(found)} different sets of boxes ({formats}): which one is to be"
            " used?",
            where=str(folder.root),
            fix="name its file or folder by `p2pftl new --labels PATH`",
        )
    return next(iter(found), None)


def _has_coco_boxes(path: Path, where: str) -> bool:
    """Return whether a JSON file looks like COCO box annotations, even if it is damaged."""
    text = read_annotation_bytes(path, where, JSON_CAP)
    return all(key in text for key in (b'"annotations"', b'"image_id"', b'"bbox"'))


def _locate_image(
    image: AnnotatedImage, folder: ImageFolder, near: Path, split: str
) -> AnnotatedImage:
    """Find the file of a COCO image entry in the data folder.

    A missing file is reported later, when it is opened.
    """
    found = folder.find_images(str(image.file), near, split)
    if len(found) > 1 and image.split:
        found = folder.find_images(str(image.file), near, image.split)
    if len(found) == 1:
        return replace(image, file=found[0])
    error = image.error
    if found:
        problem = "several images have this file_name: which one is meant?"
        fix = "write file_name with its folders"
        error = DataError(codes.AMBIGUOUS_LAYOUT, problem, where=image.where, fix=fix)
    return replace(image, file=near / image.file, error=error)


def _read_coco_sets(folder: ImageFolder, files: Sequence[Path]) -> list[BoxAnnotations]:
    """Read all COCO files, and join those that describe different images."""
    paths = [file for file in files if file.suffix.lower() == ".json" and not is_imported(file)]
    splits = folder.find_splits_of_files(paths)
    parts = []
    others = []
    for number, (path, split) in enumerate(splits.items(), 1):
        where = f"{folder.root}: JSON file {number} of {len(paths)} (sorted by path)"
        if not _has_coco_boxes(path, where):
            continue
        locate = partial(_locate_image, folder=folder, near=path.parent, split=split)
        boxes = read_coco_file(path, where, locate)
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
