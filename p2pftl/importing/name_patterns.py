"""Guess from their file and folder names which pictures or volumes must stay together in a split.

A *candidate* is a folder level, or the beginning of a file name: `58` in `58 (12).jpg`. It is taken
for a patient if it forms many groups, of which none dominates a class, and if the groups hold
several images. So `Covid (12).png` has no groups: `Covid` is a whole class, and `Covid (12` is a
single image. Augmented copies count as their original, so that they prove no patient.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence, Set
from pathlib import Path
from typing import NamedTuple

from p2pftl.data.path_names import SITE_WORD, split_words
from p2pftl.data.volumes.formats import get_suffix
from p2pftl.importing.imported_data import Row
from p2pftl.importing.layouts.names import is_image_folder_name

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
_COPY_PREFIX = re.compile(r"^aug(mented)?\d*[ _-]")
_NUMBERED_COPY_PREFIX = re.compile(r"^aug(mented)?[ _-]\d+[ _-]")
_COPY_SUFFIX = re.compile(
    r"[ _-]+(aug(mented)?|copy|[hv]?flip(ped)?|rot(ated)?)(?![a-z]).*"
    r"|(_(jpe?g|png|bmp|tiff?|webp))?\.rf\..+"
)
_NO_PATIENT = re.compile(
    rf"slices?|z|frames?|tiles?|patch|batch|fold|part|class|label|grade|{SITE_WORD.pattern}"
)


class _Image(NamedTuple):
    """An image's folder, the name of its original, its class, and its split and site."""

    folder: str
    original: str
    label: str
    origin: tuple[str, ...]


class _Candidate(NamedTuple):
    """A pattern for the last `levels` parts of a path: a captured `part` and its context."""

    before: str
    part: str
    after: str = r"[^/]*$"
    levels: int = 1

    def list_keys(self, images: Sequence[_Image]) -> list[str]:
        """Return the captured part of each path, or "" where the pattern does not match."""
        expression = re.compile(f"{_START}{self.before}({self.part}){self.after}")
        matches = (expression.search(f"{image.folder}/{image.original}") for image in images)
        return [match[1] if match else "" for match in matches]


def find_name_groups(rows: Sequence[Row]) -> list[str] | None:
    """Find groups like patients, or else augmented copies, in the column `file` of some rows.

    Equal names in different folders form one group, because dividing a patient would be worse.

    Returns:
        The group of each row, or None if the names show no groups.
    """
    paths = [Path(row["file"].casefold()) for row in rows]
    stems = [path.name.removesuffix(get_suffix(path)) for path in paths]
    known = {*stems}
    images = [
        _Image(
            path.parent.as_posix(),
            _name_original(stem, known),
            row.get("label", ""),
            tuple(row.get(column, "") for column in ("split", "site", "scanner")),
        )
        for row, path, stem in zip(rows, paths, stems, strict=True)
    ]
    for candidate in _list_candidates(images):
        keys = candidate.list_keys(images)
        if _have_patient_names(keys, candidate) and _have_patient_sizes(
            images, keys, candidate.levels > 1
        ):
            return [key or row["file"] for key, row in zip(keys, rows, strict=True)]
    named = {(image.label, stem) for image, stem in zip(images, stems, strict=True)}
    has_copies = len({(image.label, image.original) for image in images}) < len(named)
    return (
        [f"{image.label}/{image.original}".lstrip("/") for image in images] if has_copies else None
    )


def _name_original(stem: str, known: Set[str]) -> str:
    """Remove the marks of an augmented copy from a name. In aug_3_7, 3 may be part of the name."""
    stem = _COPY_SUFFIX.sub("", stem) or stem
    rest = _NUMBERED_COPY_PREFIX.sub("", stem)
    return _COPY_PREFIX.sub("", rest if rest in known or not rest[:1].isdigit() else stem)


def _list_candidates(images: Sequence[_Image]) -> Iterator[_Candidate]:
    """Yield the parts of a path that may name a patient, those with larger groups first."""
    for levels in range(MAX_FOLDER_LEVELS, 0, -1):
        yield _Candidate("", "[^/]+", "/[^/]+" * levels + "$", levels + 1)
    lengths = Counter(len(re.findall(f"{_WORD}+", image.original)) for image in images)
    if not _are_regular(lengths):  # titles share words by chance
        return
    yield _Candidate("", f"{_WORD}++")
    yield _Candidate("", r"[^/\d]*[^\W\d_]", r"[ _(-]+\d[^/]*$")
    classes = _match_numbered_classes(images)
    yield _Candidate("", classes + _THROUGH_NUMBER)
    # A word may be cut, as p7s12 is, unless its letters are random, as in a hash.
    words = _Candidate(classes + r"[^/\d]*\d++", f"{_WORD}*+").list_keys(images)
    if _are_regular(Counter(re.sub(r"\d+|^\D$", "9", word) for word in words)):
        yield _Candidate("", classes + r"[^/\d]*\d++")
    yield _Candidate("[^/]*?", r"(?i:patient|subject|case)[ _-]?\d++")
    for numbers in range(2, min(MAX_NUMBERS, max(lengths, default=0)) + 1):
        yield _Candidate("", f"{classes}(?:{_THROUGH_NUMBER}){{{numbers}}}")


def _are_regular(schemes: Counter[int] | Counter[str]) -> bool:
    """Return whether nearly all names follow one of a few schemes, given the count of each."""
    regular = sum(count for _, count in schemes.most_common(MAX_NAME_SCHEMES))
    return regular >= MIN_MATCHED_SHARE * schemes.total()


def _match_numbered_classes(images: Sequence[_Image]) -> str:
    """Return a pattern for leading class names that hold a number, such as COVID-19, or ""."""
    keys = _Candidate("", _THROUGH_NUMBER).list_keys(images)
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


def _have_patient_sizes(images: Sequence[_Image], keys: Sequence[str], is_folder: bool) -> bool:
    """Return whether groups are larger than an image, and much smaller than a class or site."""
    if len({*keys} - {""}) < MIN_GROUPS:
        return False
    pairs = [*zip(images, keys, strict=True)]
    classes = Counter(image.label for image in images)
    by_class = Counter((image.label, key) for image, key in pairs)
    for (label, key), count in by_class.items():
        if not key or 3 * count <= classes[label]:
            continue
        is_common = classes[label] >= MIN_CLASS_SHARE * len(images)
        if (is_common and 2 * count > classes[label]) or (count > 1 and not re.search(r"\d", key)):
            return False
    strata = [(image.label, image.origin) for image in images]
    sizes = Counter(strata)
    by_stratum = Counter(zip(strata, keys, strict=True))
    dominant = sum(count for (one, _), count in by_stratum.items() if 3 * count > sizes[one])
    # Equal names are different images only below a group's folder, as in p7/baseline/ct.nii.
    named = {(one if is_folder else one._replace(folder=""), key) for one, key in pairs if key}
    originals = Counter((one.label, one.origin, key) for one, key in named)
    grouped = sum(count for count in originals.values() if count > 1)
    return 2 * dominant <= len(images) and grouped >= MIN_GROUPED_SHARE * originals.total()
