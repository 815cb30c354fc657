"""Read the folder names along a path, and the words in a name such as `lungMasks_2`."""

import os
import re
from collections.abc import Iterable
from pathlib import Path

from p2pftl.data.image_file import FORMATS

SPLIT_WORD = re.compile(r"(train|test|val)(ing|id|idation)?(set|data)?")
SITE_WORD = re.compile(r"(site|scanner|hospital|clinic|centre|center)")
MASK_WORD = re.compile(r"(masks?|seg(s|mentations?)?|labels?|annotations?|gt|truths?)(tr|ts)?")
UNLABELLED_NAME = re.compile(r"(?i)un(label+ed|sorted)|no[ _-]?labels?")

FolderNames = tuple[str, ...]


def split_words(name: str) -> list[str]:
    """Split a file or folder name into lower-case words, ignoring digits.

    For example, `lungMasks_2` gives "lung" and "masks".
    """
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", " ", name)
    return re.findall(r"[^\W\d_]+", spaced.lower())


def find_matching_word(name: str, pattern: re.Pattern[str]) -> str:
    """Find the first word of a file or folder name that matches a regular expression.

    Returns:
        The first group of the match, or "" if no word matches.
    """
    matches = filter(None, map(pattern.fullmatch, split_words(name)))
    return next((match[1] for match in matches), "")


def is_image(path: Path) -> bool:
    """Return whether a path has the extension of a supported image format."""
    return path.suffix.lower() in FORMATS


def normalise_path(path: str | Path) -> Path:
    """Normalise a file path by expanding `~` and collapsing `..`, as a table's paths are."""
    return Path(os.path.normpath(Path(path).expanduser()))


def list_parent_folder_names(root: Path, files: Iterable[Path]) -> dict[Path, FolderNames]:
    """Return the names of the folders between `root` and each file."""
    known: dict[str, FolderNames] = {}
    names = {}
    for file in files:
        parent = os.path.dirname(file)
        if parent not in known:
            known[parent] = tuple(name for name, _ in list_folders_along_path(file.parent, root))
        names[file] = known[parent]
    return names


def list_folders_along_path(folder: Path, root: Path) -> list[tuple[str, Path]]:
    """Return the name and path of each folder between `root` (excluded) and `folder`.

    A zip file is named without ".zip". Zipping a folder usually puts a folder of the same name
    inside the zip file, so the two count as one level.
    """
    named = [(root.name, root)]
    for part in Path(os.path.relpath(folder, root)).parts:
        place = named[-1][1]
        if place.suffix.lower() == ".zip" and part == place.stem:
            named.pop()
        named.append((re.sub(r"(?i)\.zip$", "", part), place / part))
    return named[1:]
