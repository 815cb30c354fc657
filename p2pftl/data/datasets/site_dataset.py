"""Bring the forms in which users give datasets into one, and read every item once to check it."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from dataclasses import astuple, dataclass, fields
from functools import cached_property
from typing import Any, cast

import numpy as np
from torch.utils.data import (
    BatchSampler,
    ConcatDataset,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    StackDataset,
    Subset,
    default_collate,
)

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.progress import track_activity
from p2pftl.data.datasets.arguments import Data, LoaderSettings
from p2pftl.data.datasets.generators import (
    GLOBAL_GENERATORS,
    Generators,
    draw_from_each,
    find_generators,
    seed_generators,
    use_seed,
)
from p2pftl.data.datasets.items import (
    MAX_CLASSES,
    ItemFacts,
    format_id,
    hash_content,
    inspect_item,
)

SAMPLED_ITEMS = 12
ITEMS_PER_SEED = 32


@dataclass(frozen=True)
class Survey:
    """The result of reading every item of a dataset once.

    Attributes:
        is_random: whether reading an item draws random numbers
        is_reproducible: whether the same seed gives the same items
        signature: see `SiteDataset.sample_digest`. Empty unless the items are reproducible.
    """

    items: Sequence[ItemFacts]
    is_random: bool
    is_reproducible: bool
    signature: bytes


@dataclass(frozen=True, eq=False, repr=False)
class SiteDataset:
    """One dataset of a run.

    Attributes:
        argument: "data", "validation" or "test"
        site: name of its site, or "" if one dataset was given for all sites
        given_collate_fn: the function of its `DataLoader` or `Data`, or None if it has none
        labels, patients, issuer: see `Data`. Empty if they were not given.
        loader: the settings of its `DataLoader`, or None if it was given without one
    """

    argument: str
    site: str
    dataset: Any
    given_collate_fn: Callable[[list[Any]], Any] | None
    labels: Sequence[int]
    patients: Sequence[str]
    loader: LoaderSettings | None = None
    issuer: str = ""

    @cached_property
    def name(self) -> str:
        """The dataset as the caller would write it, such as "data['north']" or "test"."""
        return _name_dataset(self.argument, self.site)

    @property
    def collate_fn(self) -> Callable[[list[Any]], Any]:
        """The function that joins items into a batch."""
        return self.given_collate_fn or default_collate

    @cached_property
    def generators(self) -> Generators:
        """The random number generators that reading a batch may draw from."""
        return {**GLOBAL_GENERATORS, **find_generators((self.dataset, self.collate_fn), self.name)}

    @cached_property
    def survey(self) -> Survey:
        """The facts about all items.

        Raises:
            DataError: E330 if an item cannot be read or collated
        """
        count = len(self.dataset)
        items: list[ItemFacts] = []
        is_random = False
        with use_seed(0, self.generators), track_activity(f"checking {self.name}") as activity:
            untouched = draw_from_each(self.generators)
            while len(items) < count:
                # With the same seed, copies of an item stay equal under random transforms. Seeding
                # is slow, so items share it until one of them draws, and are then read again.
                size = 1 if is_random or not items else ITEMS_PER_SEED
                seed_generators(self.generators, 0)
                block = []
                for index in range(len(items), min(count, len(items) + size)):
                    activity.update(index, count)
                    block.append(inspect_item(*self._read_item(index)))
                is_random = is_random or draw_from_each(self.generators) != untouched
                if size == 1 or not is_random:
                    items += block
        # Items that draw no random numbers do not depend on the seed, and have been read already.
        again = self._read_sample() if is_random else [items[k].digest for k in self._list_sample()]
        if self.sample_digest != self._hash_sample(again):
            return Survey(items, is_random=True, is_reproducible=False, signature=b"")
        return Survey(items, is_random, is_reproducible=True, signature=self.sample_digest)

    @cached_property
    def sample_digest(self) -> bytes:
        """A hash of a few items, which shows whether another process has built the same dataset."""
        return self._hash_sample(self._read_sample())

    @property
    def checksum(self) -> bytes:
        """A hash of the labels, the patients, the loader and, if reproducible, all items."""
        survey = self.survey
        items = [item.digest if survey.is_reproducible else item.label for item in survey.items]
        facts = self.name, len(items), items, survey.signature, self.labels, self.patients
        loader = astuple(self.loader) if self.loader else ()
        issuer = [("issuer", self.issuer)] if self.issuer else []
        return hash_content([*facts, *loader, *find_class_names(self.dataset), *issuer])

    def _list_sample(self) -> list[int]:
        count = len(self.dataset)
        return [*map(int, np.linspace(0, count - 1, min(count, SAMPLED_ITEMS), dtype=int))]

    def _read_sample(self) -> list[bytes]:
        with use_seed(1, self.generators):
            return [hash_content(self._read_item(index)[1]) for index in self._list_sample()]

    def _hash_sample(self, digests: Sequence[bytes]) -> bytes:
        return hash_content([len(self.dataset), digests, self.labels, self.patients])

    def _read_item(self, index: int) -> tuple[object, object]:
        """Return an item, and the batch that holds only this item."""
        step = "reading"
        fix = "read this item yourself to see the error"
        try:
            item = self.dataset[index]
            step = "collating"
            fix = "return tensors, arrays and numbers, or pass p2pftl.Data(dataset, collate_fn=...)"
            batch = self.collate_fn([item])
        except Exception as error:  # its text may contain a patient's file name
            problem = f"{step} the item raises {type(error).__name__}"
            where = f"{self.name}[{index}]"
            raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=fix) from None
        return item, batch

    def __getstate__(self) -> dict[str, object]:
        """Leave out the cached properties, since another process has generators of its own."""
        return {item.name: getattr(self, item.name) for item in fields(self)}


def open_datasets(value: object, argument: str) -> list[SiteDataset]:
    """Convert one dataset, or a mapping of sites to datasets, to a list.

    Characters that are not allowed in a twin's name become "-" in the name of its site.

    Raises:
        DataError: E125 for unusable names of sites, E301 if a value is no dataset, E333 or E306
            for unusable labels or patients
    """
    if not isinstance(value, Mapping):
        return [_open_dataset(value, argument, "")]
    sites = [re.sub(r"[^A-Za-z0-9._-]+", "-", str(key)).strip("-._")[:64] for key in value]
    if not sites or "" in sites or len(set(sites)) < len(sites):
        problem = "the keys do not give each site a unique, non-empty name"
        fix = "use letters from A to Z, digits, '.', '_' and '-'"
        raise DataError(codes.INVALID_NAME, problem, where=argument, fix=fix)
    opened = [
        _open_dataset(one, argument, site) for site, one in zip(sites, value.values(), strict=True)
    ]
    if any(one.collate_fn != opened[0].collate_fn for one in opened):
        problem = "the sites have different collate functions, but a batch may mix their items"
        fix = "give all sites one and the same function, and move what differs into the datasets"
        raise DataError(codes.DATA_NOT_FOUND, problem, where=argument, fix=fix)
    return opened


def _name_dataset(argument: str, site: str) -> str:
    return f"{argument}[{site!r}]" if site else argument


def _open_dataset(value: object, argument: str, site: str) -> SiteDataset:
    if isinstance(value, SiteDataset):
        return value
    where = _name_dataset(argument, site)
    data = value if isinstance(value, Data) else Data(value)
    dataset = data.dataset
    collate_fn = data.collate_fn
    loader = None
    if isinstance(dataset, DataLoader):
        loader = _read_loader_settings(dataset, where)
        collate_fn = collate_fn or dataset.collate_fn
        dataset = dataset.dataset
    dataset = _convert_to_dataset(dataset, where)
    if loader and loader.drop_last and len(dataset) < loader.batch_size:
        problem = f"the DataLoader has no batch: it drops all {len(dataset)} items"
        fix = "lower its batch_size, or set drop_last=False"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where=where, fix=fix)
    labels = _list_column(data.labels, len(dataset), f"the labels of {where}")
    if not set(labels) <= {str(index) for index in range(MAX_CLASSES)}:
        problem = f"the labels are not all integers from 0 to {MAX_CLASSES - 1}"
        fix = "number the classes, for example by numpy.unique(labels, return_inverse=True)"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    patients = _list_column(data.patients, len(dataset), f"the patients of {where}")
    indices = [*map(int, labels)]
    issuer = format_id(data.issuer)
    return SiteDataset(argument, site, dataset, collate_fn, indices, patients, loader, issuer)


def _read_loader_settings(loader: DataLoader[Any], where: str) -> LoaderSettings:
    batches = loader.batch_sampler
    sampler = batches.sampler if type(batches) is BatchSampler else None
    is_plain = type(sampler) in (RandomSampler, SequentialSampler)
    # A RandomSampler may draw with replacement, or only a part of the items.
    draws_each_once = is_plain and not getattr(sampler, "replacement", False)
    if not (draws_each_once and len(cast("Sized", sampler)) == len(cast("Sized", loader.dataset))):
        problem = "the DataLoader has a sampler or no batch size, which would be ignored"
        fix = "pass loader.dataset or a Subset of it; `train` can sample from its loader.dataset"
        raise DataError(codes.DATA_NOT_FOUND, problem, where=where, fix=fix)
    assert isinstance(batches, BatchSampler)
    return LoaderSettings(batches.batch_size, batches.drop_last, type(sampler) is RandomSampler)


def _convert_to_dataset(value: Any, where: str) -> Any:
    """Return a non-empty map-style dataset. A tuple is taken for arrays with a row per item."""
    if isinstance(value, tuple) and value and all(isinstance(part, Sized) for part in value):
        if len({len(column) for column in value}) > 1:
            lengths = " and ".join(str(len(part)) for part in value)
            problem = f"the arrays differ in length: they have {lengths} rows"
            fix = "give each array one row per item"
            raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
        # The index of a pandas object would select by name, and not by position.
        columns = [one.to_numpy(copy=True) if hasattr(one, "iloc") else one for one in value]
        value = StackDataset(*columns)
    is_indexed = isinstance(value, Sized) and hasattr(value, "__getitem__")
    if not is_indexed or isinstance(value, str | Mapping | IterableDataset):
        problem = f"the value is a {type(value).__name__}, not a map-style dataset"
        fix = "pass a Dataset, a list of items, or a tuple such as (inputs, labels)"
        raise DataError(codes.DATA_NOT_FOUND, problem, where=where, fix=fix)
    if not len(value):
        problem = "the dataset has no items"
        raise DataError(codes.DATA_NOT_FOUND, problem, where=where, fix="leave this site out")
    return value


def _list_column(values: Any, count: int, where: str) -> list[str]:
    """Return an optional array with one value per item as texts, or [] if it is None."""
    if values is None:
        return []
    array = np.asarray(values, dtype=object)
    if array.shape not in ((count,), (count, 1)):
        problem = f"the array has the shape {list(array.shape)}, but the dataset has {count} items"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix="give one value per item")
    return [*map(format_id, array.ravel())]


def find_class_names(dataset: object) -> Iterator[tuple[str, ...]]:
    """Yield the class names of a dataset, looking inside `Subset` and `ConcatDataset`."""
    if isinstance(names := getattr(dataset, "classes", None), list | tuple | np.ndarray):
        # A target transform changes the labels, so the class names would no longer match them.
        if getattr(dataset, "target_transform", None) is None:
            yield tuple(str(name).strip() for name in names)
    elif isinstance(dataset, Subset):
        yield from find_class_names(dataset.dataset)
    elif isinstance(dataset, ConcatDataset):
        yield from (names for part in dataset.datasets for names in find_class_names(part))
