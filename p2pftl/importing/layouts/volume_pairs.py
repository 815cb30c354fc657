"""Pair volume files with their masks by their paths, or else by their sizes."""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.grouping import group_by
from p2pftl.data.path_names import MASK_WORD
from p2pftl.data.volumes.formats import count_voxels

_IMAGE_WORD = re.compile(
    r"(cts?|imgs?|images?|imaging|scans?|volumes?)(tr|ts)?|ori?g|nii|gz|mh[ad]|nrrd|nhdr"
)
_MASK_WORD = re.compile(rf"{MASK_WORD.pattern}|structures")

_Pairs = dict[Path, list[Path]]


def find_volume_masks(base: Path, files: Sequence[Path]) -> list[Path]:
    """Return the volume files whose paths below `base` have a word such as "mask".

    If all have one, as in CT-Seg_20cases/ beside Lung_Mask/, the word must end a name.
    """
    masks = [f for f in files if any(map(_MASK_WORD.fullmatch, _split_path(f.relative_to(base))))]
    if len(masks) < len(files):
        return masks
    return [f for f in files if any(map(_ends_with_mask_word, f.relative_to(base).parts))]


def pair_volumes(base: Path, files: Sequence[Path], mask_folder: Path | None) -> _Pairs:
    """Map each volume to its masks, or return {} if none has a mask. Paths are relative to `base`.

    Args:
        mask_folder: the folder of the masks to use, or None to find them by their names

    Raises:
        DataError: E335 if several folders hold masks of the same volumes
    """
    masks = find_volume_masks(base, files)
    marked = {*masks}
    if mask_folder:
        masks = [f for f in files if f.parent.resolve().is_relative_to(mask_folder.resolve())]
        marked.update(masks)
    images = [file.relative_to(base) for file in files if file not in marked]
    for rule in (_pair_by_path, _pair_by_folder, _pair_by_name, partial(_pair_by_size, base)):
        pairs = rule(images, [mask.relative_to(base) for mask in masks])
        if any(pairs.values()):
            return pairs
    return {}


def _ends_with_mask_word(name: str) -> bool:
    words = [word for word in _split_path(name.partition(".")[0]) if word.isalpha()]
    return any(map(_MASK_WORD.fullmatch, words[-1:]))


def _pair_by_path(images: Sequence[Path], masks: Sequence[Path]) -> _Pairs:
    """Pair files whose paths differ only in words such as "image" and "mask"."""
    pairs = _pair_by_key(images, masks, _drop_roles)
    return {image: own for image, own in pairs.items() if len(own) <= 1}


def _pair_by_folder(images: Sequence[Path], masks: Sequence[Path]) -> _Pairs:
    """Give each folder's only volume, or only CT, the masks in it and in its subfolders."""
    owners = {}
    for folder, own in group_by(images, lambda image: image.parent).items():
        first, *others = [image for image in own if "ct" in _split_path(image.name)] or own
        if others or not folder.name:
            return {}
        owners[folder] = first
    pairs: _Pairs = {image: [] for image in owners.values()}
    for mask in masks:
        if owner := next(filter(None, map(owners.get, mask.parents)), None):
            pairs[owner].append(mask)
    return pairs


def _pair_by_name(images: Sequence[Path], masks: Sequence[Path]) -> _Pairs:
    """Pair files of one name in any folders, provided that no two volumes share a name."""
    pairs = _pair_by_key(images, masks, lambda path: _drop_roles(path.name))
    if len(pairs) < len(images):
        return {}
    if any(len(own) > 1 for own in pairs.values()):
        problem = "the volumes have several masks of their name: which ones are to be used?"
        fix = "name their folder by `p2pftl new --labels FOLDER`, or write a table file,mask"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where="data", fix=fix)
    return pairs


def _pair_by_size(base: Path, images: Sequence[Path], masks: Sequence[Path]) -> _Pairs:
    """Pair files by their number of voxels, if that gives every volume exactly one mask.

    The data source then checks that the two have the same place in the scanner.
    """
    if len(masks) < len(images):
        return {}
    try:
        pairs = _pair_by_key(images, masks, lambda path: count_voxels(base / path, "data"))
    except DataError:
        return {}
    return pairs if all(len(pairs.get(image, ())) == 1 for image in images) else {}


def _pair_by_key(
    images: Sequence[Path], masks: Sequence[Path], make_key: Callable[[Path], Hashable]
) -> _Pairs:
    """Map each volume whose key no other volume has to the masks with that key."""
    images_by_key = group_by(images, make_key)
    masks_by_key = group_by(masks, make_key)
    return {
        own[0]: masks_by_key.get(key, []) for key, own in images_by_key.items() if len(own) == 1
    }


def _split_path(path: Path | str) -> list[str]:
    """Return the words and numbers of a path, without nnU-Net's number of the first channel."""
    return re.findall(r"[^\W\d_]+|\d+", re.sub(r"(?<=\d)_0000(?=\.[mn])", "", str(path).lower()))


def _drop_roles(path: Path | str) -> tuple[str, ...]:
    words = _split_path(path)
    return tuple(w for w in words if not (_MASK_WORD.fullmatch(w) or _IMAGE_WORD.fullmatch(w)))
