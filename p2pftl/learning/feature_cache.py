"""Cache the output of frozen layers instead of computing it again.

An image is recognised by its content. What a network returns for it depends on the size of its
batch (torch chooses other kernels), but not on the other images in it or on its position. So frozen
layers always see batches of the same size, and a cached feature is equal, bit for bit, to a newly
computed one. The cache changes how long a run takes, and nothing else.
"""

from __future__ import annotations

import hashlib
import weakref
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pftl.core.params import Ranges, Vector, gather_ranges
from p2pftl.data.cohort import Cohort
from p2pftl.learning.augmentation import ImageMoves
from p2pftl.learning.config import FeatureCache
from p2pftl.learning.feature_store import ENTRY_BYTES, CacheStats, DiskStore, MemoryStore
from p2pftl.learning.networks.covariates import attach_covariates, split_covariates
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.networks.trial import draw_noise

Rows = npt.NDArray[np.int64]

SMALL_IMAGE = 128  # pixels; larger images use a core well in small batches
FILE_ROWS = 128  # images that are computed before they are stored
_MEGABYTE = 1_000_000


@dataclass(frozen=True)
class View:
    """The images of a cohort, as they are or with one fixed augmentation.

    Attributes:
        moves: shift and flip of each image
        name: identifies `moves` among those of the cohort
    """

    cohort: Cohort
    moves: ImageMoves | None = None
    name: Hashable = None

    def read(self, rows: Rows) -> Tensor:
        """Return images [B, 1, ...], float32 in [0, 1]."""
        images = self.cohort.images(rows)
        return torch.from_numpy(self.moves.select(rows).apply(images) if self.moves else images)


class CachedFeatures:
    """The features of one network, shared by the twins of a process.

    Args:
        folder: where the input of the head is kept for later runs while the body has its present
            values; None for nowhere
        code: identifies the code and the settings that build the network
    """

    def __init__(
        self,
        network: FlatModule,
        settings: FeatureCache,
        folder: Path | None = None,
        code: str = "",
    ) -> None:
        self.network, self.stats = network, CacheStats()
        self.memory = MemoryStore(round(settings.memory * _MEGABYTE) * settings.cache, self.stats)
        self._folder = folder
        self._code = code
        self._frozen: dict[int, tuple[Ranges, Vector, bytes]] = {}
        self._image_keys: dict[Hashable, list[bytes]] = {}
        self._probes: dict[Hashable, Tensor] = {}
        self._disks: dict[Hashable, DiskStore] = {}
        head = network.layout.depth - 1
        self._initial = (head, self._hash_frozen_values(head)) if self._folder else None

    def freeze(self, groups: int) -> FrozenLayers:
        """Return as many of the first layer groups as can be run alone, with their present values.

        They must stay in evaluation mode and unchanged while the result is used.
        """
        depth = self.network.nearest_cut(groups)
        values = self._hash_frozen_values(depth) if depth and self.is_enabled else b""
        return FrozenLayers(self, depth, values)

    @property
    def is_enabled(self) -> bool:
        """Whether the settings allow anything to be stored."""
        return bool(self.memory.budget or self._folder)

    def list_keys(self, view: View) -> list[bytes]:
        """Return the hash of each image of a view; they are kept as long as its cohort lives."""
        key = id(view.cohort), view.name
        if key not in self._image_keys:
            rows = np.arange(len(view.cohort))
            parts = (view.read(rows[part]) for part in view.cohort.split_for_inference())
            self._image_keys[key] = [digest for part in parts for digest in _hash_images(part)]
            weakref.finalize(view.cohort, self._image_keys.pop, key, None)
        return self._image_keys[key]

    @torch.no_grad()
    def probe(self, depth: int, shape: tuple[int, ...]) -> Tensor:
        """Return the features of one image of noise, as they were at the first call."""
        if (depth, shape) not in self._probes:
            noise = draw_noise(torch.empty(1, *shape))
            self._probes[depth, shape] = self.network.forward_until(noise, depth)[0].cpu()
        return self._probes[depth, shape]

    def open_disk(self, layers: FrozenLayers, shape: tuple[int, ...]) -> DiskStore | None:
        """Return the store for inputs of a shape, None if these features are not kept on disk."""
        if self._folder is None or (layers.depth, layers.values) != self._initial:
            return None
        if shape not in self._disks:
            # The answer to noise shows what `code` cannot: other libraries, another processor.
            with torch.no_grad():
                noise = draw_noise(torch.empty(1, *shape))
                probe = self.network.forward_until(noise, layers.depth).float().cpu()
            self._probes.setdefault((layers.depth, shape), probe[0])
            facts = f"{shape} {self.network.compute} {torch.__version__} {self._code}".encode()
            parts = (self.network.constants_digest, layers.values, probe.numpy().tobytes(), facts)
            name = hashlib.sha256(b"".join(parts)).hexdigest()[:32]
            self._disks[shape] = DiskStore(self._folder / name)
        return self._disks[shape]

    def _hash_frozen_values(self, depth: int) -> bytes:
        """Return the hash of the values that the first layer groups have in the vector.

        They rarely change, and comparing them with the last ones is much faster than hashing.
        """
        layout = self.network.layout
        last = self._frozen.get(depth)
        ranges = last[0] if last else layout.ranges(layout.names_in_groups(0, depth - 1))
        values = gather_ranges(self.network.view_vector(), ranges)
        if last is None or not np.array_equal(last[1].view(np.int32), values.view(np.int32)):
            last = self._frozen[depth] = ranges, values, hashlib.sha256(values.data).digest()
        return last[2]


