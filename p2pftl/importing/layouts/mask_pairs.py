"""Pair pictures with their masks by their paths.

A mask has the name of its picture, apart from words such as "image" and "mask". It lies beside
the picture, or in a parallel folder. What else its path says is the name of its structure, as in
`lung masks/7.png`, `masks/lung/7.png` or `7_lung_mask.png`.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.path_names import MASK_WORD, SPLIT_WORD, FolderNames, find_matching_word
from p2pftl.importing.layouts.masks import find_mask_folder, has_few_values
from p2pftl.importing.layouts.names import is_image_folder_name, list_distinctive_words

STATE_THE_PAIRS = (
    "write a CSV table with the columns file,mask and a line for each case, and name it by --labels"
)
_IMAGE_WORD = re.compile(r"im(g|age)?s?|ct|scans?|volumes?|frames?|raw|orig(inal)?|png|jpe?g|tiff?")
_MASK_WORD = re.compile(rf"{MASK_WORD.pattern}|anno?|msk|lbl|manual|ground(truth)?")
_MAX_NAME_WORDS = 3

_Words = tuple[str, ...]


class _Place(NamedTuple):
    """The path of a picture, without the one folder in which the path of its mask may differ."""

    above: FolderNames
    below: FolderNames
    words: _Words


def pair_masks(folders: Mapping[Path, FolderNames], where: str) -> dict[Path, dict[Path, str]]:
    """Map each picture to its masks, and these to the names of their structures or "".

    Args:
        folders: the names of the folders above each picture file, from the data folder down

    Raises:
        DataError: E335 if a mask fits several pictures equally well
    """
    folders = {file: _drop_repeated_folders(names) for file, names in folders.items()}
    marked = {file for file, names in folders.items() if _is_marked(file, names)}
    marked -= _find_pictures_beside_masks(folders)
    index = _PictureIndex({file: folders[file] for file in folders if file not in marked})
    # A picture such as images/lung_seg_7.png only has the name of its data set.
    marked -= {
        file
        for file in marked
        if any(map(is_image_folder_name, folders[file][-1:]))
        and not index.find_pictures(file, folders[file])[0]
    }
    # A file that is named only after its structure must also look like a mask.
    marked |= {
        file
        for file in folders.keys() - marked
        if index.find_pictures(file, folders[file])[0] and has_few_values(file)
    }
    pictures = {file: names for file, names in folders.items() if file not in marked}
    index = _PictureIndex(pictures)
    pairs: dict[Path, dict[Path, str]] = {file: {} for file in pictures}
    for mask in (file for file in folders if file in marked):
        ranks, name = index.find_pictures(mask, folders[mask])
        best = [picture for picture, rank in ranks.items() if rank == max(ranks.values())]
        if len(best) > 1:
            problem = "a mask fits several pictures of the same name"
            raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=where, fix=STATE_THE_PAIRS)
        if best:
            pairs[best[0]][mask] = name
    return pairs


def name_structure(mask: str, picture: str) -> str:
    """Return the words that the path of a mask has and that of its picture lacks."""
    shared = list_distinctive_words(picture)
    words = [word for word in list_distinctive_words(mask) if word not in shared]
    return " ".join(dict.fromkeys(_drop_roles(tuple(words))))


class _PictureIndex:
    """The pictures of a folder, by each place at which a mask can look for them."""

    def __init__(self, pictures: Mapping[Path, FolderNames]) -> None:
        self._places: dict[_Place, dict[str, list[Path]]] = defaultdict(lambda: defaultdict(list))
        for file, names in pictures.items():
            words = _drop_roles(_split_stem(file))
            for k in range(len(names) + 1):
                self._places[_Place(names[:k], names[k:], words)][""].append(file)
            for k, name in enumerate(names):
                self._places[_Place(names[:k], names[k + 1 :], words)][name].append(file)

    def find_pictures(self, mask: Path, names: FolderNames) -> tuple[dict[Path, int], str]:
        """Return the pictures that a mask fits, each with a rank, and its structure's name."""
        for words, suffix in _list_picture_names(mask):
            for place, folder, subfolder in _list_places(names, words):
                ranks: dict[Path, int] = {}
                name = ""
                for other, files in self._places.get(place, {}).items():
                    if rank := _rank_folders(folder, other):
                        ranks |= {file: rank for file in files if file != mask}
                        name = subfolder.lower() or suffix or name_structure(folder, other)
                if ranks:
                    return ranks, f"class {name}" if name.isdecimal() else name
        return {}, ""


