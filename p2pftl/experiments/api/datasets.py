"""Copy PyTorch datasets to PNG files and a CSV table for the `images` data source."""

from __future__ import annotations

import csv
import hashlib
import re
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from PIL import Image
from torch.utils.data import (
    BatchSampler,
    ConcatDataset,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    default_collate,
    default_convert,
)

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.atomic_write import make_private_folder
from p2pftl.core.utils.cache_folder import make_cache_subfolder, translate_cache_errors
from p2pftl.core.utils.logs import notices
from p2pftl.data.colour import to_pillow_layout
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.whole_study import list_whole_study
from p2pftl.experiments.api import images

TABLE_FILE = "images.csv"
# The limits of the `images` data source, in pixels.
MIN_SIDE = 16
MAX_SIDE = 1024
MAX_CLASSES = 1000
MIN_LEVELS = 16  # grey levels (of 256) that a site's median image must span after rounding
_EXACT = 0.01  # in grey levels; smaller changes are float32 rounding errors
_REPEATED_ITEMS = 20  # items read twice; a random flip then goes unnoticed once in a million times


class _Role(NamedTuple):
    """The site of a dataset ("" for a common test set), and its split ("test" or "")."""

    site: str
    split: str = ""

    @property
    def argument(self) -> str:
        """The dataset as the caller would write it, such as "data['north']" or "test"."""
        name = self.split or "data"
        return f"{name}[{self.site!r}]" if self.site else name


class _Item(NamedTuple):
    """One labelled image of a dataset.

    `values` is [C, H, W], and `patient` is "" if the dataset gives no patient id.
    """

    role: _Role
    where: str
    values: images.Values
    label: int
    patient: str


@dataclass(frozen=True)
class _Survey:
    """Image size, value range and class names found in a first pass over all datasets.

    Attributes:
        size: side length of the images in pixels
        places: location of each image for error messages, such as "data['north'][3]"
    """

    size: int
    value_range: images.ValueRange
    classes: Sequence[str]
    places: Sequence[str]


class _Dataset(Protocol):
    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> object: ...


def copy_datasets(data: Mapping[Any, Any], test: object = None) -> tuple[dict[str, Any], list[str]]:
    """Copy datasets to a private cache folder, and print its path and any conversions.

    The folder is named after its content, so the same data are stored once.

    Args:
        data: site -> dataset, DataLoader, or arrays of images, labels and optional patient ids
        test: a common test set, or site -> test set, in the same forms; None to draw one

    Returns:
        The section `data` of a scenario, and the names of the twins.

    Raises:
        DataError: E3xx
    """
    names = _name_twins(data)
    given = {_Role(name): data[key] for key, name in names.items()} | _list_test_sets(test, names)
    sites = {role: _get_dataset(value, role.argument) for role, value in given.items()}
    survey = _survey_datasets(sites)
    with translate_cache_errors():
        root = make_cache_subfolder("datasets")
        # Write to a temporary folder first, so that only complete, valid copies get a final name.
        with tempfile.TemporaryDirectory(prefix=".p2pftl-", dir=root) as temporary:
            unfinished = Path(temporary, "images")
            folder = root / _write_images(sites, survey, unfinished)
            _check_images(unfinished, survey)
            if not (folder / TABLE_FILE).exists():
                shutil.rmtree(folder, ignore_errors=True)
                unfinished.rename(folder)
    notices.info(f"note a copy of the images is in {folder}: patient data, readable by you only")
    section = {"use": "images", "manifest": folder / TABLE_FILE, "size": survey.size}
    section |= {"classes": survey.classes, "dataset_range": survey.value_range, "split": "site"}
    return section, list(names.values())


def _list_test_sets(test: object, names: Mapping[Any, str]) -> dict[_Role, object]:
    if test is None:
        return {}
    if not isinstance(test, Mapping):
        return {_Role("", "test"): test}
    if test.keys() != names.keys():
        problem = "`test` does not have the same sites as `data`"
        fix = "give a test set for every site, or one dataset for all"
        raise DataError(codes.SCANNER_MISMATCH, problem, where="test", fix=fix)
    return {_Role(name, "test"): test[key] for key, name in names.items()}


