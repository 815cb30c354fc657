"""Tell segmentation masks from images by their content, and pair the two by their paths.

A path consists of *ids*, which are its numbers and rare words, and of common *words*. Files whose
paths differ only in their ids form a *group*, such as `train/masks/#.png`. A few files of each
group are opened, and vote on whether it holds masks, because a single, nearly empty slice also
looks like one. A mask then belongs to the image that has its ids, and most of its words.
"""

import os
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image

from p2pftl.core.errors import DataError
from p2pftl.data.archives import read_file_change_signature
from p2pftl.data.class_names import simplify_spelling
from p2pftl.data.grouping import group_by, sample_evenly
from p2pftl.data.image_file import read_image
from p2pftl.data.path_names import MASK_WORD, SPLIT_WORD, find_matching_word, is_image
from p2pftl.data.volumes.formats import get_suffix, read_volume_file
from p2pftl.importing.layouts.names import is_image_folder_name

VOTERS = 9  # pictures of a group that are opened
RARE_SHARE = 0.02  # of the paths; a rarer word is an id, such as a patient's name
MIN_GROUP = 3  # files; fewer do not show which of their numbers are constant
MARGIN = 3  # grey levels by which JPEG changes a flat region
RIPPLE = 16  # grey levels by which JPEG changes the surroundings of an edge
MAX_LABELS = 32
_VARIABLE = "#"
_TOKEN = re.compile(r"[^\W_]*?(?:\d+[^\W\d_]+){2}\d[^\W_]*|[^\W\d_]+|\d+|/")  # a hash is one token

_Key = tuple[str, ...]


@dataclass(frozen=True, repr=False)
class FoundMasks:
    """The result of `find_masks`.

    Attributes:
        images: the files that do not look like masks, each with the masks that belong to it
        masks: the masks, including single ones whose image is missing
        doubtful: the files that look like masks, but of whose group none fits one image
    """

    images: dict[Path, list[Path]] = field(default_factory=dict)
    masks: Set[Path] = frozenset()
    doubtful: Set[Path] = frozenset()


class _Parsed(NamedTuple):
    """A path with `_VARIABLE` in place of each id, and the ids."""

    shape: _Key
    ids: _Key


class _Name(NamedTuple):
    """The ids in the folders and in the stem of a path that tell it from others of its group."""

    words: frozenset[str]
    folder: _Key
    stem: _Key
    whole: _Parsed


def find_masks(files: Sequence[Path], classes: Collection[str] = ()) -> FoundMasks:
    """Find the segmentation masks among pictures or volume files, and the image of each.

    Args:
        classes: declared class names. A class folder keeps its files even if all look like masks.
    """
    parsed = _parse_paths(files)
    groups = group_by(files, lambda file: (parsed[file].shape, get_suffix(file))).values()
    masks = {file for group in groups for file in _vote(group, parsed)}
    by_folder = group_by(files, lambda file: simplify_spelling(file.parent.name))
    for name in classes:
        if masks.issuperset(own := by_folder.get(simplify_spelling(name), ())):
            masks.difference_update(own)
    images: dict[Path, list[Path]] = {file: [] for file in files if file not in masks}
    names = dict(pair for group in groups if masks for pair in _name_files(group, parsed))
    for mask, best in _find_images(names, masks):
        if len(best) == 1:
            images[best[0]].append(mask)
    paired = {mask for own in images.values() for mask in own}
    doubtful = masks & {file for group in groups if paired.isdisjoint(group) for file in group}
    return FoundMasks(images, masks - doubtful, doubtful)


@lru_cache(maxsize=4096)
def _looks_like_mask(path: Path, stamp: tuple[int, ...]) -> bool | None:
    """Return whether a file consists of flat regions, or None if it cannot be read.

    Args:
        stamp: changes with the file, as a key of the cache
    """
    with suppress(DataError):
        if is_image(path):
            grey = read_image(path, "", _read_grey)
            return _is_flat(grey) or (get_suffix(path) in (".jpg", ".jpeg") and _is_ringing(grey))
        voxels = read_volume_file(path, "", 0)[0]
        # Unlike the tissue in a cropped or masked scan, a structure has one value.
        values, counts = np.unique(voxels[:, ::4, ::4], return_counts=True)
        is_structure = voxels[..., 1:] != values[counts.argmax()]
        is_constant = voxels[..., 1:] == voxels[..., :-1]
        return len(values) < 3 or bool(is_constant[is_structure].mean() > 0.5)
    return None


def _read_grey(image: Image.Image) -> np.ndarray:
    if image.mode[0] not in "IF":
        return np.asarray(image.convert("L"), int)
    values = np.nan_to_num(np.asarray(image, float))
    return np.asarray(255 * (values - values.min()) / (np.ptp(values) or 1), int)


def _is_flat(grey: np.ndarray) -> bool:
    """Return whether a picture of values from 0 to 255 has a few levels, which fill regions."""
    counts = np.bincount(grey.ravel(), minlength=256)
    steps = np.abs(np.diff(grey))
    if np.count_nonzero(counts) <= MAX_LABELS and np.mean(steps == 0) > 0.8:
        return True
    is_foreground = np.abs(grey[:, 1:] - counts.argmax()) > MARGIN
    uncovered = _count_off_levels(counts, 4, MARGIN) / grey.size
    is_compressed = uncovered < 0.03 and np.mean(steps <= MARGIN) > 0.95
    # Interpolation blurs the edges of a mask, but leaves its regions constant.
    constant = np.sum(steps[is_foreground] == 0)
    is_resized = uncovered < 0.15 and constant > 0.6 * is_foreground.sum()
    return bool(is_compressed or is_resized)