@dataclass(frozen=True)
class FrozenLayers:
    """The first layer groups of a network, with fixed values.

    All methods return the input of `FlatModule.forward_from` for `depth`; with depth 0 the images.
    Covariates pass by the layers and the cache.

    Attributes:
        values: hash of their values in the vector
    """

    cache: CachedFeatures
    depth: int
    values: bytes

    def compute(self, inputs: Tensor) -> Tensor:
        """Return the features of inputs [B, ...] that will not come again."""
        if not self.depth:
            return inputs
        images, covariates = split_covariates(inputs, self.cache.network.covariates)
        return attach_covariates(self._stack(self._run(images)), covariates)

    def look_up(self, inputs: Tensor) -> Tensor:
        """Return the features of inputs [B, ...], from the cache where they are in it."""
        if not (self.depth and self.cache.is_enabled):
            return self.compute(inputs)
        images, covariates = split_covariates(inputs, self.cache.network.covariates)
        keys = _hash_images(images)
        shape = tuple(images.shape[1:])
        features = self._stack(self._fetch(keys, shape, lambda rows: images[rows]))
        return attach_covariates(features, covariates)

    @torch.no_grad()
    def look_up_batch(self, inputs: Tensor) -> Tensor:
        """Return the features of inputs [B, ...] that always come together, such as probe images.

        They are computed as one batch in the network's present precision, and kept in memory only.
        """
        if not self.depth:
            return inputs
        network = self.cache.network
        memory = self.cache.memory
        key = self.depth, self.values, network.compute, inputs.shape, *_hash_images(inputs)
        if (features := memory.get(key)) is None:
            images, covariates = split_covariates(inputs, network.covariates)
            features = attach_covariates(
                network.forward_until(images, self.depth).cpu(), covariates
            )
            memory.put(key, features)
        return features.to(network.device, copy=True)  # the next layer may work in place

    def read(self, view: View, rows: Rows) -> Tensor:
        """Return the features of some rows of a view; a cached image is not even read."""
        covariates = view.cohort.get_covariates(rows)
        if not (self.depth and self.cache.is_enabled):
            return self.compute(attach_covariates(view.read(rows), covariates))
        keys = self.cache.list_keys(view)
        shape = (1, *view.cohort.pixels.shape[1:])
        wanted = [keys[row] for row in rows]
        features = self._stack(self._fetch(wanted, shape, lambda part: view.read(rows[part])))
        return attach_covariates(features, covariates)

    def prefetch(self, view: View) -> None:
        """Cache the features of a whole view if they fit, so that few batches are padded."""
        if not (self.depth and self.cache.is_enabled and len(view.cohort)):
            return
        shape = (1, *view.cohort.pixels.shape[1:])
        self.cache.open_disk(self, shape)
        size = self.cache.probe(self.depth, shape).nbytes + ENTRY_BYTES
        if size * len(view.cohort) <= self.cache.memory.budget:
            self._fetch(self.cache.list_keys(view), shape, lambda rows: view.read(np.array(rows)))

    def _fetch(
        self, keys: Sequence[bytes], shape: tuple[int, ...], read: Callable[[list[int]], Tensor]
    ) -> list[Tensor]:
        """Return the features for each key; `read` returns the inputs at positions of `keys`."""
        cache = self.cache
        prefix = (self.depth, self.values, shape)
        stored = ((key, cache.memory.get((prefix, key))) for key in keys)
        found = {key: features for key, features in stored if features is not None}
        missing = {key: row for row, key in enumerate(keys) if key not in found}
        if missing:
            new = self._load_or_compute(missing, shape, read)
            for key, features in new.items():
                cache.memory.put((prefix, key), features)
            found |= new
        return [found[key] for key in keys]

    def _load_or_compute(
        self, rows: dict[bytes, int], shape: tuple[int, ...], read: Callable[[list[int]], Tensor]
    ) -> dict[bytes, Tensor]:
        disk = self.cache.open_disk(self, shape)
        found = disk.load(rows.keys()) if disk else {}
        self.cache.stats.loaded += len(found)
        missing = [key for key in rows if key not in found]
        count = FILE_ROWS if len(shape) < 4 else 1
        for keys in (missing[start : start + count] for start in range(0, len(missing), count)):
            new = dict(zip(keys, self._run(read([rows[key] for key in keys])), strict=True))
            self.cache.stats.computed += len(new)
            if disk:
                disk.save(new)
            found |= new
        return found

    @torch.no_grad()
    def _run(self, inputs: Tensor) -> list[Tensor]:
        """Return the features of each input, on the CPU; the last batch is padded with copies."""
        network = self.cache.network
        features = list[Tensor]()
        size = _choose_batch(network, inputs)
        for part in torch.split(inputs, size):
            padded = part if len(part) == size else part[torch.arange(size) % len(part)]
            features += network.forward_until(padded, self.depth)[: len(part)].cpu().unbind()
        return features

    def _stack(self, features: list[Tensor]) -> Tensor:
        network = self.cache.network
        return network.order_memory(torch.stack(features).to(network.device))


def _choose_batch(network: FlatModule, inputs: Tensor) -> int:
    """Return the number of inputs that frozen layers see at once."""
    if inputs.dim() > 4:
        return 1
    side = getattr(network.module, "image_size", None)
    side = side if isinstance(side, int) else inputs.shape[-1]
    return 16 if side <= SMALL_IMAGE or network.device.type != "cpu" else 4


def _hash_images(inputs: Tensor) -> list[bytes]:
    images = np.ascontiguousarray(inputs.numpy(force=True))
    return [hashlib.sha256(image.data).digest() for image in images]