def _name_twins(data: Mapping[Any, Any]) -> dict[Any, str]:
    """Map each key of `data` to a twin name, replacing invalid characters with "-"."""
    names = {key: re.sub(r"[^A-Za-z0-9._-]+", "-", str(key)).strip("-._")[:64] for key in data}
    if "" in names.values() or len(set(names.values())) < len(names):
        problem = "the keys of `data` do not give each twin a unique, non-empty name"
        fix = "use letters from A to Z, digits, '.', '_' and '-'"
        raise DataError(codes.INVALID_NAME, problem, where="data", fix=fix)
    for key, name in names.items():
        if name != str(key):
            notices.info(f"note the twin of {key} is called {name}")
    return names


def _get_dataset(value: Any, where: str) -> Any:
    """Convert a DataLoader, arrays or a dataset to a non-empty map-style dataset."""
    if isinstance(value, DataLoader):
        batches = value.batch_sampler
        sampler = batches.sampler if isinstance(batches, BatchSampler) else batches or value.sampler
        is_plain = type(sampler) in (RandomSampler, SequentialSampler)
        if not is_plain or value.collate_fn not in (default_collate, default_convert):
            problem = "the DataLoader has a sampler or a collate_fn, which would be ignored"
            fix = "pass loader.dataset, or a Subset of it"
            raise DataError(codes.DATA_NOT_FOUND, problem, where=where, fix=fix)
        value = value.dataset
    if isinstance(value, tuple | list) and len(value) in (2, 3) and _are_columns(value):
        if len({len(column) for column in value}) > 1:
            lengths = " and ".join(str(len(part)) for part in value)
            problem = f"the arrays differ in length: they have {lengths} rows"
            fix = "give each array one row per image"
            raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
        value = list(zip(*value, strict=True))
    is_indexed = isinstance(value, Sized) and hasattr(value, "__getitem__")
    if not is_indexed or isinstance(value, str | Mapping | IterableDataset):
        problem = f"the value is a {type(value).__name__}, not a map-style dataset"
        fix = "pass a Dataset, a list of (image, label), or (images, labels)"
        raise DataError(codes.DATA_NOT_FOUND, problem, where=where, fix=fix)
    if not len(value):
        problem = "the dataset has no images"
        raise DataError(codes.DATA_NOT_FOUND, problem, where=where, fix="leave this site out")
    return value


def _are_columns(value: Sequence[object]) -> bool:
    """Return whether data are given as (all images, all labels) instead of item by item."""
    is_long = all(isinstance(part, Sized) for part in value)
    return is_long and not isinstance(value[0], tuple)


