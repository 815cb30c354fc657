"""Label images by their class folders, which may lie in the folders train, val and test."""

import re
from collections.abc import Collection, Sequence
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.column_aliases import SPLIT_NAMES
from p2pftl.data.files import describe_file_by_position
from p2pftl.data.findings import SkipReason, WarningCollector, make_import_error
from p2pftl.data.manifest import Manifest, ManifestRow
from p2pftl.data.path_names import (
    UNLABELLED_NAME,
    is_image,
    list_parent_folder_names,
)
from p2pftl.data.plain_layouts import check_has_no_masks, check_no_table_is_ignored

NO_CLASS = SkipReason(codes.INVALID_LABEL, "left out: not in a class folder")
_NO_CLASS_NAME = re.compile(
    r"(?i)im(g|age)s?|(site|scanner|hospital|clinic|cent(er|re)|part|batch|fold)[ _-]*(\d+|[a-z])"
)
_SUFFIXED_STEM = re.compile(r"(.*[\d)])[ _.-]+[^\W\d]+")


def read_class_folders(
    root: Path, files: Sequence[Path], classes: Collection[str], notes: WarningCollector
) -> Manifest:
    """Return a row for each image in a class folder of `root`.

    Args:
        files: all files in `root`
        classes: the declared class names, if any

    Raises:
        DataError: E335 if only a guess could read the folder, E302 if it has no class folders
    """
    where = str(root)
    images = list_parent_folder_names(root, filter(is_image, files))
    check_has_no_masks(root, [*images], where)
    rows = []
    for number, (image, names) in enumerate(images.items(), 1):
        split = SPLIT_NAMES.get(names[0].lower(), "") if names else ""
        depth = len(names) - bool(split)
        if depth > 1:
            raise make_import_error("some images lie deeper than the class folders", where)
        if depth:
            place = describe_file_by_position(where, number, len(images))
            rows.append(ManifestRow(place, image, names[-1], split=split))
        else:
            notes.reasons["files"].append(NO_CLASS)
    check_no_table_is_ignored(files, (), where)
    _check_are_classes(rows, classes, where)
    if not rows:
        notes.raise_collected_errors()
        fix = "put each image in the folder of its class, or add a table file,label"
        raise DataError(codes.TOO_FEW_CLASSES, "no images in class folders", where=where, fix=fix)
    return Manifest(tuple(rows))


def _check_are_classes(rows: Sequence[ManifestRow], classes: Collection[str], where: str) -> None:
    """Raise E335 if a folder may not be a class, or a file such as 7_tumour.png not an image."""
    stems = {(row.label, row.file.stem) for row in rows}
    suffixed = ((label, _SUFFIXED_STEM.fullmatch(stem)) for label, stem in stems)
    if any(match and (label, match[1]) in stems for label, match in suffixed):
        problem = "some images are named after others, as masks and augmented copies are"
    elif any(
        _NO_CLASS_NAME.fullmatch(name) or UNLABELLED_NAME.fullmatch(name)
        for name in {row.label for row in rows}.difference(classes)
    ) or any((row.split, row.label.lower()) == ("test", "unknown") for row in rows):
        problem = "some folders are named like sites, batches or unlabelled images"
    elif len({bool(row.split) for row in rows}) > 1:
        problem = "some folders lie beside the train, val or test folders"
    else:
        return
    raise make_import_error(problem, where)
