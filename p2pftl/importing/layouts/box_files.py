"""Read boxes that are stored in one file for each image: Pascal VOC and YOLO."""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np
import yaml

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.text_files import decode_text
from p2pftl.data.annotations import (
    MAX_CLIPPED_SHARE,
    MIN_SUSPECT_BOXES,
    MIN_SUSPECT_SHARE,
    AnnotatedImage,
    Box,
    BoxAnnotations,
    read_annotation_bytes,
    read_voc_file,
)
from p2pftl.data.files import natural_sort_key
from p2pftl.data.findings import DataWarning
from p2pftl.data.import_record import BOX_SUFFIXES
from p2pftl.importing.layouts.image_folder import ImageFolder
from p2pftl.importing.layouts.names import map_names_to_splits

MAX_FRACTION = 1.5  # a larger YOLO coordinate cannot be a box that slightly overhangs its image
MAX_OVERHANG = 0.02  # fraction of the side by which a sound box may reach beyond its image
_YOLO_FIX = "write class x_centre y_centre width height"
_TEXT_CAP = 64 * 2**20  # bytes
_NAMES_FILE = re.compile(r"(?i)(_?classes|labels)\.txt|.*\.(names|labels|ya?ml)")
_YOLO_LINE = re.compile(r"\d+(\.0*)?(\s+[-+.\deE]+){4,}")


def read_voc_boxes(folder: ImageFolder, files: Sequence[Path]) -> BoxAnnotations | None:
    """Read the bounding boxes of a folder's images from Pascal VOC files.

    Returns:
        The boxes, or None if no XML file among `files` has a box of an image.

    Raises:
        DataError: E335 if files and images do not match one to one
    """
    paths = [file for file in files if file.suffix.lower() == ".xml"]
    read = {}
    for number, path in enumerate(paths, 1):
        where = f"{folder.root}: XML file {number} of {len(paths)} (sorted by path)"
        try:
            read[path] = read_voc_file(path, where)
        except DataError as error:
            read[path] = AnnotatedImage(Path(), where, error=error)
    boxes = [box for image in read.values() for box in image.boxes]
    if not boxes:
        return None
    # Many tools count pixels from 0, which shows where a box touches the edge of its image.
    if any(-1 in box.edges[:2] for box in boxes):
        for path, image in read.items():
            read[path] = replace(image, boxes=tuple(map(_count_from_zero, image.boxes)))
    categories = sorted({box.category for box in boxes}, key=natural_sort_key)
    return _match_to_images(folder, "Pascal VOC", read, categories)


def read_yolo_boxes(folder: ImageFolder, files: Sequence[Path]) -> BoxAnnotations | None:
    """Read the bounding boxes of a folder's images from YOLO label files.

    A line is `class x_centre y_centre width height`, in fractions of the image's sides. A polygon
    becomes its bounding box, and keypoints are ignored.

    Returns:
        The boxes, or None if no text file among `files` has a box of an image.

    Raises:
        DataError: E333 if classes count from 1 or boxes are given by corners; E335
    """
    paths = [file for file in files if file.suffix.lower() == ".txt"]
    texts = {path: _read_lines(path, folder) for path in paths}
    if not any(_YOLO_LINE.fullmatch(line) for lines in texts.values() for line in lines):
        return None
    all_files = [*dict.fromkeys((*files, *folder.files))]
    names = _read_yolo_names(folder, all_files)
    if _declares_keypoints(folder, all_files):
        texts = {path: [" ".join(line.split()[:5]) for line in own] for path, own in texts.items()}
    read = {}
    for number, (path, lines) in enumerate(texts.items(), 1):
        where = f"{folder.root}: text file {number} of {len(paths)} (sorted by path)"
        try:
            boxes = tuple(_parse_yolo_line(line, names, where) for line in lines)
            read[path] = AnnotatedImage(Path(), where, boxes, is_relative=True)
        except DataError as error:
            read[path] = AnnotatedImage(Path(), where, error=error)
    used = {box.category for image in read.values() for box in image.boxes}
    categories = [*dict.fromkeys(names.values())] or sorted(used, key=natural_sort_key)
    matched = _match_to_images(folder, "YOLO", read, categories)
    if matched:
        rows = [_parse_yolo_numbers(line) for path in matched.files for line in texts[path]]
        _check_yolo_conventions([*filter(None, rows)], names, str(folder.root))
    return matched


def list_box_sources(folder: ImageFolder, files: Sequence[Path]) -> list[Path]:
    """Return the files that may give a box, the names of the classes or a split."""
    return [
        file
        for file in files
        if file.suffix.lower() in BOX_SUFFIXES
        or (_NAMES_FILE.fullmatch(file.name) and _read_yolo_names(folder, [file]))
    ]


