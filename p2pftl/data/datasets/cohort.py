"""A twin's items of the user's datasets, which are read when they are used."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset, default_collate

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.plugins.user_errors import explain_user_errors
from p2pftl.data.cohort import Cohort
from p2pftl.data.datasets.catalogue import DatasetSample
from p2pftl.data.datasets.generators import GLOBAL_GENERATORS, Generators, seed_generators, use_seed
from p2pftl.data.datasets.items import split_batch
from p2pftl.data.datasets.site_dataset import SiteDataset

Rows = Sequence[int] | npt.NDArray[np.int64]


@dataclass(frozen=True, kw_only=True)
class DatasetCohort(Cohort):
    """Items of the user's datasets. `pixels` is empty, and `images` returns the inputs unchanged.

    Attributes:
        generators: the random number generators that reading a batch may draw from
        is_random: whether reading a batch draws random numbers
        shape: shape of one input, empty if the items are not interpreted
        sources: the user's datasets that `dataset.dataset` joins, in that order
    """

    dataset: Subset[Any]
    collate_fn: Callable[[list[Any]], Any]
    generators: Generators
    is_random: bool
    shape: tuple[int, ...]
    sources: Sequence[SiteDataset] = ()

    @property
    def input_shape(self) -> tuple[int, ...]:
        return self.shape

    def select(self, rows: Rows) -> Self:
        indices = [self.dataset.indices[row] for row in rows]
        return replace(super().select(rows), dataset=Subset(self.dataset.dataset, indices))

    def split_by_source(self) -> Iterator[tuple[SiteDataset, Any]]:
        """Yield each of the user's datasets, with a dataset of its items in this cohort.

        The items keep their order. If all are in the cohort, the user's own object is yielded.
        """
        indices = np.sort(self.dataset.indices)
        start = 0
        for source in self.sources:
            count = len(source.dataset)
            first, stop = np.searchsorted(indices, [start, start + count])
            own = indices[first:stop] - start
            start += count
            if len(own):
                is_whole = len(own) == count
                yield source, source.dataset if is_whole else Subset(source.dataset, own.tolist())

    def images(self, rows: Rows | slice = slice(None)) -> npt.NDArray[np.float32]:
        """Return the inputs [B, ...] of the items in `rows`, for evaluation.

        Random transforms are drawn in the same way whenever an item is read, in any batch.
        """
        items = []
        with explain_user_errors("data"), use_seed(0) if self.is_random else nullcontext():
            for row in np.arange(len(self))[rows].tolist():
                if self.is_random:
                    seed_generators(self.generators, self.dataset.indices[row])
                items.append(self.dataset[row])
            return self._collate(items)[0].numpy(force=True)

    def draw_batch(self, rows: Rows, seed: int) -> tuple[Tensor, Tensor]:
        """Return the inputs [B, ...] and targets of a training batch, with new random transforms.

        The targets are class indices [B], or probabilities [B, classes] if `collate_fn` mixes them.
        """
        with explain_user_errors("data"), use_seed(seed, self.generators):
            inputs, targets = self._collate([self.dataset[int(row)] for row in rows])
        return inputs, targets.flatten().long() if targets.numel() == len(inputs) else targets

    def _collate(self, items: list[Any]) -> tuple[Tensor, Tensor]:
        pair = split_batch(self.collate_fn(items))
        if pair is None or len(pair[0]) != len(items):
            problem = (
                f"collate_fn does not return one input and label for each of {len(items)} items"
            )
            fix = "return a row for each item, or pass your own `train` and `evaluate`"
            raise DataError(codes.INVALID_ARRAY_SHAPE, problem, where="data", fix=fix)
        return pair


def make_cohort(
    datasets: Sequence[SiteDataset], samples: Sequence[DatasetSample], shape: tuple[int, ...]
) -> DatasetCohort:
    """Return the cohort of one or more samples, without reading their items.

    Raises:
        DataError: E306 if a dataset is not the one that the samples were listed from
    """
    listed = {sample.file: sample for sample in samples}
    used = [one for one in datasets if one.name in listed]
    generators = dict(GLOBAL_GENERATORS)
    for one in used:
        if listed[one.name].signature and listed[one.name].signature != one.sample_digest:
            problem = "the dataset differs between processes, so test items might be trained on"
            fix = "build the same items in the same order each time: sort lists of files and sets"
            raise DataError(codes.PATIENT_IDENTITY, problem, where=one.name, fix=fix)
        if listed[one.name].is_random:
            generators |= one.generators
    joined = ConcatDataset[Any]([one.dataset for one in used])
    starts = dict(zip((one.name for one in used), [0, *joined.cumulative_sizes], strict=False))
    return DatasetCohort(
        np.empty((len(samples), 0), np.uint8),
        np.array([sample.label for sample in samples], np.int64),
        "grey",
        dataset=Subset(joined, [starts[sample.file] + sample.index for sample in samples]),
        collate_fn=used[0].collate_fn,
        generators=generators,
        is_random=any(sample.is_random for sample in listed.values()),
        shape=shape,
        sources=used,
    )


def make_tensor_cohort(inputs: Tensor) -> DatasetCohort:
    """Return a cohort of inputs [N, ...] without labels, for prediction."""
    labels = torch.zeros(len(inputs), dtype=torch.int64)
    return DatasetCohort(
        np.empty((len(inputs), 0), np.uint8),
        labels.numpy(),
        "grey",
        dataset=Subset(TensorDataset(inputs, labels), range(len(inputs))),
        collate_fn=default_collate,
        generators=GLOBAL_GENERATORS,
        is_random=False,
        shape=tuple(inputs.shape[1:]),
    )
