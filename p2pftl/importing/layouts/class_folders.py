"""Read classes, splits and sites from the names of the folders above the images."""

import re
import statistics
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from p2pftl.data.class_names import simplify_spelling
from p2pftl.data.column_aliases import is_alias
from p2pftl.data.grouping import collect_values
from p2pftl.data.path_names import (
    SITE_WORD,
    UNLABELLED_NAME,
    FolderNames,
    find_matching_word,
)
from p2pftl.importing.layouts.image_folder import ImageFolder, count_wrapper_folders
from p2pftl.importing.layouts.names import is_image_folder_name

MAX_CLASSES = 20  # more folders than this may be patients
FEW_CLASSES = 4  # more folders than this may be patients, unless most are large
LARGE_CLASS = 500  # number of files from which a folder counts as large
_NUMBERED_PATIENT = re.compile(r"(?i)(p|pat|patient|case|subject|sub|id)[ _-]*\d+")
NUMBERED_FOLDERS = "the folders differ only in a number: are they classes?"


@dataclass(frozen=True)
class FolderLabel:
    """The class, split and site that an image's folders name. A missing level gives ""."""

    label: str
    split: str
    site: str


@dataclass(frozen=True, repr=False)
class ClassFolders:
    """The most plausible interpretation of a data set's folder names as class labels.

    Attributes:
        labels: the labels of the images that are in a class folder
        question: the question for the user if another reading is plausible too, else ""
    """

    labels: Mapping[Path, FolderLabel]
    question: str = ""

    def count_images(self) -> Counter[str]:
        """Count the images of each class."""
        return Counter(one.label for one in self.labels.values())

    def look_like_patient_folders(self) -> bool:
        """Return whether the supposed class folders may really be one folder per patient.

        This is suspected if the folders are many and small.
        """
        sizes = self.count_images()
        places = {(one.label, one.split, one.site) for one in self.labels.values()}
        if len(places) >= 2 * len(sizes):  # a patient is in only one split and at one site
            return False
        if len(sizes) > MAX_CLASSES or all(map(_NUMBERED_PATIENT.fullmatch, sizes)):
            return True
        return len(sizes) > FEW_CLASSES and statistics.median(sizes.values()) < LARGE_CLASS


def guess_class_folders(folder: ImageFolder, classes: Collection[str] = ()) -> ClassFolders:
    """Label the images of a data set by the names of the folders that contain them.

    Args:
        classes: the declared class names, which settle the level of the classes
    """
    declared = {*map(simplify_spelling, classes)}
    # Images in one folder have the same labels, so one of them stands for all.
    examples = {names: image for image, names in folder.images.items() if not folder.is_stated}
    paths = _drop_general_folders(folder, examples, declared)
    wrappers = _count_wrappers(paths.values(), declared)
    paths = {names: path[wrappers:] for names, path in paths.items() if path[wrappers:]}
    level = int(_begin_with_sites(paths.values(), declared))
    labels = {
        names: FolderLabel(path[level], folder.get_split(examples[names]), "".join(path[:level]))
        for names, path in paths.items()
        if len(path) > level
    }
    question = ""
    if not any(simplify_spelling(one.label) in declared for one in labels.values()):
        question = _ask_about_levels({*paths.values()}, level) or _ask_about_classes(
            {*labels.values()}
        )
    by_image = {image: labels[names] for image, names in folder.images.items() if names in labels}
    return ClassFolders(by_image, question)


def _drop_general_folders(
    folder: ImageFolder, examples: Mapping[FolderNames, Path], declared: Collection[str]
) -> dict[FolderNames, FolderNames]:
    """Remove uninformative folder names, such as `train` and `images`, from image paths.

    Folders of unlabelled images are dropped entirely.
    """
    untested = {
        name
        for names, image in examples.items()
        if folder.get_split(image) != "test"
        for name in names
    }
    paths = {}
    for names in examples:
        free = [name for name in names if simplify_spelling(name) not in declared]
        # Keras needs a dummy class folder for unlabelled test images.
        has_dummy_class = any(name.lower() == "unknown" and name not in untested for name in free)
        if not has_dummy_class and not any(map(UNLABELLED_NAME.fullmatch, free)):
            general = [n for n in free if n in folder.split_folders or is_image_folder_name(n)]
            paths[names] = tuple(name for name in names if name not in general)
    return paths


def _count_wrappers(paths: Collection[FolderNames], declared: Collection[str]) -> int:
    """Count the outer folder levels that contain all images. A sole class does not count."""
    limits = [count_wrapper_folders(paths), max(map(len, paths), default=0) - 1]
    for path in paths:
        limits += [k for k, name in enumerate(path) if simplify_spelling(name) in declared]
    return max(0, min(limits))


def _begin_with_sites(paths: Collection[FolderNames], declared: Collection[str]) -> bool:
    """Return whether the outer folders are named like sites, and hold further folders."""
    return any(path[1:] for path in paths) and all(
        find_matching_word(top, SITE_WORD) and simplify_spelling(top) not in declared
        for top in {path[0] for path in paths}
    )


def _ask_about_levels(paths: Collection[FolderNames], level: int) -> str:
    """Build a question for the user if it is unclear which folder level names the classes.

    That is the case if subfolder names recur, and so could be the real classes. Otherwise the
    result is "".
    """
    pairs = {(path[level], path[level + 1].lower()) for path in paths if len(path) > level + 1}
    inner = Counter(name for _, name in pairs if not _NUMBERED_PATIENT.fullmatch(name))
    if len(inner) <= MAX_CLASSES and max(inner.values(), default=0) > 1:
        return "several folders have subfolders of the same names: which level names the classes?"
    return ""


def _ask_about_classes(labels: Collection[FolderLabel]) -> str:
    """Return a question for the user if the class folders look like sites, batches or patients."""
    names = {one.label for one in labels}
    if any(find_matching_word(name, SITE_WORD) for name in names):
        return "some folders are named like sites: are they classes?"
    spellings = {re.sub(r"[\W_]", "", name.lower()) for name in names}
    words = Counter(re.sub(r"\d", "", name) for name in spellings if re.search(r"\d", name))
    if any(word and count > 1 and not is_alias(word, "label") for word, count in words.items()):
        return NUMBERED_FOLDERS
    if any(name.lower().endswith("masks") for name in names):
        return "some folders are named like masks, but hold other pictures: are they classes?"
    splits = {one.split for one in labels}
    if "" in splits and len(splits) > 1:
        return "some folders lie beside the train, val or test folders: are they classes?"
    by_place = collect_values(
        ((one.split, one.site), simplify_spelling(one.label)) for one in labels
    )
    if labels and {*map(simplify_spelling, names)} not in by_place.values():
        return "the splits or sites have different subfolders: are all of them classes?"
    return ""