def _declares_keypoints(folder: ImageFolder, files: Sequence[Path]) -> bool:
    """Return whether a YOLO data.yaml describes a pose (keypoint) data set.

    The label lines of such a data set look like polygons.
    """
    settings = (file for file in files if file.suffix.lower() in (".yaml", ".yml"))
    return any(re.search(r"(?m)^kpt_shape\s*:", _read_text(file, folder)) for file in settings)


def _check_yolo_conventions(
    rows: Sequence[Sequence[float]], names: Mapping[int, str], where: str
) -> None:
    """Check that YOLO labels count classes from 0 and give boxes by centre and size.

    These mistakes affect all lines, though single lines look valid.

    Raises:
        DataError: E333 if classes count from 1 or boxes are given by corners
    """
    if names and {row[0] for row in rows} == {number + 1 for number in names}:
        problem = "the YOLO files count their classes from 1, so every box would get a wrong name"
        fix = "count classes from 0, or add a first name to data.yaml or classes.txt"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    boxes = np.array([row[1:] for row in rows if len(row) == 5]).reshape(-1, 4)
    could_be_corners = ((boxes[:, :2] < boxes[:, 2:]) & (boxes[:, 2:] <= 1)).all(axis=1)
    if could_be_corners.sum() < max(MIN_SUSPECT_BOXES, MIN_SUSPECT_SHARE * len(boxes)):
        return
    centres, sides = np.hsplit(boxes[could_be_corners], 2)
    overhangs = (np.abs(centres - 0.5) + sides / 2 - 0.5).max(axis=1)
    if np.mean(overhangs > MAX_OVERHANG) > MAX_CLIPPED_SHARE:
        problem = f"the {len(boxes):,} YOLO boxes are plausible only as [left, top, right, bottom]"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=_YOLO_FIX)


def _count_from_zero(box: Box) -> Box:
    left, top, right, bottom = box.edges
    return box._replace(edges=(left + 1, top + 1, right, bottom))


def _read_text(path: Path, folder: ImageFolder) -> str:
    return decode_text(read_annotation_bytes(path, str(folder.root), _TEXT_CAP)).text


def _read_lines(path: Path, folder: ImageFolder) -> list[str]:
    return [*filter(None, map(str.strip, _read_text(path, folder).splitlines()))]


def _parse_yolo_numbers(line: str) -> list[float]:
    """Parse one line of a YOLO label file into its class number and coordinates.

    Any other text gives [].
    """
    if _YOLO_LINE.fullmatch(line):
        with suppress(ValueError):
            return [*map(float, line.split())]
    return []


def _parse_yolo_line(line: str, names: Mapping[int, str], where: str) -> Box:
    values = _parse_yolo_numbers(line)
    if len(values) % 2 == 0 or not values[0].is_integer():
        problem = "a line of the YOLO file is neither a box nor a polygon"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=_YOLO_FIX)
    number = int(values.pop(0))
    if max(values) > MAX_FRACTION:
        problem = "the coordinates of a YOLO box are not between 0 and 1"
        fix = "divide them by the image's width and height"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    if names and number not in names:
        problem = "the class number of a YOLO box has no name"
        fix = "count classes from 0, and list all in data.yaml or classes.txt"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    if len(values) == 4:
        x, y, width, height = values
        edges = (x - width / 2, y - height / 2, x + width / 2, y + height / 2)
    else:
        edges = (min(values[::2]), min(values[1::2]), max(values[::2]), max(values[1::2]))
    return Box(names.get(number, f"class {number}"), edges)


def _read_yolo_names(folder: ImageFolder, files: Sequence[Path]) -> dict[int, str]:
    """Read the YOLO class names from data.yaml, classes.txt or obj.names.

    Returns:
        The names by class number, or {} if no file names them.
    """
    lists = []
    for file in files:
        if not _NAMES_FILE.fullmatch(file.name):
            continue
        if file.suffix.lower() in (".yaml", ".yml"):
            lists.append(_parse_yaml_names(_read_text(file, folder)))
        else:
            lists.append(dict(enumerate(_read_lines(file, folder))))
    longest = max(lists, key=len, default={})
    if not all(names.items() <= longest.items() for names in lists):
        problem = "several files name the YOLO classes differently: which one is right?"
        fix = "keep one data.yaml or classes.txt"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=str(folder.root), fix=fix)
    return longest


