"""Cache the output of frozen layers instead of computing it again.

What a network returns for one image depends on the size of its batch (torch chooses other kernels),
but not on the other images in it or on its position. So frozen layers always see batches of the
same size, and a cached feature is equal, bit for bit, to a newly computed one. The cache changes
how long a run takes, and nothing else.
"""

from __future__ import annotations

import hashlib
import weakref
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import FeatureCache
from p2pftl.learning.feature_store import CacheStats, FeatureStore
from p2pftl.learning.networks.models import Model
from p2pftl.params import Ranges, Vector

Rows = npt.NDArray[np.int64] | slice
Images = npt.NDArray[np.float32]

FEATURE_BATCH_SIZE = 16
"""Images per batch of the frozen layers in training; the last one is padded with black images."""


def choose_feature_batch(dimensions: int) -> int:
    """Return the batch size of the frozen layers in training, for images (2) or volumes (3)."""
    return FEATURE_BATCH_SIZE if dimensions == 2 else 1


@dataclass(frozen=True)
class FeatureRequest:
    """Images of a cohort and the number of frozen layer groups they go through.

    Attributes:
        depth: layer groups 0..depth-1 are frozen
        read: returns the images of some rows if they are not `cohort.images` (augmentation)
        view: key that identifies what `read` returns
        shared: whether twins with other depths use this cohort too
    """

    cohort: Cohort
    depth: int
    read: Callable[[Rows], Images] | None = None
    view: Hashable = None
    shared: bool = False

    def images(self, rows: Rows) -> Images:
        """Return images [B, 1, H, W], float32 in [0, 1]."""
        return self.cohort.images(rows) if self.read is None else self.read(rows)


class CachedFeatures:
    """Cached features of the cohorts in one process, under the frozen layers of its model.

    An entry is valid for the same cohort object, view, depth and frozen values (norm statistics
    included), and is deleted with its cohort. Features of a cohort at another depth replace the old
    ones, unless the cohort is shared.
    """

    def __init__(self, model: Model, settings: FeatureCache, folder: Path | None = None) -> None:
        """Create an empty cache.

        Args:
            model: the model whose frozen layers are run
            settings: memory limit, and whether to spill to disk
            folder: folder for spilled features, see `FeatureStore`
        """
        self.model = model
        self._store = FeatureStore(settings, folder)
        self._entries: dict[Hashable, _CacheEntry] = {}
        # depth -> the frozen values seen last, and their hash
        self._frozen: dict[int, tuple[list[Vector], bytes]] = {}
        self._ranges: dict[int, Ranges] = {}
        self._sizes: dict[Hashable, int] = {}

    @property
    def stats(self) -> CacheStats:
        return self._store.stats

    def row_reader(
        self, request: FeatureRequest, vector: Vector
    ) -> Callable[[npt.NDArray[np.int64]], Tensor]:
        """Return a function that gives the features of any rows of the cohort, for local training.

        The model must hold `vector`, at least in its frozen layers, and these must be in evaluation
        mode.
        """
        batch = choose_feature_batch(request.cohort.pixels.ndim - 1)
        layouts, matrix = self._get_or_compute(request, vector, batch, padded=True)
        if matrix is None:
            return lambda rows: self.compute(request.images(rows), request.depth)
        layout, cached = layouts[batch], matrix
        return lambda rows: layout.restore(cached.index_select(0, torch.from_numpy(rows)))

    def iterate_blocks(
        self, request: FeatureRequest, vector: Vector, block: int
    ) -> Iterator[Tensor]:
        """Yield the features of the whole cohort in order, for a score.

        Args:
            block: images per block; the last block may be smaller
        """
        layouts, matrix = self._get_or_compute(request, vector, block, padded=False)
        for part in _split_blocks(len(request.cohort), block):
            if matrix is None:
                layout, rows = _run_frozen_layers(self.model, request.images(part), request.depth)
            else:
                layout, rows = layouts[part.stop - part.start], matrix[part]
            yield layout.restore(rows)

    def compute(self, images: Images, depth: int) -> Tensor:
        """Return the features of images [B, 1, H, W] without caching them."""
        batch = choose_feature_batch(images.ndim - 2)
        blocks = [
            _run_frozen_layers(self.model, images[part], depth, batch)
            for part in _split_blocks(len(images), batch)
        ]
        layout, _ = blocks[0]
        return layout.restore(torch.cat([rows for _, rows in blocks]))

    def _get_or_compute(
        self, request: FeatureRequest, vector: Vector, block: int, *, padded: bool
    ) -> tuple[dict[int, _FeatureLayout], Tensor | None]:
        """Return the features of a cohort from the cache, or compute and cache them.

        The matrix is None if there is no room for it.
        """
        if self._store.disabled:
            return {}, None
        cohort, depth = request.cohort, request.depth
        key = (id(cohort), request.view, block, padded, depth if request.shared else None)
        frozen = self._hash_frozen_values(vector, depth)
        entry = self._entries.get(key)
        if entry is not None and entry.matches(request, frozen):
            matrix = self._store.get(key)
            if matrix is not None:
                return entry.layouts, matrix
        self._forget(key)
        layouts: dict[int, _FeatureLayout] = {}
        parts = self._compute_parts(
            request, block if padded else 0, _split_blocks(len(cohort), block), layouts
        )
        matrix = self._store.put(key, parts, len(cohort), self._row_bytes(request))
        if matrix is not None:
            reference = weakref.ref(cohort, self._forget_callback(key))
            self._entries[key] = _CacheEntry(reference, depth, frozen, layouts)
        return layouts, matrix

    def _compute_parts(
        self,
        request: FeatureRequest,
        pad_to: int,
        parts: list[slice],
        layouts: dict[int, _FeatureLayout],
    ) -> Iterator[Tensor]:
        """Yield the features of each part as a matrix, and add its layout to `layouts`."""
        for part in parts:
            images = request.images(part)
            layout, rows = _run_frozen_layers(self.model, images, request.depth, pad_to)
            layouts[pad_to or len(rows)] = layout
            yield rows

    def _hash_frozen_values(self, vector: Vector, depth: int) -> bytes:
        """Return the hash of the frozen values.

        They rarely change, and comparing them with the last ones is much faster than hashing.
        """
        layout = self.model.layout
        if depth not in self._ranges:
            self._ranges[depth] = layout.ranges(layout.names_in_groups(0, depth - 1))
        frozen = [vector[start:stop] for start, stop in self._ranges[depth]]
        last = self._frozen.get(depth)
        if last is None or not all(map(_same_bytes, last[0], frozen)):
            digest = hashlib.sha256()
            for piece in frozen:
                digest.update(piece.data)
            last = self._frozen[depth] = ([piece.copy() for piece in frozen], digest.digest())
        return last[1]

    def _row_bytes(self, request: FeatureRequest) -> int:
        """Return the bytes of one image's features, measured once with a black image."""
        depth, size = request.depth, request.cohort.pixels.shape[1:]
        if (depth, size) not in self._sizes:
            black = np.zeros((1, 1, *size), np.float32)
            _, rows = _run_frozen_layers(self.model, black, depth)
            self._sizes[depth, size] = rows.nbytes
        return self._sizes[depth, size]

    def _forget(self, key: Hashable) -> None:
        self._entries.pop(key, None)
        self._store.drop(key)

    def _forget_callback(self, key: Hashable) -> Callable[[weakref.ref[Cohort]], None]:
        """Return a callback that deletes the entry `key`, without keeping this cache alive."""
        reference = weakref.WeakMethod(self._forget)

        def forget(_: weakref.ref[Cohort]) -> None:
            if (method := reference()) is not None:
                method(key)

        return forget


