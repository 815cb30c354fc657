"""Tell segmentation masks from images, so that no model is trained or tested on a mask."""

from __future__ import annotations

import re
import warnings
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from PIL import Image

from p2pftl.data.archives import open_file
from p2pftl.data.class_names import simplify_spelling
from p2pftl.data.image_file import FILE_CAP, FORMATS, PIXEL_CAP
from p2pftl.data.path_names import MASK_WORD, find_matching_word
from p2pftl.importing.layouts.names import is_image_folder_name, list_distinctive_words

MAX_MASK_VALUES = 16
SAMPLED_MASKS = 3
_MARK = r"(?P<mark>masks?|seg(?:mentations?)?|gt|labels?|anno(?:tations?)?|superpixels)"
_MARKED_STEMS = (
    re.compile(rf"(?P<image>.+?)(?:[ _.-]+|(?<=\d)){_MARK}(?:[ _-]?\d+)?"),
    re.compile(rf"{_MARK}(?:[ _-]+|(?=\d))(?P<image>.+)"),
)
_SUFFIXED_STEM = re.compile(r"(?P<image>.*[\d)])[ _.-]+(?P<mark>[a-z][a-z_-]*?)[ _-]?\d*")
_IMAGE_MARK = re.compile(r"^(image|img)[ _-]*|[ _.-]*(image|img)$")
_CERTAIN_FOLDER = re.compile(r"(?i).*(masks|segmentations|ground[ _-]?truths?)")


def find_masks(folders: Mapping[Path, Sequence[str]], classes: Collection[str]) -> set[Path]:
    """Find the image files that are segmentation masks, such as `NAME_mask.png`.

    Masks in a folder of their own, such as `masks/NAME.png`, are found too.

    Files with the same mark in their names are masks if at least half of them match an image, or
    if they have only a few pixel values. A mask whose image is missing is therefore found too,
    but a class `with_mask` is kept.

    Args:
        folders: the names of the folders above each image file, from the data folder down
        classes: declared class names, which never mark a folder of masks
    """
    declared = {*map(simplify_spelling, classes)}
    folder_marks = {names: find_mask_folder(names, declared) for names in {*folders.values()}}
    # For each mark, map the marked files to the stems of their images.
    marked: dict[str, dict[Path, str]] = defaultdict(dict)
    plain: dict[Path, str] = {}
    for file, names in folders.items():
        stem = file.stem.lower()
        match = _MARKED_STEMS[0].fullmatch(stem) or _MARKED_STEMS[1].fullmatch(stem)
        if folder_marks[names]:
            marked[folder_marks[names]][file] = match["image"] if match else stem
        elif match:
            marked[match["mark"]][file] = match["image"]
        else:
            plain[file] = stem
    stems = {*plain.values(), *(_IMAGE_MARK.sub("", stem) for stem in plain.values())}
    masks: set[Path] = set()
    for mark, files in marked.items():
        is_certain = bool(_CERTAIN_FOLDER.fullmatch(mark))
        paired = sum(stem in stems for stem in files.values())
        is_paired = 2 * paired >= len(files)
        # A folder such as seg_neutrophil may be a class whose files are numbered alike.
        if mark in folder_marks.values() and list_distinctive_words(mark):
            is_paired = False
        are_masks = bool(plain) and (is_certain or is_paired or _look_like_masks(files, plain))
        if are_masks:
            masks.update(files)
    return masks | _find_masks_by_content(plain)


def _look_like_masks(files: Iterable[Path], images: Iterable[Path]) -> bool:
    """Return whether files look like segmentation masks, judging by their few pixel values.

    A sample of `files` must have few values, unlike a sample of `images`.
    """
    if not all(map(has_few_values, islice(files, SAMPLED_MASKS))):
        return False
    return not all(map(has_few_values, islice(images, SAMPLED_MASKS)))


def find_mask_folder(names: Sequence[str], classes: Collection[str]) -> str:
    """Find the folder in a path whose name suggests that it holds segmentation masks.

    Returns:
        The deepest such name, or "" if there is none or `images` lies below it.
    """
    for name in reversed(names):
        if is_image_folder_name(name):
            break
        suggests_masks = find_matching_word(name, MASK_WORD) or _CERTAIN_FOLDER.fullmatch(name)
        if suggests_masks and simplify_spelling(name) not in classes:
            return name
    return ""


def _find_masks_by_content(stems: Mapping[Path, str]) -> set[Path]:
    """Find segmentation masks with names like `7_tumour.png` by checking their pixel values.

    Such a mask is named after a structure, and lies beside its image `7.png`.
    """
    images = {stem: file for file, stem in stems.items()}
    pairs: dict[str, list[tuple[Path, Path]]] = defaultdict(list)
    for file, stem in stems.items():
        match = _SUFFIXED_STEM.fullmatch(stem)
        if match and match["image"] in images:
            pairs[match["mark"]].append((file, images[match["image"]]))
    masks: set[Path] = set()
    for group in pairs.values():
        sample = group[:SAMPLED_MASKS]
        if all(has_few_values(mask) and not has_few_values(image) for mask, image in sample):
            masks.update(mask for mask, _ in group)
    return masks


def has_few_values(path: Path) -> bool:
    """Return whether an image has so few distinct pixel values that it could be a mask.

    An unreadable image gives False.
    """
    with (
        suppress(Exception),
        warnings.catch_warnings(action="ignore"),
        open_file(path, "", FILE_CAP) as file,
        Image.open(file, formats=sorted({*FORMATS.values()})) as image,
    ):
        if image.width * image.height <= PIXEL_CAP:
            return image.convert("I").getcolors(MAX_MASK_VALUES) is not None
    return False