def _split_stem(file: Path) -> _Words:
    stem = re.sub(r"(?<=[a-z]{2})(?=[A-Z][a-z]|masks?(?![a-z]))", " ", file.stem)
    return tuple(re.findall(r"[^\W\d_]+|\d+", stem.lower()))


def _drop_roles(words: _Words) -> _Words:
    return tuple(w for w in words if not (_IMAGE_WORD.fullmatch(w) or _MASK_WORD.fullmatch(w)))


def _is_marked(file: Path, names: FolderNames) -> bool:
    return bool(find_mask_folder(names, ())) or _has_mask_word(file)


def _has_mask_word(file: Path) -> bool:
    return any(map(_MASK_WORD.fullmatch, _split_stem(file)))


def _drop_repeated_folders(names: FolderNames) -> FolderNames:
    """Shorten images/images, which unpacking an archive into a folder of its name leaves."""
    return tuple(name for above, name in pairwise(("", *names)) if name != above or name.isdigit())


def _find_pictures_beside_masks(folders: Mapping[Path, FolderNames]) -> set[Path]:
    """Find 7.png beside 7_mask.png, where a folder such as lung-segmentation names the data set."""
    doubtful = {own for own in {*folders.values()} if name_structure(find_mask_folder(own, ()), "")}
    keys = {
        file: (names, _drop_roles(_split_stem(file)))
        for file, names in folders.items()
        if names in doubtful
    }
    masked = {key for file, key in keys.items() if _has_mask_word(file)}
    return {file for file, key in keys.items() if key in masked and not _has_mask_word(file)}


def _list_picture_names(mask: Path) -> Iterator[tuple[_Words, str]]:
    """Yield the words that a mask's picture may have, each with the rest of the mask's name."""
    written = _split_stem(mask)
    words = _drop_roles(written)
    if len(written) > 2 and written[-1].isdecimal() and _MASK_WORD.fullmatch(written[-2]):
        yield words, ""
        words = words[:-1]  # a further mask, such as 7_mask_1
    yield words, ""
    for count in range(1, min(_MAX_NAME_WORDS, len(words)) + 1):
        if "".join(words[-count:]).isalpha():
            yield words[:-count], " ".join(words[-count:])
    for k, (name, mark) in enumerate(pairwise(written)):  # such as liver_mask_7
        if name.isalpha() and name in words and _MASK_WORD.fullmatch(mark):
            yield _drop_roles(written[:k] + written[k + 1 :]), name


def _list_places(names: FolderNames, words: _Words) -> Iterator[tuple[_Place, str, str]]:
    """Yield where a mask's picture may be, with the mask's own folder and subfolder."""
    yield _Place(names, (), words), "", ""
    for k in reversed(range(len(names))):
        below = names[k + 1 :]
        yield _Place(names[:k], below, words), names[k], ""
        for j, name in enumerate(below if find_mask_folder([names[k]], ()) else ()):
            structure = name_structure(name, "") if find_mask_folder([name], ()) else name
            yield _Place(names[:k], below[:j] + below[j + 1 :], words), names[k], structure


@lru_cache(maxsize=4096)
def _rank_folders(of_mask: str, of_picture: str) -> int:
    """Return how well two parallel folders fit each other, or 0 if they do not."""
    if not of_mask:
        return int(not of_picture)
    names = of_mask, of_picture
    says_images = is_image_folder_name(of_picture) or bool(
        _IMAGE_WORD.fullmatch(of_picture.lower())
    )
    if not (says_images or find_mask_folder([of_mask], ())):
        return 0
    splits = {find_matching_word(name, SPLIT_WORD) for name in names}
    fewer, more = sorted((re.findall(r"\d+", name) for name in names), key=len)
    if len(splits - {""}) > 1 or more[: len(fewer)] != fewer:  # other parts or patients
        return 0
    are_alike = list_distinctive_words(of_mask) == list_distinctive_words(of_picture)
    return 1 + says_images + 2 * are_alike + 4 * (len(splits) == 1)
