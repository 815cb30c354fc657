"""List the items of a user's datasets as the samples that a split divides."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from torch.utils.data import default_collate

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cohort import Catalogue, Sample
from p2pftl.data.datasets.arguments import LoaderSettings
from p2pftl.data.datasets.items import MAX_CLASSES, hash_content
from p2pftl.data.datasets.patients import name_stated_patients, name_unknown_patients
from p2pftl.data.datasets.site_dataset import SiteDataset, find_class_names
from p2pftl.data.findings import DataWarning
from p2pftl.data.grouping import collect_values
from p2pftl.data.patients import pseudonymize_keys
from p2pftl.data.sources.listing import explain_missing_patients

_PARTS = {"data": "", "validation": "val", "test": "test"}
_OTHER_TASK = "for another task, pass your own `train` and `evaluate`"


@dataclass(frozen=True)
class DatasetSample(Sample):
    """An item of a user's dataset. `file` is the name of the dataset.

    Attributes:
        is_random, signature: see `Survey`
        loader: see `SiteDataset`
    """

    is_random: bool = field(default=False, kw_only=True, compare=False)
    signature: bytes = field(default=b"", kw_only=True, compare=False, repr=False)
    loader: LoaderSettings | None = field(default=None, kw_only=True, compare=False, repr=False)


def list_datasets(datasets: Sequence[SiteDataset], *, is_classified: bool) -> Catalogue:
    """Read and check all items, and return them as a catalogue.

    Args:
        is_classified: whether each item must be an input with a class index. Otherwise the items
            are not interpreted, and only the given arrays and an entry "patient" supply labels and
            patients.

    Raises:
        DataError: E3xx
    """
    _check_sites(datasets)
    _check_collate_functions(datasets)
    if is_classified:
        for one in datasets:
            _check_classified_items(one, datasets[0])
    labels = [_list_labels(one, is_classified=is_classified) for one in datasets]
    ids = [_list_patient_ids(one, is_classified=is_classified) for one in datasets]
    has_labels = _check_all_or_none(datasets, labels, "a label", codes.INVALID_LABEL)
    has_patients = _check_all_or_none(datasets, ids, "a patient ID", codes.PATIENT_IDENTITY)
    if has_patients:
        keys, patient_notes = name_stated_patients(datasets, ids)
    else:
        keys = name_unknown_patients(datasets)
        fix = "pass p2pftl.Data(dataset, patients=...)"
        patient_notes = [explain_missing_patients(fix, "items")]
    patients = iter(pseudonymize_keys(keys))
    samples = tuple(
        DatasetSample(
            one.name,
            index,
            int(label or 0),
            next(patients),
            split=_PARTS[one.argument],
            site=one.site,
            is_random=one.survey.is_random,
            signature=one.survey.signature,
            loader=one.loader,
        )
        for one, own in zip(datasets, labels, strict=True)
        for index, label in enumerate(own)
    )
    notes = [*_note_copies(datasets, samples), *_note_random_items(datasets), *patient_notes]
    return Catalogue(
        samples,
        _name_classes(datasets, samples) if has_labels else ("all",),
        synthetic=False,
        unit="grey",
        notes=tuple(map(str, notes)),
        checksum=hash_content([one.checksum for one in datasets]).hex(),
        group="patient" if has_patients else "image",
        input_facts=_describe_inputs(datasets) if is_classified else {"shape": ()},
    )


def list_public_items(
    datasets: Sequence[SiteDataset], shape: tuple[int, ...]
) -> list[DatasetSample]:
    """Return the samples of public datasets, whose inputs must have the given shape.

    Raises:
        DataError: E331 if an input has another shape, or is drawn at random
    """
    for one in datasets:
        if one.survey.is_random or any(item.shape != shape for item in one.survey.items):
            problem = f"each item must be a fixed input of the shape {list(shape)}, with any label"
            fix = "return (input, 0), with the transforms of your test set"
            raise DataError(codes.INVALID_ARRAY_SHAPE, problem, where=one.name, fix=fix)
    return [
        DatasetSample(one.name, index, 0, "")
        for one in datasets
        for index in range(len(one.dataset))
    ]


def count_copies(public: Sequence[SiteDataset], others: Sequence[SiteDataset]) -> int:
    """Count the public items whose input is also in one of the other datasets."""
    known = {item.copy_key for one in others for item in one.survey.items} - {b""}
    return sum(item.copy_key in known for one in public for item in one.survey.items)


def _check_sites(datasets: Sequence[SiteDataset]) -> None:
    """Check that the validation and test sets have the sites of the training sets."""
    sites = collect_values((one.argument, one.site) for one in datasets)
    for argument, own in sites.items():
        if own != sites["data"] and (argument, own) != ("test", {""}):
            problem = f"`{argument}` does not have the same sites as `data`"
            fix = "use the same keys for both; only a test set may be common to all sites"
            raise DataError(codes.SCANNER_MISMATCH, problem, where=argument, fix=fix)


def _check_collate_functions(datasets: Sequence[SiteDataset]) -> None:
    """Check that held-out sets name a collate function if the training data have their own.

    Those sets need a function that pads or normalises, but not one that augments.
    """
    for one in datasets:
        if one.given_collate_fn is None and datasets[0].collate_fn is not default_collate:
            problem = "`data` has a collate_fn, but this dataset does not say whether it needs one"
            fix = "pass a DataLoader, or p2pftl.Data(dataset, collate_fn=...)"
            raise DataError(codes.DATA_NOT_FOUND, problem, where=one.name, fix=fix)


def _check_classified_items(dataset: SiteDataset, first: SiteDataset) -> None:
    """Check that every item is a finite input of the common shape, with a class index."""
    shape = first.survey.items[0].shape
    for index, item in enumerate(dataset.survey.items):
        where = f"{dataset.name}[{index}]"
        if item.label is None:
            problem = f"the item is not an input with one class index from 0 to {MAX_CLASSES - 1}"
            fix = f"return (input, label) or {{'image': input, 'label': label}}; {_OTHER_TASK}"
            raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
        if dataset.labels and dataset.labels[index] != item.label:
            problem = "the item's label differs from its entry in the array `labels`"
            fix = "give the labels in the order of the items, or leave them out"
            raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
        if not math.isfinite(item.high - item.low):
            problem = "the input has values that are not finite"
            fix = "replace NaN and infinite values"
            raise DataError(codes.INVALID_ARRAY_SHAPE, problem, where=where, fix=fix)
        if item.shape != shape:
            problem = (
                f"the input has the shape {list(item.shape)}, but {first.name}[0] has {list(shape)}"
            )
            fix = "resize or pad all inputs to one shape, or pass your own `train` and `evaluate`"
            raise DataError(codes.INVALID_ARRAY_SHAPE, problem, where=where, fix=fix)


def _list_labels(dataset: SiteDataset, *, is_classified: bool) -> list[str]:
    """Return the class index of each item as text, or "" where it is unknown."""
    if is_classified:
        return [str(item.label) for item in dataset.survey.items]
    return [*map(str, dataset.labels)] or [""] * len(dataset.dataset)


def _list_patient_ids(dataset: SiteDataset, *, is_classified: bool) -> Sequence[str]:
    """Return the patient ID of each item, or "" where it is unknown."""
    if dataset.patients:
        return dataset.patients
    return [one.patient if is_classified else one.named_patient for one in dataset.survey.items]


def _check_all_or_none(
    datasets: Sequence[SiteDataset], columns: Sequence[Sequence[str]], what: str, code: str
) -> bool:
    """Return whether the items have a value, or raise an error if only some have one."""
    has_values = any(map(any, columns))
    for dataset, column in zip(datasets, columns, strict=True):
        if has_values and not all(column):
            problem = f"the item lacks {what}, but other items have one"
            where = f"{dataset.name}[{column.index('')}]"
            fix = f"give {what} for every item of all datasets, or for none"
            raise DataError(code, problem, where=where, fix=fix)
    return has_values


def _note_copies(
    datasets: Sequence[SiteDataset], samples: Sequence[Sample]
) -> Iterator[DataWarning]:
    """Yield a warning about equal items that a split may separate."""
    keys = [*_list_copy_keys(datasets)]
    patients = collect_values(zip(keys, (sample.patient for sample in samples), strict=True))
    if count := sum(len(patients[key]) > 1 for key in keys if key):
        problem = (
            "also occur in another dataset or under another patient, so scores are optimistic:"
            " keep one of each"
        )
        yield DataWarning(codes.DUPLICATE_IMAGE, problem, count, len(keys), "items")


def _list_copy_keys(datasets: Sequence[SiteDataset]) -> Iterator[bytes]:
    """Yield a key for each item that only its copies share, or b"" if there is no such key.

    Small items, such as a few tokens, can be equal by chance, but a whole dataset of them cannot.
    """
    contents = [tuple(sorted(item.digest for item in one.survey.items)) for one in datasets]
    arguments = collect_values(zip(contents, (one.argument for one in datasets), strict=True))
    for dataset, content in zip(datasets, contents, strict=True):
        is_repeated = len(arguments[content]) > 1 and content[0] != content[-1]
        for item in dataset.survey.items:
            yield item.copy_key or (item.digest if is_repeated else b"")


def _note_random_items(datasets: Sequence[SiteDataset]) -> Iterator[DataWarning]:
    """Yield warnings about held-out items with random transforms, and about unseeded ones."""
    by_argument = collect_values((one.argument, one.survey.is_random) for one in datasets)
    for part in ("validation", "test"):
        if any(by_argument.get(part, by_argument["data"])):
            yield DataWarning(
                codes.IMAGE_CONVERTED,
                f"the {part} items have random transforms, and are scored in one fixed draw; to"
                f" score them unchanged, give a {part} set without such transforms",
            )
    for one in datasets:
        if not one.survey.is_reproducible:
            yield DataWarning(
                codes.IMAGE_CONVERTED,
                f"{one.name} returns other items for the same seed, so the run cannot be"
                " reproduced; draw from torch, numpy.random, or a generator that the dataset holds",
            )


def _name_classes(datasets: Sequence[SiteDataset], samples: Sequence[Sample]) -> tuple[str, ...]:
    """Return the datasets' common class names, or "0", "1", ... if they define none."""
    found = {names: one.name for one in datasets for names in find_class_names(one.dataset)}
    if len(found) > 1:
        lists = "; ".join(f"{name}: {', '.join(names[:10])}" for names, name in found.items())
        problem = f"dataset.classes differ, so a label would mean different things ({lists})"
        fix = "give all sites the same classes in the same order (ImageFolder: allow_empty=True)"
        raise DataError(codes.INVALID_LABEL, problem, where="data", fix=fix)
    labels = {sample.label for sample in samples}
    if len(labels) < 2:
        problem = "all items have the same label, but at least 2 classes are needed"
        raise DataError(codes.TOO_FEW_CLASSES, problem, where="data", fix="add a class")
    classes = next(iter(found), tuple(map(str, range(max(labels) + 1))))
    if max(labels) >= len(classes) or len(set(classes)) < len(classes):
        count = len(set(classes))
        problem = f"labels run up to {max(labels)}, and dataset.classes has {count} unique names"
        raise DataError(codes.INVALID_LABEL, problem, where="data", fix="name each class once")
    return classes


def _describe_inputs(datasets: Sequence[SiteDataset]) -> dict[str, object]:
    """Return the shape and the range of the inputs, for the model card."""
    items = [item for one in datasets for item in one.survey.items]
    extremes = min(item.low for item in items), max(item.high for item in items)
    return {"shape": items[0].shape, "range": [float(f"{value:.3g}") for value in extremes]}
