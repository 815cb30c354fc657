"""Propose a pattern that finds the patients in the file and folder names of pictures or volumes.

A *candidate* is a folder level, or the beginning of a file name: `58` in `58 (12).jpg`. It is taken
for a patient if it forms many groups, of which none dominates a class, and if the groups hold
several images. So `Covid (12).png` has no groups: `Covid` is a whole class, and `Covid (12` is a
single image. Augmented copies count as their original, so that they prove no patient.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

from p2pftl.data.cohort import Sample
from p2pftl.data.files import natural_sort_key
from p2pftl.data.grouping import collect_values
from p2pftl.data.path_names import SITE_WORD, is_image, split_words
from p2pftl.data.volumes.formats import get_suffix, is_volume_file
from p2pftl.importing.layouts.names import is_image_folder_name

COPIES = "image"
"""The name of a captured part that identifies only an original image, and not its patient."""
MIN_MATCHED_SHARE = 0.9
MIN_GROUPS = 6
MIN_UNNUMBERED_GROUPS = 12  # fewer plain words are more likely subclasses than people
MIN_GROUPED_SHARE = 0.25  # of the original images, which must share their group with another
MIN_CLASS_SHARE = 0.1  # a rarer class may well have only one patient
MAX_NAME_SCHEMES = 4
MAX_FOLDER_LEVELS = 4
MAX_NUMBERS = 12  # in the patient's part of a name, which can be a DICOM UID

_START = r"(?:^|/)"
_WORD = r"[^\W_]"
_THROUGH_NUMBER = rf"[^/\d]*\d{_WORD}*+"
_COPY_PREFIXES = (r"(?i:aug(?:mented)?\d*[ _-])?+", r"(?i:aug(?:mented)?[ _-]\d+[ _-])?+")
_COPY_SUFFIXES = (
    r"[ _-]+(?i:aug(?:mented)?|copy|[hv]?flip(?:ped)?|rot(?:ated)?)(?![a-z])[^/]*",
    r"(?:_(?i:jpe?g|png|bmp|tiff?|webp))?\.rf\.[^/]+",
)
_NO_PATIENT = re.compile(
    rf"slices?|z|frames?|tiles?|patch|batch|fold|part|class|label|grade|{SITE_WORD.pattern}"
)


class _Image(NamedTuple):
    """An image's relative path, the name of its original, and its class name."""

    path: str
    original: str
    label: str
    sample: Sample


class _Candidate(NamedTuple):
    """A pattern for the last `levels` parts of a path: a captured `part` and its context."""

    before: str
    part: str
    after: str = r"[^/]*$"
    levels: int = 1

    def compile(self, folders: str = "", *, is_copy: bool = False) -> re.Pattern[str]:
        name = f"?P<{COPIES}>" if is_copy else ""
        return re.compile(f"{_START}{folders}{self.before}({name}{self.part}){self.after}")

    def list_keys(self, images: Sequence[_Image]) -> list[str]:
        expression = self.compile()
        return [match_group(expression, image.path) for image in images]


@dataclass(frozen=True, repr=False)
class NameGroups:
    """The groups that were found in the names of a data set.

    Attributes:
        expression: captures the group in a path
        keys: the group of each image, or its path if it has none
        example: a path with the group in square brackets, and with 9 and x for digits and letters
        crossing: the number of groups that lie in several of the given splits
    """

    expression: re.Pattern[str]
    keys: Sequence[str]
    example: str
    crossing: int

    @property
    def are_patients(self) -> bool:
        """Whether a group is a whole patient, and not only the copies of one image."""
        return COPIES not in self.expression.groupindex


def match_group(expression: re.Pattern[str], path: str) -> str:
    """Return what an expression captures in a path, or else its whole match, or ""."""
    match = expression.search(path)
    parts = [*filter(None, match.groups() or [match[0]])] if match else []
    return "/".join(parts).casefold()


def find_name_groups(samples: Sequence[Sample], classes: Sequence[str] = ()) -> NameGroups | None:
    """Find patients or else augmented copies in the relative paths of samples, or return None.

    Args:
        classes: the names of the samples' labels, if each image has one class
    """
    paths = [sample.file for sample in samples]
    copies = _describe_copies(paths)
    original = copies.compile()
    images = [
        _Image(path, match_group(original, path), classes[sample.label] if classes else "", sample)
        for path, sample in zip(paths, samples, strict=True)
    ]
    for candidate in _list_candidates(images, copies.before):
        keys = candidate.list_keys(images)
        if not _have_patient_names(keys, candidate):
            continue
        folders = _capture_restarting_folders(images, keys, candidate.levels)
        expression = candidate.compile(folders)
        keys = [match_group(expression, path) for path in paths]
        if _have_patient_sizes(images, keys):
            is_partial = _has_ungrouped_class(images, keys)
            return _collect_groups(images, candidate.compile(folders, is_copy=is_partial))
    stems = {(image.label, Path(image.path).stem.casefold()) for image in images}
    if len({(image.label, image.original) for image in images}) < len(stems):
        folders = _capture_restarting_folders(images, [image.original for image in images], 1)
        return _collect_groups(images, copies.compile(folders, is_copy=True))
    return None


