"""Describe a folder of ordinary image files, and choose the keys of its data source."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.annotations import AnnotatedImage, BoxAnnotations
from p2pftl.data.boxes import ANCHOR_QUANTILES, CROP_PER_ANCHOR, MAX_CROP_SHARE
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.class_names import simplify_spelling
from p2pftl.data.cohort import Sample
from p2pftl.data.files import is_text_file, natural_sort_key
from p2pftl.data.findings import SkipReason, WarningCollector
from p2pftl.data.image_file import ImageMetadata, PictureDecoder
from p2pftl.data.sources.table_patients import unify_sample_patients
from p2pftl.data.tables import TABLE_SUFFIXES
from p2pftl.importing.imported_data import (
    RecognisedData,
    sample_evenly,
    summarize_exclusion_reasons,
)
from p2pftl.importing.layouts.boxes import list_unannotated, read_box_annotations
from p2pftl.importing.layouts.class_folders import FolderLevels
from p2pftl.importing.layouts.image_folder import (
    ImageFolder,
    is_image,
    list_image_folder,
    normalise_path,
)
from p2pftl.importing.layouts.label_tables import TableReader, list_tables
from p2pftl.importing.layouts.labels import (
    ImageLabels,
    make_ambiguous_folders_error,
    read_image_labels,
)

SAMPLED_IMAGES = 8  # images that are decoded
MIN_BOX_PATIENTS = 5  # a category with fewer patients cannot be both learnt and tested
AMPLE_BOX_SIDE = 16  # pixels that the smaller boxes should still span after downscaling
MIN_DETECTOR_SIZE = 96  # pixels; images are not downscaled further, even for large boxes


@dataclass(frozen=True)
class LayoutHints:
    """Hints on how to read a data folder, given by the user or taken from a trained model.

    Attributes:
        labels: the table, COCO file or folder of annotation files or masks to use
        folders: the meaning of the folder levels
        task: the kind of labels that is wanted, or None for any
        classes: the expected class names
    """

    labels: Path | None = None
    folders: FolderLevels | None = None
    task: Literal["classification", "detection", "segmentation"] | None = None
    classes: tuple[str, ...] = ()

    @property
    def table(self) -> Path | None:
        """The path of the label table that the user named, if the labels are in a table.

        Otherwise it is None.
        """
        return self.labels if self.labels and self.labels.suffix.lower() in TABLE_SUFFIXES else None

    @property
    def allows_boxes(self) -> bool:
        """Whether the folder may be read as a detection data set."""
        return not (self.table or self.folders or self.task not in (None, "detection"))


def describe_pictures(root: Path, files: Sequence[Path], hints: LayoutHints) -> RecognisedData:
    """Detect how an image folder is labelled, and summarise it for a new scenario file.

    The layout is detected in the same way as by the folder's data source.

    Raises:
        DataError: E335 for an ambiguous layout; E3xx for unusable labels or boxes
    """
    folder = list_image_folder(root, hints.classes, files=files)
    reader = TableReader(folder, WarningCollector())
    sample = _decode_sample([*folder.images])
    given = str(normalise_path(hints.labels)) if hints.labels else None
    boxes = read_box_annotations(folder, given, reader.notes) if hints.allows_boxes else None
    if boxes:
        if not given and not hints.task:
            _check_for_class_table(reader)
        data = _describe_boxes(folder, boxes, sample)
        if given:
            data = replace(data, keys={"annotations": hints.labels, **data.keys})
    elif given and not hints.table:
        problem = "found no COCO, Pascal VOC or YOLO boxes for the images"
        fix = "give a CSV table, a COCO file, or a folder of annotation files"
        raise DataError(codes.INVALID_LABEL, problem, where=given, fix=fix)
    else:
        labels = read_image_labels(reader, given, hints.folders, hints.classes)
        data = _describe_labels(folder, labels, hints)
    left_out = [
        *data.left_out,
        *summarize_exclusion_reasons(reader.notes.reasons["lines"], "table line"),
    ]
    if others := sum(not is_image(file) and not is_text_file(file) for file in folder.files):
        left_out.append(f"{format_count(others, 'file')}: not a supported image format")
    keys = {**data.keys, **_choose_window(sample)}
    side = max((max(image.size) for image in sample), default=0)
    return replace(data, keys=keys, left_out=left_out, image_side=side, images=[*folder.images])


def _decode_sample(images: Sequence[Path]) -> list[ImageMetadata]:
    sample = []
    for file in sample_evenly(images, SAMPLED_IMAGES):
        with suppress(DataError):
            sample.append(PictureDecoder(size=16).decode(ListedFile(file, "")).facts)
    return sample


def _choose_window(sample: Sequence[ImageMetadata]) -> dict[str, object]:
    """Choose an intensity window that covers the values of 16-bit images.

    Returns:
        The setting `window`, or {} for 8-bit images.
    """
    ranges = [image.deep_range for image in sample if image.deep_range]
    if not ranges:
        return {}
    low, high = np.median(ranges, axis=0)
    return {"window": [round((low + high) / 2), max(round(high - low), 1)]}


def describe_origins(origins: Sequence[Sample], has_patients: bool) -> str:
    """Describe a data set's number of patients and the sizes of its predefined splits.

    The text is the end of the data set's description.
    """
    text = ""
    if has_patients:
        text += f", of {format_count(len({one.patient for one in origins}), 'patient')}"
    counts = Counter(one.split for one in origins)
    if parts := [f"{counts[name]:,} {name}" for name in ("train", "val", "test") if counts[name]]:
        text += f" ({', '.join(parts)})"
    return text


def _describe_labels(
    folder: ImageFolder, labels: ImageLabels, hints: LayoutHints
) -> RecognisedData:
    """Summarise an image classification data set for a new scenario file.

    The images are labelled by tables or class folders, or have no labels.
    """
    rows = labels.manifest.rows
    classes = len({simplify_spelling(row.label) for row in rows})
    left_out = summarize_exclusion_reasons(labels.left_out)
    keys: dict[str, object] = {}
    if by_folder := labels.class_folders:
        sizes = [*by_folder.count_images().values()]
        if not sizes or (not hints.classes and (classes < 2 or max(sizes) < 2)):
            return _describe_unlabelled(folder)
        if by_folder.look_like_patient_folders() and not (hints.folders or hints.classes):
            question = f"the images lie in {classes} folders: are these classes or patients?"
            raise make_ambiguous_folders_error(question, folder)
        # Patient folders are written down, because a live site does not infer them.
        if hints.folders or "patient" in by_folder.levels:
            keys["folders"] = by_folder.levels
            if unused := len(list_tables(folder.files)):
                left_out.append(f"{format_count(unused, 'table')}: data.folders is set")
        layout = f"in {classes} class folders"
        if by_folder.levels != "class":
            layout += f", read as {by_folder.levels}"
    else:
        layout = f"of {classes} classes, labelled in {format_count(len(labels.tables), 'table')}"
        if len(labels.tables) == 1:
            keys["manifest"] = labels.tables[0]
        chosen = {table.resolve() for table in labels.tables}
        if unused := sum(table.resolve() not in chosen for table in list_tables(folder.files)):
            left_out.append(format_count(unused, "other table"))
    # A row may name a folder, so find the row of each image.
    by_path = {row.file: row for row in rows}
    matches = (
        by_path.get(image) or next(filter(None, map(by_path.get, image.parents)), None)
        for image in folder.images
    )
    used = [*filter(None, matches)]
    if missing := len(rows) - len({row.file for row in used}):
        left_out.append(f"{format_count(missing, 'table line')}: no such image")
    numbers = {name: number for number, name in enumerate(sorted({row.label for row in used}))}
    origins = [
        Sample(
            str(r.file), 0, numbers[r.label], r.patient or r.where, r.scanner, r.split, site=r.site
        )
        for r in used
    ]
    origins = unify_sample_patients(origins)
    has_patients = any(row.patient or row.file not in folder.images for row in used)
    return RecognisedData(
        "images",
        f"{format_count(len(used), 'image')} {layout}{describe_origins(origins, has_patients)}",
        folder.root,
        len({one.patient for one in origins}),
        keys,
        origins=origins,
        classes=[*numbers],
        has_patients=has_patients,
        left_out=left_out,
    )


def _describe_unlabelled(folder: ImageFolder) -> RecognisedData:
    left_out = summarize_exclusion_reasons(folder.left_out.values())
    if tables := len(list_tables(folder.files)):
        left_out.append(f"{format_count(tables, 'table')}: no columns file,label for these images")
    count = len(folder.images)
    found = f"{format_count(count, 'image')} without labels"
    # A table with other columns, such as the targets of a multi-label set, may name the patients.
    named = TableReader(folder, WarningCollector()).read_patients_sites_and_splits()
    origins = [Sample(str(f), 0, 0, str(f), split=folder.get_split(f)) for f in folder.images]
    return RecognisedData(
        "images",
        found,
        folder.root,
        count,
        columns="file,label",
        origins=origins,
        has_patients=any(row.patient for row in named.values()),
        left_out=left_out,
    )


def _check_for_class_table(reader: TableReader) -> None:
    """Check that a detection data set could not also be meant for classification.

    Raises:
        DataError: E335 if the folder also has a table that gives each image one class
    """
    for table in reader.find_label_tables():
        files = {cells["file"] for _, cells in table.lines}
        classes = {cells["label"] for _, cells in table.lines}
        if len(classes) > 1 and len(files) == len(table.lines):
            raise DataError(
                codes.AMBIGUOUS_LAYOUT,
                "the folder has both boxes and a table of classes: is the task to detect or to"
                " classify?",
                where=str(reader.folder.root),
                fix="name the table, or the file or folder of the boxes, by --labels PATH",
            )


def _describe_boxes(
    folder: ImageFolder, boxes: BoxAnnotations, sample: Sequence[ImageMetadata]
) -> RecognisedData:
    """Summarise a detection data set, and choose its classes and input size for a scenario."""
    typical_size = max((image.size for image in sample), default=(1024, 1024))
    images, sides, faults = _measure_boxes(folder, boxes, typical_size)
    origins = _list_box_origins(images)
    patients = Counter(
        name
        for _, name in {
            (origin.patient, box.category)
            for origin, image in zip(origins, images, strict=True)
            for box in image.boxes
            if not box.is_ignored
        }
    )
    frequent = [name for name in sides if patients[name] >= MIN_BOX_PATIENTS]
    classes = sorted(frequent or sides, key=natural_sort_key)
    # Downscale only so far that 80 % of each class's boxes still span AMPLE_BOX_SIDE pixels.
    small_side = min(float(np.quantile(sides[name], 0.2)) for name in classes)
    large_side = max(float(np.quantile(sides[name], ANCHOR_QUANTILES[1])) for name in classes)
    native = float(np.median([max(image.size or typical_size) for image in images]))
    size = np.clip(min(native, max(MIN_DETECTOR_SIZE, AMPLE_BOX_SIDE / small_side)), 64, 1024)
    left_out = summarize_exclusion_reasons([*list_unannotated(folder, boxes), *faults])
    if rare := len(sides) - len(classes):
        left_out.append(
            f"{rare} of {len(sides)} categories: fewer than {MIN_BOX_PATIENTS} patients"
        )
    has_patients = any(image.patient for image in images)
    found = (
        f"{format_count(len(images), 'image')} with {sum(len(sides[n]) for n in classes):,} boxes"
        f" in {format_count(len(boxes.files), f'{boxes.format} file')}"
    )
    return RecognisedData(
        "coco_boxes",
        found + describe_origins(origins, has_patients),
        folder.root,
        len({one.patient for one in origins}),
        {"classes": classes, "size": 32 * math.ceil(size / 32)},
        origins=origins,
        has_patients=has_patients,
        left_out=left_out,
        has_large_boxes=CROP_PER_ANCHOR * large_side > MAX_CROP_SHARE,
    )


def _list_box_origins(images: Sequence[AnnotatedImage]) -> list[Sample]:
    """Return the patient, site, scanner and split of each image."""
    # Prefer sites to scanners, because averaging fewer, larger twins learns faster.
    by_scanner = len({image.site for image in images}) < 2
    origins = []
    for image in images:
        scanner = image.scanner if by_scanner else ""
        patient = image.patient or image.where
        origins.append(
            Sample(str(image.file), 0, 0, patient, scanner, image.split, site=image.site)
        )
    return unify_sample_patients(origins)


def _measure_boxes(
    folder: ImageFolder, boxes: BoxAnnotations, typical_size: tuple[int, int]
) -> tuple[list[AnnotatedImage], dict[str, list[float]], list[SkipReason]]:
    """Validate the bounding boxes of a detection data set, and measure their sizes.

    Returns:
        The usable images, the box sizes by category, and the reasons why images were skipped. A
        size is the square root of the fraction of the image that the box covers.

    Raises:
        DataError: the faults, if they affect most images with boxes; E333 if there is no box
    """
    notes = WarningCollector("refuse")
    images = []
    sides = defaultdict(list)
    for image in boxes.images:
        with notes.skip_on_error("images"):
            width, height = image.size or typical_size
            edges = image.compute_pixel_edges(width, height)
            if image.file not in folder.images and image.file not in folder.left_out:
                raise DataError(codes.DATA_NOT_FOUND, "no such file", where=image.where)
            images.append(image)
            for box, (left, top, right, bottom) in zip(image.boxes, edges, strict=True):
                if not box.is_ignored:
                    share = (right - left) * (bottom - top) / (width * height)
                    sides[box.category].append(math.sqrt(share))
    if len(notes.faults) > sum(bool(image.boxes) for image in images):
        notes.raise_collected_errors()
    if not sides:
        problem = f"the {boxes.format} annotations have no box"
        raise DataError(codes.INVALID_LABEL, problem, where=str(folder.root))
    return images, sides, notes.reasons["images"]