@contextmanager
def _fix_random_state() -> Iterator[None]:
    """Seed torch temporarily, so that random transforms always give the same images."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        yield


def _read_items(sites: Mapping[_Role, _Dataset]) -> Iterator[_Item]:
    for role, dataset in sites.items():
        yield from (_read_item(role, dataset, index) for index in range(len(dataset)))


def _read_item(role: _Role, dataset: _Dataset, index: int) -> _Item:
    where = f"{role.argument}[{index}]"
    try:
        item = dataset[index]
    except Exception as error:  # the error message may contain a patient's file name
        problem = f"reading the dataset item raises {type(error).__name__}"
        fix = "read this item yourself to see the error"
        raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=fix) from None
    if not isinstance(item, tuple | list) or len(item) not in (2, 3):
        fix = "let the dataset return (image, label) or (image, label, patient)"
        problem = "the dataset item is not an image with a label"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    label = images.convert_to_array(item[1])
    if label.size != 1 or label.dtype.kind not in "biuf" or label.item() not in range(MAX_CLASSES):
        problem = f"the label is not one class index from 0 to {MAX_CLASSES - 1}"
        fix = "number the classes, and name them in dataset.classes; for other tasks use files"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    has_patient = len(item) == 3 and item[2] is not None
    patient = str(images.convert_to_array(item[2]).squeeze().tolist()) if has_patient else ""
    return _Item(role, where, images.to_float_image(item[0], where), int(label.item()), patient)


def _survey_datasets(sites: Mapping[_Role, _Dataset]) -> _Survey:
    """Read all images once, without keeping them, and check that they are consistent."""
    extremes = []
    places = []
    labels = set()
    patients = set()
    with _fix_random_state():
        first = next(_read_items(sites))
        _warn_of_random_transforms(sites)
    with _fix_random_state():
        for item in _read_items(sites):
            _check_matches_first_item(item, first)
            extremes.append((item.values.min((1, 2)), item.values.max((1, 2))))
            places.append(item.where)
            labels.add(item.label)
            patients.add((item.role.site, item.patient))
    tested = {name for site, name in patients if name and not site}
    if leaked := tested & {name for site, name in patients if site}:
        problem = f"{len(leaked)} of {len(tested)} patient ids of `test` also occur in `data`"
        fix = "remove these patients from one side, or give different people different ids"
        raise DataError(codes.PATIENT_IDENTITY, problem, where="test", fix=fix)
    if shared := sum(n > 1 for n in Counter(name for _, name in patients if name).values()):
        notices.warning(
            f"warning {codes.PATIENT_IDENTITY} {shared} patient ids occur at several sites, and are"
            " treated as different patients; if they are the same people, scores are optimistic"
        )
    value_range = _choose_range(np.array(extremes))
    return _Survey(first.values.shape[1], value_range, _name_classes(sites, max(labels)), places)


def _warn_of_random_transforms(sites: Mapping[_Role, _Dataset]) -> None:
    for role, dataset in sites.items():
        for index in np.linspace(0, len(dataset) - 1, _REPEATED_ITEMS, dtype=int).tolist():
            first, second = (_read_item(role, dataset, index).values for _ in range(2))
            if not np.array_equal(first, second):
                notices.warning(
                    f"warning {codes.IMAGE_CONVERTED} {role.argument} has random transforms: they"
                    " are drawn once, for test images too; leave them out, and set training.flip,"
                    " training.shift or training.augment"
                )
                break


def _check_matches_first_item(item: _Item, first: _Item) -> None:
    shape = item.values.shape
    (_, height, width) = first.values.shape
    if shape != first.values.shape or height != width or not MIN_SIDE <= width <= MAX_SIDE:
        other = ""
        if shape != first.values.shape:
            other = f", but {first.where} has {list(first.values.shape)}"
        raise DataError(
            codes.INVALID_ARRAY_SHAPE,
            f"the image has the shape {list(shape)}{other}; all images must have the same channels,"
            f" and be squares of one size from {MIN_SIDE} to {MAX_SIDE} pixels",
            where=item.where,
            fix="add a transform such as transforms.Resize((224, 224))",
        )
    if bool(item.patient) != bool(first.patient):
        problem = f"either this image or {first.where} has a patient id, but not both"
        fix = "give a patient id for every image, or for none"
        raise DataError(codes.PATIENT_IDENTITY, problem, where=item.where, fix=fix)


def _choose_range(extremes: images.Values) -> images.ValueRange:
    """Choose the values that map to black and white in each channel.

    Values from 0 to 1 and integers up to 255 keep their scale, so 8-bit images stay exact.

    Args:
        extremes: minimum and maximum of each image and channel, [N, 2, C]
    """
    lows = extremes[:, 0].min(0)
    highs = extremes[:, 1].max(0)
    low = float(lows.min())
    high = float(highs.max())
    if high - low > 256:
        problem = f"the images have values from {low:.0f} to {high:.0f}, too wide for 8 bits"
        raise DataError(codes.INVALID_ARRAY_SHAPE, problem, where="data", fix=images.WINDOW_FIX)
    if low >= 0 and high <= 1 + 1e-6:
        return [[0.0, 1.0]] * len(lows)
    if low >= 0 and high <= 255 and not (extremes % 1).any():
        return [[0.0, 255.0]] * len(lows)
    return [[a, b if b > a else a + 1] for a, b in zip(lows.tolist(), highs.tolist(), strict=True)]


def _name_classes(sites: Mapping[_Role, _Dataset], highest_label: int) -> Sequence[str]:
    """Return the datasets' common class names, or "0", "1", ... if they define none."""
    found = {
        names: role.argument for role, dataset in sites.items() for names in _find_classes(dataset)
    }
    if len(found) > 1:
        lists = "; ".join(f"{site}: {', '.join(names[:10])}" for names, site in found.items())
        problem = f"dataset.classes differ, so a label would mean different things ({lists})"
        fix = "give all sites the same classes in the same order (ImageFolder: allow_empty=True)"
        raise DataError(codes.INVALID_LABEL, problem, where="data", fix=fix)
    classes = next(iter(found), tuple(map(str, range(highest_label + 1))))
    if highest_label >= len(classes) or len(set(classes)) < len(classes):
        count = len(set(classes))
        problem = f"labels run up to {highest_label}, and dataset.classes has {count} unique names"
        raise DataError(codes.INVALID_LABEL, problem, where="data", fix="name each class once")
    return classes