def _parse_yaml_names(text: str) -> dict[int, str]:
    with suppress(yaml.YAMLError, KeyError, TypeError, ValueError, AttributeError, RecursionError):
        # BaseLoader builds only strings, lists and dicts, so the class `no` stays a name.
        names = yaml.BaseLoader(text).get_single_data()["names"]
        pairs = enumerate(names) if isinstance(names, list) else names.items()
        return {int(number): name.strip() for number, name in pairs}
    return {}


def _match_to_images(
    folder: ImageFolder,
    file_format: str,
    read: Mapping[Path, AnnotatedImage],
    categories: Sequence[str],
) -> BoxAnnotations | None:
    """Match each Pascal VOC or YOLO annotation file to the image of the same name.

    Lists such as train.txt then give the images their splits.
    """
    splits = folder.find_splits_of_files([*{path.parent / "_" for path in read}])
    matched: dict[Path, AnnotatedImage] = {}
    files = []
    orphans = 0
    unclear = 0
    for path, image in read.items():
        split = splits[path.parent / "_"]
        found = folder.find_images(path.stem, path.parent, split)
        if not found and image.file.name:
            found = folder.find_images(image.file.name, path.parent, split)
        if not found:
            orphans += bool(image.boxes)
        elif len(found) > 1 or found[0] in matched:
            unclear += 1
        else:
            matched[found[0]] = replace(image, file=found[0], split=split)
            files.append(path)
    if unclear:
        raise DataError(
            codes.AMBIGUOUS_LAYOUT,
            f"{unclear} of {len(read)} {file_format} annotation files are ambiguous: each matches"
            " several images, or the same image as another annotation file",
            where=str(folder.root),
            fix="put each file beside its image, or name one folder of annotations by"
            " `p2pftl new --labels FOLDER`",
        )
    if not matched:
        return None
    images = _apply_split_lists(folder, _add_images_without_findings(folder, matched))
    warnings = []
    if orphans:
        problem = "left out: their images are missing"
        total = orphans + len(files)
        unit = f"{file_format} files"
        warnings.append(DataWarning(codes.DATA_NOT_FOUND, problem, orphans, total, unit))
    if empty := sum(image.file not in matched for image in images):
        problem = f"have no {file_format} file, and count as images without a finding"
        warnings.append(DataWarning(codes.INVALID_LABEL, problem, empty, len(images), "images"))
    return BoxAnnotations(file_format, files, tuple(categories), images, tuple(warnings))


def _add_images_without_findings(
    folder: ImageFolder, matched: Mapping[Path, AnnotatedImage]
) -> list[AnnotatedImage]:
    """Add the images that have no annotation file, as images without bounding boxes.

    Annotation tools write no file for an image without a finding. A folder without any annotation
    is unlabelled, as the test set of a competition is.

    Returns:
        All images of the folders that have annotations, in path order.
    """
    annotated = {folder.images[file] for file in matched}
    images = []
    for number, (file, names) in enumerate(folder.images.items(), 1):
        if names in annotated:
            where = f"{folder.root}: image {number} of {len(folder.images)} (sorted by path)"
            images.append(matched.get(file) or AnnotatedImage(file, where))
    return images


def _apply_split_lists(folder: ImageFolder, images: list[AnnotatedImage]) -> list[AnnotatedImage]:
    """Assign images to data splits as train.txt, val.txt and test.txt list them.

    With a training list, unlisted images are dropped.
    """
    # The other folders of Pascal VOC's ImageSets are for other tasks, such as segmentation.
    texts = [file for file in folder.files if re.fullmatch(r"(?i)\D+\.txt", file.name)]
    texts = [file for file in texts if file.parent.name == "Main"] or texts
    names = map_names_to_splits((file.stem for file in texts), compare_names=False)
    names["trainval"] = "trainval"
    listed: dict[str, set[Path]] = {split: set() for split in ("trainval", "train", "val", "test")}
    for file in texts:
        if split := names.get(file.stem):
            for line in _read_lines(file, folder):
                name = Path(line.replace("\\", "/"))  # often a path on the author's computer
                found = folder.find_images(str(name), file.parent)
                if len(found) != 1:
                    found = folder.find_images(name.name, file.parent, split)
                listed[split].update(found)
    listed["train"] |= listed.pop("trainval") - listed["val"]
    splits = {file: split for split, files in listed.items() for file in files}
    images = [replace(image, split=splits.get(image.file, image.split)) for image in images]
    leaked = listed["train"] & (listed["val"] | listed["test"])
    for k, image in enumerate(images):
        if image.file in leaked:
            problem = "the image is in the training list, and also in val.txt or test.txt"
            fix = "list each image once, or remove the lists"
            error = DataError(codes.PATIENT_IDENTITY, problem, where=image.where, fix=fix)
            images[k] = replace(image, error=error)
    return [image for image in images if image.split or not listed["train"]]
