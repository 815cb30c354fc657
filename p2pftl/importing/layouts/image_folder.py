"""List the images of a data folder, and look them up by the names that annotations use."""

import os
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from p2pftl.core import codes
from p2pftl.data.cells import normalize_id
from p2pftl.data.findings import SkipReason
from p2pftl.data.grouping import group_by
from p2pftl.data.import_record import hash_file
from p2pftl.data.path_names import FolderNames, is_image, list_parent_folder_names, split_words
from p2pftl.data.volumes.formats import get_stem, is_volume_file
from p2pftl.importing.layouts.masks import FoundMasks, find_masks
from p2pftl.importing.layouts.names import list_distinctive_words, map_names_to_splits

COMPARED_COPIES = 20  # files that are compared to confirm a second copy of the data set
MASK = SkipReason(codes.INVALID_LABEL, "left out: segmentation masks")
REJECTED = SkipReason(codes.INVALID_LABEL, "left out: masks of structures that are not chosen")
UNLABELLED_TEST = SkipReason(codes.MISSING_MASK, "left out: test images without labels")
_NOT_STATED = SkipReason(codes.INVALID_LABEL, "left out: they do not match --files")
NESTED_COPY = SkipReason(
    codes.DUPLICATE_IMAGE, "left out: a second copy of the data set in a subfolder"
)


@dataclass(frozen=True, repr=False)
class ImageFolder:
    """A listing of the images and other files in a data folder.

    No image has been decoded yet.

    Attributes:
        files: all files, in natural path order
        images: the names of the folders above each image, from `root` (excluded) down
        left_out: the image files that are not in `images`, with the reason
        found: the masks among the files, and their images
        is_stated: whether `images` are those of `--files`, so that no folder needs a guess
    """

    root: Path
    files: Sequence[Path]
    images: Mapping[Path, FolderNames]
    left_out: Mapping[Path, SkipReason] = field(default_factory=dict)
    found: FoundMasks = field(default_factory=FoundMasks)
    is_stated: bool = False

    @cached_property
    def split_folders(self) -> dict[str, str]:
        """A map from folder names, such as `Training`, to "train", "val" or "test"."""
        names = {name for names in self.images.values() for name in names}
        return map_names_to_splits(names)

    def get_split(self, image: Path) -> str:
        """Return an image's data split (train, val or test) according to its folder path.

        The result is "" if no folder names a split.
        """
        return self._splits.get(self.images.get(image, ()), "")

    def find_splits_of_files(self, files: Sequence[Path]) -> dict[Path, str]:
        """Infer each annotation file's data split (train, val or test) from its path.

        A file gets "" if neither its name nor its folders name a split.
        """
        folders = list_parent_folder_names(self.root, files)
        splits = map_names_to_splits(name for file in files for name in (file.stem, *folders[file]))
        names = {file: (file.stem, *reversed(folders[file])) for file in files}
        return {file: next(filter(None, map(splits.get, names[file])), "") for file in files}

    def select_images(self, files: Iterable[Path]) -> ImageFolder:
        """Return a listing of the same folder whose images are `files`."""
        return ImageFolder(self.root, self.files, list_parent_folder_names(self.root, files))

    def find_images(self, name: str, near: Path, split: str = "") -> list[Path]:
        """Find the image files that a file name in a table or annotation can refer to.

        More than one result means that the name is ambiguous.

        Args:
            name: a relative path, which may lack its first folders and its extension
            near: folder of the annotation file that contains the name
            split: the split that the annotation belongs to, if known
        """
        for exact in (near / name, self.root / name):
            if exact in self.images:
                return [exact]
        path = Path(name)
        stem = _get_stem(path)
        folders = path.parts[:-1]
        # Look in the parallel folder first, as from labels/train to images/train.
        place = list_parent_folder_names(self.root, [near / path])[near / path]
        found = self._by_place.get((self._simplify_folders(place), stem))
        if not found:
            found = self._by_stem.get((folders[-1:], normalize_id(stem)), [])
            found = [one for one in found if _end_alike(self.images[one], folders)]
        # File names often start anew in each split.
        if split in self.split_folders.values():
            found = [one for one in found if self.get_split(one) in (split, "")]
        return [one for one in found if path.name in (one.name, _get_stem(one))] or found

    @cached_property
    def _splits(self) -> dict[FolderNames, str]:
        splits = {
            names: next(filter(None, map(self.split_folders.get, reversed(names))), "")
            for names in {*self.images.values()}
        }
        # A folder `test` that holds all images is only a wrapper.
        return splits if len({*splits.values()}) > 1 else {}

    @cached_property
    def _by_stem(self) -> dict[tuple[FolderNames, str], list[Path]]:
        """An index of the image files by their name without the extension.

        Each image is listed by its stem alone, and by the name of its folder and its stem.
        """
        index = defaultdict(list)
        for image, names in self.images.items():
            for folder in {(), names[-1:]}:
                index[folder, normalize_id(_get_stem(image))].append(image)
        return index

    @cached_property
    def _by_place(self) -> dict[tuple[FolderNames, str], list[Path]]:
        places = {names: self._simplify_folders(names) for names in {*self.images.values()}}
        return group_by(self.images, lambda image: (places[self.images[image]], _get_stem(image)))

    def _simplify_folders(self, names: FolderNames) -> FolderNames:
        """Remove generic folder names such as `images` and `labels` from a path.

        Parallel folders differ only in these names.
        """
        return tuple(
            name
            for name in names
            if name in self.split_folders or list_distinctive_words(name) or not split_words(name)
        )


