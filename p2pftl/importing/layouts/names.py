"""Interpret the names of folders and files, such as `Training`, `site_2` or `lung masks`."""

import os
import re
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

from p2pftl.data.path_names import MASK_WORD, SPLIT_WORD, find_matching_word, split_words

_IMAGE_WORD = re.compile(r"im(g|age)s?|pictures|jpe?g|png")
_TABLE_WORD = re.compile(
    r"manifest|meta(data)?|cases|classes|b?box(es)?|patients|sites|headers|licen[cs]es|list|info"
    r"|clinical|ground|entry|paths|notes"
)
_FILLER_WORD = re.compile(r"data|set|dataset|input|part|split|all|obj|instances|coco")


def is_image_folder_name(name: str) -> bool:
    """Return whether a name only says that the folder holds images, as `JPEGImages` does."""
    words = [word for word in split_words(name) if not _FILLER_WORD.fullmatch(word)]
    return bool(words) and all(map(_IMAGE_WORD.fullmatch, words))


def list_distinctive_words(name: str) -> tuple[str, ...]:
    """Return the words of a folder name, except generic ones such as `train` or `images`."""
    general = (SPLIT_WORD, MASK_WORD, _IMAGE_WORD, _FILLER_WORD)
    words = split_words(name)
    return tuple(word for word in words if not any(one.fullmatch(word) for one in general))


def name_structure(mask: str, picture: str) -> str:
    """Return the words that the path of a mask has and that of its picture lacks.

    The number of a folder counts too, as in masks/2/7.png, unless it may be that of the case.
    """
    mask = re.sub(r"(?i)(?<=[a-z])masks?(?![a-z])", "", os.path.splitext(mask)[0])
    shared = list_distinctive_words(picture)
    words = [word for word in list_distinctive_words(mask) if word not in shared]
    if not re.search(r"\d", os.path.dirname(picture)) and re.search(r"\d", Path(mask).stem):
        words += re.findall(r"\d+", os.path.dirname(mask))
    name = " ".join(dict.fromkeys(word for word in words if word != "ground"))
    return f"class {name}" if name.isdecimal() else name


def map_names_to_splits(names: Iterable[str], *, compare_names: bool = True) -> dict[str, str]:
    """Map folder or file names that denote a data split to "train", "val" or "test".

    `Training` and `val2017` always do. With `compare_names`, `xray_test` does so beside
    `xray_train`. A class such as `test positive` has no such counterpart.
    """
    groups: dict[tuple[str, ...], dict[str, str]] = defaultdict(dict)
    for name in names:
        splits = {find_matching_word(word, SPLIT_WORD) for word in split_words(name)} - {""}
        if len(splits) == 1:
            groups[list_distinctive_words(name)][name] = splits.pop()
    found: dict[str, str] = {}
    for words, group in groups.items():
        if not words or (compare_names and len({*group.values()}) > 1):
            found |= group
    return found


def make_pattern_of_file(path: Path, root: Path) -> Path:
    """Return a pattern with * that fits only this file, and shows little of its name."""
    pattern = root
    place = root
    for name in path.relative_to(root).parts:
        stem, suffix = os.path.splitext(name)
        ends = (end for k in range(1, len(stem)) for end in (f"{stem[:k]}*", f"*{stem[-k:]}"))
        forms = (name_table(Path(name)), *(end + suffix for end in ends))
        pattern /= next((one for one in forms if [*place.glob(one)] == [place / name]), name)
        place /= name
    return pattern


def name_table(path: Path) -> str:
    """Return a table's file name with * for all but general words, which identify no patient."""
    words = [
        "*" if list_distinctive_words(word) and not _TABLE_WORD.fullmatch(word.lower()) else word
        for word in re.split(r"([\W_]+)", re.sub(r"\d+", "*", path.stem))
    ]
    return re.sub(r"\*[\W_]*\*", "*", "".join(words)) + path.suffix