@dataclass(frozen=True)
class _FeatureLayout:
    """Memory layout of one image's features.

    Attributes:
        shape: shape without the batch
        strides: strides without the batch, in elements
    """

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    device: torch.device

    def restore(self, rows: Tensor) -> Tensor:
        """Return the features from a contiguous matrix with one row per image.

        Shape and strides are the same as in the network's own output.
        """
        strides = (rows.shape[1], *self.strides)
        return rows.to(self.device).as_strided((len(rows), *self.shape), strides)


@dataclass(frozen=True)
class _CacheEntry:
    """What cached features are valid for.

    Attributes:
        depth: number of frozen layer groups
        frozen: hash of the frozen values
        layouts: layout of the features for each batch size
    """

    cohort: weakref.ref[Cohort]
    depth: int
    frozen: bytes
    layouts: dict[int, _FeatureLayout]

    def matches(self, request: FeatureRequest, frozen: bytes) -> bool:
        same_layers = (self.depth, self.frozen) == (request.depth, frozen)
        return same_layers and self.cohort() is request.cohort


def _run_frozen_layers(
    model: Model, images: Images, depth: int, pad_to: int = 0
) -> tuple[_FeatureLayout, Tensor]:
    """Run images through the frozen layers in one batch, padded with black images to `pad_to`.

    Returns:
        The layout of the features, and a matrix with one row per image in memory order.
    """
    count = len(images)
    if count < pad_to:
        padding = np.zeros((pad_to - count, *images.shape[1:]), np.float32)
        images = np.concatenate((images, padding))
    with torch.no_grad():
        features = model.forward_until(torch.from_numpy(images), depth)
    order = sorted(range(1, features.dim()), key=features.stride, reverse=True)
    if not features.permute(0, *order).is_contiguous():  # a view into something larger
        features, order = features.contiguous(), list(range(1, features.dim()))
    layout = _FeatureLayout(
        tuple(features.shape[1:]), tuple(features.stride()[1:]), features.device
    )
    return layout, features.permute(0, *order).reshape(len(features), -1)[:count]


def _same_bytes(a: Vector, b: Vector) -> bool:
    return np.array_equal(a.view(np.int32), b.view(np.int32))


def _split_blocks(n: int, block: int) -> list[slice]:
    return [slice(start, min(start + block, n)) for start in range(0, n, block)]
