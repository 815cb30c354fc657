"""Bounding boxes as annotation files give them, and the reader of a Pascal VOC file."""

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import open_file
from p2pftl.data.class_names import unify_spellings
from p2pftl.data.findings import DataWarning

Edges = tuple[float, float, float, float]
"""Left, top, right and bottom of a box, measured from the top left corner of the image."""

# Limits for recognising boxes that are wrongly given by their corners.
MIN_SUSPECT_BOXES = 10  # fewer boxes can all look like corners by chance
MIN_SUSPECT_SHARE = 0.9  # a few damaged boxes must not hide the format of the others
MAX_CLIPPED_SHARE = 0.1
_XML_CAP = 2**20  # bytes
_VOC_EDGES = ("xmin", "ymin", "xmax", "ymax")


class Box(NamedTuple):
    """An annotated bounding box with its category.

    An ignored box counts neither as a finding nor as background.
    """

    category: str
    edges: Edges
    is_ignored: bool = False


@dataclass(frozen=True, repr=False)
class AnnotatedImage:
    """An image file with its annotated bounding boxes.

    Attributes:
        size: width and height that the annotation states, or None
        is_relative: whether the edges are fractions of the image's sides instead of pixels
        patient, site, scanner, split: "" if unknown
        split_group: see `ManifestRow`
        is_excluded: whether the user has marked the image to be left out
        error: the reason why the annotation cannot be used, or None
    """

    file: Path
    where: str
    boxes: tuple[Box, ...] = ()
    size: tuple[float, float] | None = None
    is_relative: bool = False
    patient: str = ""
    site: str = ""
    scanner: str = ""
    split: str = ""
    split_group: str = ""
    is_excluded: bool = False
    error: DataError | None = None

    def select_categories(self, names: Sequence[str]) -> AnnotatedImage:
        """Return the image with only the boxes of the given categories."""
        return replace(self, boxes=tuple(box for box in self.boxes if box.category in names))

    def compute_pixel_edges(self, width: float, height: float) -> list[Edges]:
        """Convert the image's bounding boxes to pixel coordinates, and validate them.

        `width` and `height` are the size of the image.

        Raises:
            DataError: E333 for an unusable box, without which a finding would be learnt as
                background; also `error`
        """
        if self.error:
            raise self.error
        boxes = []
        for box in self.boxes:
            left, top, right, bottom = box.edges
            if self.is_relative:
                # Rounding removes the error of fractions that were written with six digits.
                scaled = (left * width, top * height, right * width, bottom * height)
                left, top, right, bottom = (round(edge, 2) for edge in scaled)
            is_inside = min(right, width) > max(left, 0) and min(bottom, height) > max(top, 0)
            if not is_inside or not math.isfinite(left + top + right + bottom):
                problem = "a bounding box is empty or outside its image"
                fix = "correct the box, which in COCO is [left, top, width, height]"
                raise DataError(codes.INVALID_LABEL, problem, where=self.where, fix=fix)
            if max(right, bottom) < 2 and not self.is_relative:
                problem = "a bounding box seems to be normalised to fractions of its image"
                fix = "multiply the coordinates by the image's width and height"
                raise DataError(codes.INVALID_LABEL, problem, where=self.where, fix=fix)
            boxes.append((left, top, right, bottom))
        return boxes


@dataclass(frozen=True, repr=False)
class BoxAnnotations:
    """The bounding boxes of a detection data set, independent of the file format.

    Attributes:
        format: "COCO", "Pascal VOC" or "YOLO"
        files: the annotation files
    """

    format: str
    files: Sequence[Path]
    categories: tuple[str, ...]
    images: Sequence[AnnotatedImage]
    warnings: tuple[DataWarning, ...] = ()


def clean_boxes(boxes: BoxAnnotations, classes: Sequence[str]) -> BoxAnnotations:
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


def read_annotation_bytes(path: Path, where: str, cap: int) -> bytes:
    """Read an annotation file of at most `cap` bytes, which may be in a zip file.

    Raises:
        DataError: E333 if the file is too large; E301, E307, E308, E330
    """
    try:
        with open_file(path, where, cap) as file:
            return file.read()
    except DataError as error:
        if error.code != codes.INVALID_IMAGE_SIZE:
            raise
    problem = f"the annotation file is larger than {cap >> 20} MB"
    raise DataError(codes.INVALID_LABEL, problem, where=where)


def read_voc_file(path: Path, where: str) -> AnnotatedImage:
    """Read one image's bounding boxes from a Pascal VOC XML file.

    Objects that are marked `difficult` become ignored boxes.

    The `file` of the result is the image name that the annotation states.

    Raises:
        DataError: E333 if the file is not valid; the errors of `read_annotation_bytes`
    """
    text = read_annotation_bytes(path, where, _XML_CAP)
    if b"<!DOCTYPE" not in text and b"<!ENTITY" not in text:  # entities can expand to GBs
        with suppress(ElementTree.ParseError, ValueError, LookupError):
            root = ElementTree.fromstring(text)
            for element in root.iter():
                element.tag = element.tag.rpartition("}")[2].lower()  # without its namespace
            boxes = tuple(box for entry in root.iter("object") for box in _parse_voc_object(entry))
            if not boxes and root.tag != "annotation":
                raise ValueError("the XML file has no boxes, and is not a Pascal VOC annotation")
            size = parse_image_size(root.findtext("size/width"), root.findtext("size/height"))
            return AnnotatedImage(Path(root.findtext("filename") or ""), where, boxes, size)
    problem = "the annotation file is not a Pascal VOC file with a bndbox for each object"
    raise DataError(codes.INVALID_LABEL, problem, where=where, fix="export the boxes again")


def parse_image_size(
    width: str | float | None, height: str | float | None
) -> tuple[float, float] | None:
    """Parse the image width and height that an annotation file states.

    Returns:
        The size, or None if a side is missing or 0.

    Raises:
        ValueError: if a side is not a finite number
    """
    size = (float(width or 0), float(height or 0))
    if not math.isfinite(sum(size)):
        raise ValueError("the stated image size is not finite")
    return size if min(size) >= 1 else None


def _parse_voc_object(entry: ElementTree.Element) -> list[Box]:
    name = (entry.findtext("name") or "").strip() or "finding"
    is_difficult = (entry.findtext("difficult") or "").strip().lower() in ("1", "true")
    boxes = []
    for corners in entry.findall("bndbox"):
        left, top, right, bottom = (float(corners.findtext(edge) or "") for edge in _VOC_EDGES)
        # Pixels count from 1 in Pascal VOC, and the last one belongs to the box.
        boxes.append(Box(name, (left - 1, top - 1, right, bottom), is_difficult))
    if len(entry) and not boxes:
        raise ValueError("a Pascal VOC object has no bndbox, so it would be learnt as background")
    return boxes