def list_image_folder(
    root: Path,
    files: Sequence[Path],
    candidates: Sequence[Path],
    classes: Collection[str] = (),
    stated: Collection[Path] | None = None,
) -> ImageFolder:
    """List the images of a data folder or zip file, without masks and nested copies.

    Args:
        candidates: the pictures, or else the DICOM and volume files, among `files`
        classes: the expected class names, if any
        stated: the candidates that `--files` names, which are all used
    """
    images = list_parent_folder_names(root, candidates)
    left_out: dict[Path, SkipReason] = {}
    if stated is None and (
        copy := _find_nested_copy(images, count_wrapper_folders(images.values()))
    ):
        left_out = {file: NESTED_COPY for file in images if file.is_relative_to(copy)}
        files = [file for file in files if not file.is_relative_to(copy)]
    opened = [file for file in images if is_image(file) or is_volume_file(file)]
    found = find_masks([file for file in opened if file not in left_out], classes)
    left_out |= dict.fromkeys(found.masks, MASK)
    if stated is not None:
        left_out = dict.fromkeys(images.keys() - stated, _NOT_STATED) | left_out
        left_out = {file: reason for file, reason in left_out.items() if file not in stated}
    images = {file: names for file, names in images.items() if file not in left_out}
    return ImageFolder(root, files, images, left_out, found, stated is not None)


def count_wrapper_folders(folders: Iterable[FolderNames]) -> int:
    """Count the top directory levels that contain only a single folder."""
    distinct = {*folders}
    depth = 0
    while len({names[depth] for names in distinct if len(names) > depth}) == 1:
        depth += 1
    return depth


def _find_nested_copy(images: Mapping[Path, FolderNames], depth: int) -> Path | None:
    """Find a subfolder that holds a second copy of the whole data set, if there is one.

    Many downloads from Kaggle have such a copy.
    """
    by_top: dict[str, dict[FolderNames, Path]] = defaultdict(dict)
    for file, names in images.items():
        if len(names) > depth:
            by_top[names[depth]][*names[depth:], file.name] = file
    paths = {parts: file for files in by_top.values() for parts, file in files.items()}
    for files in by_top.values():
        if 2 * len(files) == len(paths) and all(parts[1:] in paths for parts in files):
            sample = [*files][:: 1 + len(files) // COMPARED_COPIES]
            if all(hash_file(paths[one]) == hash_file(paths[one[1:]]) != "" for one in sample):
                return Path(os.path.commonpath([*files.values()]))
    return None


def _get_stem(path: Path) -> str:
    """Return a name without the extension of an image. Other dots may belong to the name."""
    return path.stem if is_image(path) or path.suffix.lower() == ".dcm" else get_stem(path)


def _end_alike(first: FolderNames, second: FolderNames) -> bool:
    return all(a == b for a, b in zip(reversed(first), reversed(second), strict=False))