def _describe_copies(paths: Sequence[str]) -> _Candidate:
    """Return a pattern that captures a file name without the marks of augmented copies."""
    names = [os.path.basename(path) for path in paths]

    def count_originals(prefix: str) -> int:
        # A lone number behind `aug_3_` is a slice or a random number, so 3 is the original.
        rests = [re.sub(f"^{prefix}", "", name) for name in names]
        known = {*names}
        if any(Path(rest).stem.isdecimal() and rest not in known for rest in rests):
            return len(known)
        return len({*rests})

    has_prefix = any(re.sub(f"^{_COPY_PREFIXES[0]}", "", name) != name for name in names)
    prefix = min(_COPY_PREFIXES, key=count_originals) if has_prefix else ""
    suffixes = [one for one in _COPY_SUFFIXES if any(re.search(one, name) for name in names)]
    return _Candidate(prefix, "[^/]+?", "".join(f"(?:{one})?" for one in suffixes) + r"(?:\.\w+)?$")


def _list_candidates(images: Sequence[_Image], prefix: str) -> Iterator[_Candidate]:
    """Yield the parts of a path that may name a patient, those with larger groups first."""
    for levels in range(MAX_FOLDER_LEVELS, 0, -1):
        yield _Candidate("", "[^/]+", "/[^/]+" * levels + "$", levels + 1)
    lengths = Counter(len(re.findall(f"{_WORD}+", image.original)) for image in images)
    if not _are_regular(lengths):  # titles share words by chance
        return
    yield _Candidate(prefix, f"{_WORD}++")
    yield _Candidate(prefix, r"[^/\d]*[^\W\d_]", r"[ _(-]+\d[^/]*$")
    classes = _match_numbered_classes(images, prefix)
    yield _Candidate(prefix, classes + _THROUGH_NUMBER)
    # A word may be cut, as p7s12 is, unless its letters are random, as in a hash.
    words = _Candidate(prefix + classes + r"[^/\d]*\d++", f"{_WORD}*+").list_keys(images)
    if _are_regular(Counter(re.sub(r"\d+|^\D$", "9", word) for word in words)):
        yield _Candidate(prefix, classes + r"[^/\d]*\d++")
    yield _Candidate("[^/]*?", r"(?i:patient|subject|case)[ _-]?\d++")
    for numbers in range(2, min(MAX_NUMBERS, max(lengths, default=0)) + 1):
        yield _Candidate(prefix, f"{classes}(?:{_THROUGH_NUMBER}){{{numbers}}}")


def _are_regular(schemes: Counter[int] | Counter[str]) -> bool:
    """Return whether nearly all names follow one of a few schemes, given the count of each."""
    regular = sum(count for _, count in schemes.most_common(MAX_NAME_SCHEMES))
    return regular >= MIN_MATCHED_SHARE * schemes.total()


def _match_numbered_classes(images: Sequence[_Image], prefix: str) -> str:
    """Return a pattern for leading class names that hold a number, such as COVID-19, or ""."""
    keys = _Candidate(prefix, _THROUGH_NUMBER).list_keys(images)
    sizes = Counter(image.label for image in images)
    counts = Counter((image.label, key) for image, key in zip(images, keys, strict=True))
    names = sorted(
        re.escape(key)
        for (label, key), count in counts.items()
        if 3 * count > sizes[label] and set() < {*split_words(key)} <= {*split_words(label)}
    )
    return f"(?i:{'|'.join(names)})?+" if names else ""


def _have_patient_names(keys: Sequence[str], candidate: _Candidate) -> bool:
    """Return whether nearly all images have a key, and the keys do not read as something else."""
    names = {*keys} - {""}
    if not names or sum(map(bool, keys)) < MIN_MATCHED_SHARE * len(keys):
        return False
    numbered = [name for name in names if re.search(r"\d", name)]
    if 2 * len(numbered) < len(names) < MIN_UNNUMBERED_GROUPS:
        return False
    if candidate.levels > 1 and all(map(is_image_folder_name, names)):
        return False
    last_words = [word for name in numbered for word in split_words(name)[-1:]]
    return 2 * sum(bool(_NO_PATIENT.fullmatch(word)) for word in last_words) < len(names)