def _find_classes(dataset: object) -> Iterator[tuple[str, ...]]:
    """Yield the class names of a dataset, looking inside `Subset` and `ConcatDataset`."""
    if hasattr(dataset, "classes"):
        # A target transform changes the labels, so the class names would no longer match them.
        if getattr(dataset, "target_transform", None) is None:
            yield tuple(str(name).strip() for name in dataset.classes)
    elif isinstance(dataset, Subset):
        yield from _find_classes(dataset.dataset)
    elif isinstance(dataset, ConcatDataset):
        yield from (names for part in dataset.datasets for names in _find_classes(part))


def _write_images(sites: Mapping[_Role, _Dataset], survey: _Survey, folder: Path) -> str:
    """Write the images as PNG files with a CSV table, and return a hash of the content."""
    make_private_folder(folder)
    digest = hashlib.sha256()
    rows = []
    changes: dict[_Role, list[tuple[float, int]]] = {role: [] for role in sites}
    numbers: dict[tuple[str, str], int] = {}  # patient ids are replaced by numbers on disk
    with _fix_random_state():
        for index, item in enumerate(_read_items(sites)):
            levels = images.scale_to_8_bit_range(item.values, survey.value_range)
            pixels = images.round_grey_levels(levels)
            changes[item.role].append((np.abs(levels - pixels).max(), int(np.ptp(pixels))))
            picture = pixels if pixels.ndim == 2 else to_pillow_layout(pixels)
            Image.fromarray(picture).save(folder / f"{index}.png", compress_level=1)
            site = item.role.site or "common test set"  # no twin can have this name
            patient = item.patient and numbers.setdefault((site, item.patient), len(numbers))
            rows.append(
                (f"{index}.png", survey.classes[item.label], patient, site, item.role.split)
            )
            digest.update(repr(rows[-1]).encode() + pixels.tobytes())
    with (folder / TABLE_FILE).open("w", newline="", encoding="utf-8") as table:
        lines = [("file", "label", "patient", "scanner", "split"), *rows]
        # Differential privacy uses no line whose cell `patient` is empty.
        csv.writer(table).writerows(line if numbers else line[:2] + line[3:] for line in lines)
    _report_rounding(changes, survey.value_range)
    return digest.hexdigest()[:16]


def _report_rounding(
    changes: Mapping[_Role, Sequence[tuple[float, int]]], value_range: images.ValueRange
) -> None:
    """Log how much 8-bit rounding changes the images, and raise if too little contrast remains.

    Args:
        changes: site -> for each image its largest change and its contrast, in grey levels
    """
    black = np.min(value_range)
    white = np.max(value_range)
    text = f"values from {black:.3g} to {white:.3g} are rounded to 256 grey levels"
    largest = 0.0
    for role, rows in changes.items():
        errors, contrasts = np.array(rows).T
        if errors.max() < _EXACT:
            continue
        if (contrast := np.median(contrasts)) < MIN_LEVELS:
            problem = f"{text}, of which a typical image spans only {contrast:.0f}"
            fix = f"scale all sites alike and clip outliers, or {images.WINDOW_FIX}"
            raise DataError(codes.INVALID_ARRAY_SHAPE, problem, where=role.argument, fix=fix)
        largest = max(largest, errors.max() / 255 * (white - black))
    if largest:
        notices.info(
            f"note {codes.IMAGE_CONVERTED} {text}, which changes them by up to {largest:.2g}"
        )


def _check_images(folder: Path, survey: _Survey) -> None:
    """Validate the copied images, and report errors by dataset item instead of CSV line."""
    table = str(folder / TABLE_FILE)

    def name_items(text: str) -> str:
        # Line numbers start at 1, and line 1 is the header.
        text = re.sub(rf"{re.escape(table)}:(\d+)", lambda at: survey.places[int(at[1]) - 2], text)
        return text.replace(table, "data")

    try:
        # In colour, images that differ only in their colours are not taken for duplicates.
        source = Images(
            manifest=table,
            size=survey.size,
            classes=tuple(survey.classes),
            colour=True,
            cache_folder=None,
        )
        list_whole_study(source, {}, 0)
    except DataError as error:
        where = name_items(error.where)
        fix = name_items(error.fix)
        raise DataError(error.code, error.problem, where=where, fix=fix) from None
