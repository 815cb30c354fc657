"""Label images by the folders that they lie in, where each level has a fixed meaning."""

from __future__ import annotations

import difflib
import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Literal

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import list_folders
from p2pftl.data.class_names import simplify_spelling
from p2pftl.data.column_aliases import SPLIT_NAMES
from p2pftl.data.files import describe_file_by_position
from p2pftl.data.findings import SkipReason, WarningCollector, make_import_error
from p2pftl.data.manifest import Manifest, ManifestRow
from p2pftl.data.path_names import (
    UNLABELLED_NAME,
    get_folder_or_zip_name,
    is_image,
    list_folders_along_path,
    list_parent_folder_names,
)
from p2pftl.data.plain_layouts import check_has_no_masks, check_no_table_is_ignored

FolderLevels = Literal[
    "class", "scanner/class", "class/patient", "scanner/class/patient", "patient/class"
]
"""The meaning of each folder level, not counting the folders train, val and test."""

NO_CLASS = SkipReason(codes.INVALID_LABEL, "left out: not in a class folder")
_NO_CLASS_NAME = re.compile(
    r"(?i)im(g|age)s?|(site|scanner|hospital|clinic|cent(er|re)|part|batch|fold)[ _-]*(\d+|[a-z])"
)
_SUFFIXED_STEM = re.compile(r"(.*[\d)])[ _.-]+[^\W\d]+")


def read_class_folders(
    root: Path,
    files: Sequence[Path],
    levels: FolderLevels | None,
    classes: Collection[str],
    notes: WarningCollector,
) -> Manifest:
    """Return a row for each image in `root`, or for each patient's folder inside a class folder.

    Args:
        files: all files in `root`
        levels: the declared meaning of the levels. None means "class", with further checks.
        classes: the declared class names, if any

    Raises:
        DataError: E335 if only a guess could read the folder, E302 if it has no class folders,
            E303 if scanner folders differ in their classes
    """
    where = str(root)
    roles = (levels or "class").split("/")
    images = list_parent_folder_names(root, filter(is_image, files))
    check_has_no_masks(root, [*images], where)
    rows: dict[Path, ManifestRow] = {}
    scanners: dict[Path, set[str]] = defaultdict(set)
    for number, (image, names) in enumerate(images.items(), 1):
        split = SPLIT_NAMES.get(names[0].lower(), "") if names else ""
        depth = len(names) - bool(split)
        if depth > len(roles):
            problem = f"some images lie deeper than the folder levels {'/'.join(roles)}"
            raise make_import_error(problem, where, "declare the levels in data.folders")
        if depth < len(roles):
            notes.reasons["files"].append(NO_CLASS)
            continue
        named = dict(zip(roles, names[-depth:], strict=True))
        patient = named.get("patient", "")
        if patient.isdecimal():  # plain numbers start anew in each folder
            patient = "/".join(names[: len(names) - depth + roles.index("patient") + 1])
        file = (
            list_folders_along_path(image.parent, root)[-1][1] if roles[-1] == "patient" else image
        )
        place = describe_file_by_position(where, number, len(images))
        row = ManifestRow(place, file, named["class"], patient, split, named.get("scanner", ""))
        rows.setdefault(file, row)
        if row.scanner:
            scanners[list_folders_along_path(image.parent, root)[-depth][1]].add(row.label)
    if not levels:
        check_no_table_is_ignored(files, (), where)
        _check_are_classes([*rows.values()], classes, where)
    if not rows:
        notes.raise_collected_errors()
        problem = f"no images in {'/'.join(roles)} folders"
        fix = "put each image in the folder of its class, or add a table file,label"
        raise DataError(codes.TOO_FEW_CLASSES, problem, where=where, fix=fix)
    _check_same_classes(scanners, where)
    return Manifest(tuple(rows.values()))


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
    raise make_import_error(problem, where, "set data.folders: class to use them as they are")


def _check_same_classes(scanners: Mapping[Path, set[str]], where: str) -> None:
    """Check that each scanner's folder has a folder for every class, though it may be empty."""
    present: dict[str, set[str]] = defaultdict(set)
    for folder, labels in scanners.items():
        subfolders = map(get_folder_or_zip_name, list_folders(folder))
        present[get_folder_or_zip_name(folder)] |= {*labels, *subfolders}
    for scanner, names in sorted(present.items()):
        for name in sorted(set[str]().union(*scanners.values())):
            if simplify_spelling(name) not in map(simplify_spelling, names):
                near = difflib.get_close_matches(name, sorted(names), n=1)
                guess = f" (is it {near[0]} there?)" if near else ""
                raise DataError(
                    codes.SCANNER_MISMATCH,
                    f"scanner folder {scanner} has no class {name}{guess}",
                    where=where,
                    fix="use the same folder name for all scanners, or add an empty class folder",
                )