def _have_patient_sizes(images: Sequence[_Image], keys: Sequence[str]) -> bool:
    """Return whether groups are larger than an image, and much smaller than a class or site."""
    if len({*keys} - {""}) < MIN_GROUPS:
        return False
    classes = Counter(image.label for image in images)
    by_class = Counter((image.label, key) for image, key in zip(images, keys, strict=True))
    for (label, key), count in by_class.items():
        if not key or 3 * count <= classes[label]:
            continue
        is_common = classes[label] >= MIN_CLASS_SHARE * len(images)
        if (is_common and 2 * count > classes[label]) or (count > 1 and not re.search(r"\d", key)):
            return False
    strata = [(i.label, i.sample.split, i.sample.site, i.sample.scanner) for i in images]
    sizes = Counter(strata)
    by_stratum = Counter(zip(strata, keys, strict=True))
    dominant = sum(count for (one, _), count in by_stratum.items() if 3 * count > sizes[one])
    originals = _count_originals(images, keys)
    grouped = sum(count for count in originals.values() if count > 1)
    return 2 * dominant <= len(images) and grouped >= MIN_GROUPED_SHARE * originals.total()


def _count_originals(images: Sequence[_Image], keys: Sequence[str]) -> Counter[tuple[str, str]]:
    """Count the original images of each class and group."""
    named = {(i.label, key, i.original) for i, key in zip(images, keys, strict=True) if key}
    return Counter((label, key) for label, key, _ in named)


def _has_ungrouped_class(images: Sequence[_Image], keys: Sequence[str]) -> bool:
    """Return whether a common class has only running numbers, which may hide its patients."""
    groups = _count_originals(images, keys)
    sizes = Counter[str]()
    for (_, key), count in groups.items():
        sizes[key] += count
    grouped = {label for label, key in groups if sizes[key] > 1}
    return sum(image.label not in grouped for image in images) >= MIN_CLASS_SHARE * len(images)


def _capture_restarting_folders(images: Sequence[_Image], keys: Sequence[str], levels: int) -> str:
    """Return a pattern that captures the higher folders in which the numbering starts anew."""
    depth = min(image.path.count("/") + 1 for image in images)
    pattern = ""
    for level in range(depth, levels, -1):
        if _restarts_at_level(images, keys, level):
            pattern += "([^/]+)/"
        elif pattern:
            pattern += "[^/]+/"
    return pattern


def _restarts_at_level(images: Sequence[_Image], keys: Sequence[str], level: int) -> bool:
    """Return whether the folders at a level, counted from the file, each number from the start.

    One patient's slices can lie in two classes or splits, and dividing them would leak. So equal
    keys are different patients only if they count from 0 or 1, and whole file names recur too.
    """
    keyed = [
        (image.path.split("/")[-level], key, image)
        for image, key in zip(images, keys, strict=True)
        if key
    ]
    own_keys = collect_values((folder, key) for folder, key, _ in keyed)
    names = collect_values((folder, (key, image.original)) for folder, key, image in keyed)
    kinds = collect_values(
        (folder, (image.label, image.sample.scanner, image.sample.site))
        for folder, _, image in keyed
    )
    splits = collect_values((folder, image.sample.split) for folder, _, image in keyed)
    ordered = {folder: sorted(own, key=natural_sort_key) for folder, own in own_keys.items()}
    from_start = [one for one, own in ordered.items() if re.search(r"(?<!\d)0*[01]\D*$", own[0])]
    for first, second in combinations(from_start, 2):
        fewer, more = sorted((ordered[first], ordered[second]), key=len)
        if 2 * len(names[first] & names[second]) < min(len(names[first]), len(names[second])):
            continue
        if kinds[first].isdisjoint(kinds[second]):
            return True
        is_beginning = 1 < len(fewer) < len(more) and fewer == more[: len(fewer)]
        if splits[first].isdisjoint(splits[second]) and is_beginning and not _has_copies(images):
            return True
    return False


def _has_copies(images: Sequence[_Image]) -> bool:
    return any(image.original != Path(image.path).stem.casefold() for image in images)


def _collect_groups(images: Sequence[_Image], expression: re.Pattern[str]) -> NameGroups:
    keys = [match_group(expression, image.path) or image.path for image in images]
    places = {(key, image.sample.split) for image, key in zip(images, keys, strict=True)}
    crossing = sum(count > 1 for count in Counter(key for key, _ in places).values())
    match = next(filter(None, (expression.search(image.path) for image in images)))
    return NameGroups(expression, keys, _mask_example(match), crossing)


def _mask_example(match: re.Match[str]) -> str:
    """Show the captured parts of a path without its text, which could identify a patient."""
    path = Path(match.string)
    suffix = get_suffix(path) if is_image(path) or is_volume_file(path) else ""
    stem = match.string[: len(match.string) - len(suffix)]
    text = re.sub(r"\d", "9", re.sub(r"[^\W\d_]", "x", stem)) + suffix
    for number in range(match.re.groups, 0, -1):
        start, end = match.span(number)
        text = f"{text[:start]}[{text[start:end]}]{text[end:]}"
    return text[match.start() :].lstrip("/")