def _is_ringing(grey: np.ndarray) -> bool:
    """Return whether a picture is a small mask, whose regions JPEG has filled with ripples."""
    counts = np.bincount(grey.ravel(), minlength=256)
    foreground = counts[2 * RIPPLE :].sum()
    return bool(counts.argmax() == 0 and _count_off_levels(counts, 3, RIPPLE) < 0.025 * foreground)


def _count_off_levels(counts: np.ndarray, levels: int, margin: int) -> int:
    """Count the pixels of a histogram that are not within `margin` of one of a few levels."""
    for _ in range(levels):
        level = np.convolve(counts, np.ones(2 * margin + 1), "same").argmax()
        counts = np.where(np.abs(np.arange(256) - level) > margin, counts, 0)
    return int(counts.sum())


def _parse_paths(files: Sequence[Path]) -> dict[Path, _Parsed]:
    base = os.path.commonpath([*{file.parent for file in files}] or [Path()])
    tokens = {}
    for file in files:
        text = file.relative_to(base).as_posix().lower().removesuffix(get_suffix(file))
        tokens[file] = _TOKEN.findall(text)
    counts = Counter(token for own in tokens.values() for token in {*own})
    limit = RARE_SHARE * len(files)
    words = {"/", *(token for token, count in counts.items() if token.isalpha() and count > limit)}
    return {
        file: _Parsed(
            tuple(token if token in words else _VARIABLE for token in own),
            tuple(token.lstrip("0") for token in own if token not in words),
        )
        for file, own in tokens.items()
    }


def _vote(group: Sequence[Path], parsed: dict[Path, _Parsed]) -> Sequence[Path]:
    """Return the masks of a group. Only a number may tell them apart, as in 7_0 and 7_1."""
    parts = group_by(group, lambda file: parsed[file].ids[-1:]).values()
    if 1 < len(parts) <= MIN_GROUP <= min(map(len, parts)):
        return [file for part in parts for file in _vote(part, parsed)]
    voters = sample_evenly(group, VOTERS)
    looks = (_looks_like_mask(file, read_file_change_signature(file)) for file in voters)
    votes = (look for look in looks if look is not None)
    # Few volumes are nearly empty, and each takes long to read.
    counted = [*islice(votes, VOTERS if is_image(group[0]) else 2)]
    return group if 2 * sum(counted) > len(counted) else []


def _name_files(group: Sequence[Path], parsed: dict[Path, _Parsed]) -> Iterator[tuple[Path, _Name]]:
    """Name each file of a group, without the ids that are constant or that repeat an earlier id."""
    shape = parsed[group[0]].shape
    last_slash = max((k for k, token in enumerate(shape) if token == "/"), default=0)
    in_folders = shape[:last_slash].count(_VARIABLE)
    columns = [*zip(*(parsed[file].ids for file in group), strict=True)]
    kept = [
        k
        for k, column in enumerate(columns)
        if len(group) < MIN_GROUP or (len({*column}) > 1 and column not in columns[:k])
    ]
    words = frozenset(shape) - {_VARIABLE, "/"}
    for file in group:
        ids = parsed[file].ids
        folder = tuple(ids[k] for k in kept if k < in_folders)
        stem = tuple(ids[k] for k in kept if k >= in_folders)
        yield file, _Name(words, folder, stem, parsed[file])


def _find_images(names: dict[Path, _Name], masks: set[Path]) -> Iterator[tuple[Path, list[Path]]]:
    """Return each mask with the images that fit it best."""
    images = {file: name for file, name in names.items() if file not in masks}
    by_all_ids = group_by(images, lambda file: images[file].whole.ids)
    is_exact = {
        shape: 2 * sum(names[mask].whole.ids in by_all_ids for mask in own) > len(own)
        for shape, own in group_by(masks, lambda mask: names[mask].whole.shape).items()
    }
    by_ids = group_by(images, lambda file: images[file].folder + images[file].stem)
    by_stem = group_by(images, lambda file: (images[file].stem, bool(images[file].folder)))
    # A word such as a class tells images apart if masks have it, and not all images do.
    image_words = {name.words for name in images.values()} or {frozenset()}
    telling = frozenset().union(*(names[mask].words for mask in masks))
    telling -= frozenset.intersection(*image_words)

    def fits(own: frozenset[str], words: frozenset[str]) -> bool:
        splits = {find_matching_word(word, SPLIT_WORD) for word in own ^ words}
        return not (own - words) & telling and len(splits - {""}) < 2

    def find_best(words: frozenset[str], folder: _Key, stem: _Key, whole: _Parsed) -> list[Path]:
        # Further ids can number a structure, as in masks/2/7 and 7/masks/2, or a mask, as in 7_2.
        candidates = [
            by_ids.get(folder + stem, []),
            by_stem.get((stem, not folder), []) if stem else [],
            [one for one in by_ids.get(folder, []) if folder and not images[one].stem],
            by_ids.get(folder + stem[:-1], []) if stem[1:] else [],
        ]
        # If a group repeats the ids of its images, a mask without such an image has none.
        tried = [by_all_ids.get(whole.ids, [])] if is_exact[whole.shape] else candidates
        fitting = ([one for one in found if fits(images[one].words, words)] for found in tried)
        ranks = group_by(
            next(filter(None, fitting), []),
            # A picture that is named after its mask is a preview, which shows the answer.
            lambda one: (
                sum(not MASK_WORD.fullmatch(word) for word in images[one].words & words),
                is_image_folder_name(one.parent.name),
            ),
        )
        return ranks.get(max(ranks, default=(0, False)), [])

    return ((mask, find_best(*names[mask])) for mask in names if mask in masks)
