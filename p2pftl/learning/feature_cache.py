"""Cache the output of frozen layers instead of computing it again.

The cache key of an image is a hash of its pixels. A network's output for an image depends on the
batch size, because torch chooses its kernels by size. It does not depend on the other images in the
batch or on the image's position. Frozen layers therefore always run on batches of one fixed size,
padded if necessary, and a cached feature equals a newly computed one bit for bit. The cache affects
only the speed of a run, never its results.

Differential privacy must also hold for a network that mixes the images of a batch, as `x / x.max()`
does. A private network therefore runs on one image at a time, and has a disk cache of its own.
"""

import hashlib
import weakref
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pftl.core.params import Ranges
from p2pftl.core.utils.progress import track_activity, track_items
from p2pftl.data.cohort import Cohort
from p2pftl.learning.augmentation import ShiftsAndFlips, rescan_at_random
from p2pftl.learning.config import FeatureCache
from p2pftl.learning.device_images import StoredBatch, join_parts
from p2pftl.learning.device_memory import CPU, get_device_memory, upload
from p2pftl.learning.feature_store import ENTRY_BYTES, CacheStats, DiskStore, MemoryStore
from p2pftl.learning.interfaces import Batch, PendingBatch
from p2pftl.learning.networks.covariates import attach_covariates, split_covariates
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.networks.structure import GroupedNetwork
from p2pftl.learning.networks.trial import draw_noise
from p2pftl.learning.torch_setup import use_threads
from p2pftl.learning.training_loop import use_isolated_random_state

Rows = npt.NDArray[np.int64]

TINY_IMAGE = 32  # pixels; the overhead of each call to a layer outweighs its arithmetic
SMALL_IMAGE = 128  # pixels; larger images use a core well in small batches
FILE_ROWS = 128  # maximum number of images per cache file
HEAD_ROWS = 4096  # feature vectors that a head takes at once
_MEGABYTE = 1_000_000


@dataclass(frozen=True)
class AugmentedView:
    """The images of a cohort, either unchanged or with one fixed augmentation.

    Attributes:
        moves: shift and flip of each image
        name: distinguishes this view from the cohort's other views
        scanners: the seed of each image's random rescan, or empty for no rescan
    """

    cohort: Cohort
    moves: ShiftsAndFlips | None = None
    name: Hashable = None
    scanners: Sequence[bytes] = ()

    def __len__(self) -> int:
        return len(self.cohort)

    def read_batch(self, rows: Rows, device: torch.device, targets: object = None) -> PendingBatch:
        """Do the work of `read_images` that needs the CPU."""
        moves = self.moves and self.moves.select_rows(rows)
        if not self.scanners:
            return StoredBatch.read(self.cohort, rows, device, moves, targets)
        images = StoredBatch.read(self.cohort, rows, CPU, moves).finish(CPU).inputs.numpy()
        images = rescan_at_random(images, [self.scanners[row] for row in rows])
        return Batch(torch.from_numpy(images), targets)

    def read_images(self, rows: Rows, device: torch.device = CPU) -> Tensor:
        """Return images [B, 1, ...] on `device`, float32 in [0, 1]."""
        return upload(self.read_batch(rows, device).finish(device).inputs, device)


class CachedFeatures:
    """A cache of one network's frozen-layer outputs, shared by the twins in a process.

    Args:
        folder: folder of the disk cache, or None to disable it. Only the input of the head is
            stored there, and only while the backbone has the values that it has now.
        code: identifies the code and the settings that build the network
    """

    def __init__(
        self,
        network: FlatModule,
        settings: FeatureCache,
        folder: Path | None = None,
        code: str = "",
    ) -> None:
        self.network = network
        self.stats = CacheStats()
        budget = round(settings.memory * _MEGABYTE) if settings.cache else 0
        self.memory = MemoryStore(budget, self.stats)
        self._folder = folder
        self._code = code
        self._frozen: dict[int, tuple[Ranges, Tensor, bytes]] = {}
        self._image_keys: dict[Hashable, list[bytes]] = {}
        self._view_keys: dict[Hashable, bytes] = {}
        self._probes: dict[Hashable, Tensor] = {}
        self._disks: dict[Hashable, DiskStore] = {}
        head = network.layout.depth - 1
        self._initial = (head, self._hash_frozen_values(head)) if self._folder else None

    def wrap_frozen_layers(self, groups: int) -> FrozenLayers:
        """Wrap up to `groups` leading layer groups as a frozen, cached feature extractor.

        Fewer groups are used if the network cannot be cut at that point. They must stay in
        evaluation mode and unchanged while the result is in use.
        """
        depth = self.network.round_to_layer_boundary(groups)
        values = self._hash_frozen_values(depth) if depth and self.is_enabled else b""
        return FrozenLayers(self, depth, values)

    @property
    def is_enabled(self) -> bool:
        """Whether features may be cached, in memory or on disk."""
        return bool(self.memory.budget or self._folder)

    def list_keys(self, view: AugmentedView) -> list[bytes]:
        """Return the cache key (a pixel hash) of each image in `view`."""
        key = id(view.cohort), view.name
        if key not in self._image_keys:
            rows = np.arange(len(view.cohort))
            parts = (view.read_images(rows[part]) for part in view.cohort.split_for_inference())
            self._image_keys[key] = [digest for part in parts for digest in _hash_images(part)]
            weakref.finalize(view.cohort, self._image_keys.pop, key, None)
        return self._image_keys[key]

    def name_view(self, view: AugmentedView) -> bytes:
        """Return one cache key for all images of `view`."""
        key = id(view.cohort), view.name
        if key not in self._view_keys:
            parts = repr(view.cohort.input_shape).encode(), *self.list_keys(view)
            self._view_keys[key] = hashlib.sha256(b"".join(parts)).digest()
            weakref.finalize(view.cohort, self._view_keys.pop, key, None)
        return self._view_keys[key]

    def rescan_view(self, view: AugmentedView) -> AugmentedView:
        """Return a view with one random rescan of each image of `view`.

        Only an image's own pixels seed its rescan. Two versions of a site's statistics therefore
        differ only by the images that came or went, which `min_patients` relies on.
        """
        return replace(view, name=("rescan", view.name), scanners=self.list_keys(view))

    @torch.no_grad()
    def compute_example_features(self, depth: int, shape: tuple[int, ...]) -> Tensor:
        """Return example features, computed once by running the first layers on a noise image."""
        if (depth, shape) not in self._probes:
            noise = draw_noise(torch.empty(1, *shape))
            self._probes[depth, shape] = self.network.forward_until(noise, depth)[0].cpu()
        return self._probes[depth, shape]

    def open_disk_cache(self, layers: FrozenLayers, shape: tuple[int, ...]) -> DiskStore | None:
        """Return the disk cache for an input shape, or None if these features are not stored."""
        if self._folder is None or (layers.depth, layers.values) != self._initial:
            return None
        if shape not in self._disks:
            # The output for noise reveals changes that `code` misses, such as other library
            # versions or another processor.
            with torch.no_grad():
                noise = draw_noise(torch.empty(1, *shape))
                probe = self.network.forward_until(noise, layers.depth).float().cpu()
            self._probes.setdefault((layers.depth, shape), probe[0])
            batch = (_choose_batch(self.network, noise), *shape)
            # Methods differ in TensorFloat-32, but share their features on a CPU, which lacks it.
            math = None if self.network.device.type == "cpu" else self.network.math
            settings = self.network.compute, self.network.is_private, math
            facts = f"{batch} {settings} {torch.__version__} {self._code}".encode()
            parts = (self.network.constants_digest, layers.values, probe.numpy().tobytes(), facts)
            name = hashlib.sha256(b"".join(parts)).hexdigest()[:32]
            self._disks[shape] = DiskStore(self._folder / name)
        return self._disks[shape]

    def _hash_frozen_values(self, depth: int) -> bytes:
        """Return a hash of the parameters of the first `depth` layer groups.

        The parameters rarely change, so they are first compared with those of the previous call,
        which is much faster than hashing.
        """
        layout = self.network.layout
        last = self._frozen.get(depth)
        ranges = last[0] if last else layout.ranges(layout.names_in_groups(0, depth - 1))
        if last and not ranges:
            return last[2]
        flat = self.network.collect_values().view(torch.int32)
        values = torch.cat([flat[:0], *(flat[start:stop] for start, stop in ranges)])
        if last is None or not last[1].equal(values):
            digest = hashlib.sha256(values.numpy(force=True).data).digest()
            last = self._frozen[depth] = ranges, values, digest
        return last[2]


@dataclass(frozen=True)
class FrozenLayers:
    """The frozen leading layer groups of a network, used as a cached feature extractor.

    The features are the input of `FlatModule.forward_from` at `depth`. At depth 0 they are the
    images themselves. Covariates bypass the layers and the cache.

    Attributes:
        values: hash of the frozen parameters
    """

    cache: CachedFeatures
    depth: int
    values: bytes

    def compute_features(self, inputs: Tensor) -> Tensor:
        """Compute the features of inputs [B, ...] without caching them."""
        if not self.depth:
            return inputs
        images, covariates = split_covariates(inputs, self.cache.network.covariates)
        # Stacked as cached features are, because the strides can select another kernel.
        return attach_covariates(self._stack([*self._run(images)]), covariates)

    def get_or_compute_features(self, inputs: Tensor) -> Tensor:
        """Return the features of inputs [B, ...], computing only those that are not cached."""
        if not (self.depth and self.cache.is_enabled):
            return self.compute_features(inputs)
        images, covariates = split_covariates(inputs, self.cache.network.covariates)
        keys = _hash_images(images)
        shape = tuple(images.shape[1:])
        features = self._stack(self._fetch(keys, shape, lambda rows: images[rows]))
        return attach_covariates(features, covariates)

    @torch.no_grad()
    def look_up_batch(self, inputs: Tensor) -> Tensor:
        """Return the features of a fixed batch [B, ...], cached under one key for the batch.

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

    def read_features(self, view: AugmentedView, rows: Rows) -> Tensor:
        """Return the features of the images at `rows`, loading only uncached images."""
        network = self.cache.network
        covariates = view.cohort.get_covariates(rows)
        if not (self.depth and self.cache.is_enabled):
            images = view.read_images(rows, network.device)
            return self.compute_features(attach_covariates(images, covariates))
        if (kept := self._keep_joined(view)) is not None:
            features = kept.index_select(0, upload(rows, network.device))
            return attach_covariates(network.apply_memory_format(features), covariates)
        keys = self.cache.list_keys(view)
        shape = view.cohort.input_shape
        wanted = [keys[row] for row in rows]
        features = self._stack(
            self._fetch(wanted, shape, lambda part: view.read_images(rows[part], network.device))
        )
        return attach_covariates(features, covariates)

    def read_vectors(self, view: AugmentedView, rows: Rows | slice) -> Tensor:
        """Return the head's inputs [N, width] in float32 on the CPU. They must not be changed."""
        if (kept := self._keep_joined(view)) is not None and not self.cache.network.covariates:
            return kept[rows].float()
        parts = _split_rows(np.arange(len(view))[rows], view.cohort.inference_batch)
        self.prefetch(view)
        return torch.cat([self.read_features(view, part).float() for part in parts])

    def iterate_features(self, view: AugmentedView, batches: Iterable[Rows]) -> Iterator[Tensor]:
        """Yield the features of each batch of rows, with one cache lookup for each image.

        Args:
            batches: if empty, all rows in order. A batch of vectors is large, because a head takes
                longer to call than to compute.
        """
        rows = np.arange(len(view))
        size = view.cohort.inference_batch
        is_joined = not batches and len(view) > size and self._gives_vectors(view)
        batches = batches or _split_rows(rows, HEAD_ROWS if is_joined else size)
        prefetched = self.prefetch(view)
        for rows in track_items("evaluating batches", list(batches)):
            if prefetched:
                features = self._stack([prefetched[row] for row in rows.tolist()])
                yield attach_covariates(features, view.cohort.get_covariates(rows))
            elif is_joined and self._keep_joined(view) is None:  # so many images may not fit
                yield torch.cat([self.read_features(view, one) for one in _split_rows(rows, size)])
            else:
                yield self.read_features(view, rows)

    def prefetch(self, view: AugmentedView) -> list[Tensor]:
        """Cache the features of all images in `view`, if they fit.

        Returns:
            The features, or [] if they do not fit or are kept as one tensor.
        """
        if not (self.depth and self.cache.is_enabled and len(view.cohort)):
            return []
        return self._fetch_all(view) if self._keep_joined(view) is None else []

    def _gives_vectors(self, view: AugmentedView) -> bool:
        """Return whether each image's features are one vector, and only the head follows."""
        is_before_head = 0 < self.depth == self.cache.network.layout.depth - 1
        return is_before_head and self._probe(view).dim() == 1

    def _keep_joined(self, view: AugmentedView) -> Tensor | None:
        """Return the features [N, ...] of a view as one tensor, or None if they are not kept so.

        A GPU keeps all that fit. The CPU keeps vectors, whose single lookups would cost more than
        the head's arithmetic.
        """
        cache = self.cache
        device = cache.network.device
        if not cache.is_enabled:
            return None

        def join() -> Tensor | None:
            if not (features := self._fetch_all(view)):
                return None
            return join_parts(view.cohort, lambda rows: self._stack([features[k] for k in rows]))

        size = len(view) * self._probe(view).nbytes
        if device.type != "cpu":
            name = cache, self.depth, view.name
            return get_device_memory(device).keep(view.cohort, name, size, join, self.values)
        if not self._gives_vectors(view):
            return None
        return cache.memory.keep_spare(cache.name_view(view), size, join, self.values)

    def _probe(self, view: AugmentedView) -> Tensor:
        """Return features like those of one image of the view."""
        shape = view.cohort.input_shape
        self.cache.open_disk_cache(self, shape)
        return self.cache.compute_example_features(self.depth, shape)

    def _fetch_all(self, view: AugmentedView) -> list[Tensor]:
        if (self._probe(view).nbytes + ENTRY_BYTES) * len(view) > self.cache.memory.budget:
            return []
        device = self.cache.network.device
        keys = self.cache.list_keys(view)
        shape = view.cohort.input_shape
        return self._fetch(keys, shape, lambda rows: view.read_images(np.array(rows), device))

    def _fetch(
        self, keys: Sequence[bytes], shape: tuple[int, ...], read: Callable[[list[int]], Tensor]
    ) -> list[Tensor]:
        """Return the features for each cache key, from memory, from disk or newly computed.

        `read` loads the inputs at the given positions of `keys`.
        """
        cache = self.cache
        prefix = (self.depth, self.values, shape)
        stored = [cache.memory.get((prefix, key)) for key in keys]
        missing = {keys[row]: row for row, features in enumerate(stored) if features is None}
        new = self._load_or_compute(missing, shape, read) if missing else {}
        for key, features in new.items():
            cache.memory.put((prefix, key), features)
        return [new[keys[row]] if one is None else one for row, one in enumerate(stored)]

    def _load_or_compute(
        self, rows: dict[bytes, int], shape: tuple[int, ...], read: Callable[[list[int]], Tensor]
    ) -> dict[bytes, Tensor]:
        disk = self.cache.open_disk_cache(self, shape)
        found = disk.load(rows.keys()) if disk else {}
        self.cache.stats.loaded += len(found)
        missing = [key for key in rows if key not in found]
        # Volumes are computed and stored one at a time.
        count = FILE_ROWS if len(shape) < 4 else 1
        with track_activity("extracting features") as activity:
            activity.update(0, len(missing))
            for keys in (missing[start : start + count] for start in range(0, len(missing), count)):
                features = self._run(read([rows[key] for key in keys]), activity.advance).cpu()
                new = dict(zip(keys, features.unbind(), strict=True))
                self.cache.stats.computed += len(new)
                if disk:
                    disk.save(new)
                found |= new
        return found

    @torch.no_grad()
    def _run(self, inputs: Tensor, count_images: Callable[[int], None] = lambda _: None) -> Tensor:
        """Run the frozen layers in padded, fixed-size batches, on the network's device."""
        network = self.cache.network
        features = list[Tensor]()
        size = _choose_batch(network, inputs)
        # Threads change the rounding of some layers, and any later caller may get these features.
        with use_threads(network.compute.threads):
            for part in torch.split(inputs, 1 if network.is_private else size):
                padded = part if len(part) == size else _repeat_rows(part, size)
                # Random numbers must not depend on how many were drawn for earlier images.
                with use_isolated_random_state(network.device, 0):
                    outputs = network.forward_until(padded, self.depth)
                features.append(outputs[: len(part)])
                count_images(len(part))
        return torch.cat(features)

    def _stack(self, features: list[Tensor]) -> Tensor:
        network = self.cache.network
        return network.apply_memory_format(upload(torch.stack(features), network.device))


def _choose_batch(network: FlatModule, inputs: Tensor) -> int:
    """Return the fixed batch size for running frozen layers on these inputs."""
    if inputs.dim() > 4:
        return 1
    if network.is_private:  # a user's network gets the image twice, as `squeeze()` would drop a 1
        return 1 if isinstance(network.module, GroupedNetwork) else 2
    side = getattr(network.module, "image_size", None)
    side = side if isinstance(side, int) else inputs.shape[-1]
    if side <= TINY_IMAGE:
        return 32
    return 16 if side <= SMALL_IMAGE or network.device.type != "cpu" else 4


def _split_rows(rows: Rows, size: int) -> list[Rows]:
    return [rows[start : start + size] for start in range(0, len(rows), size)]


def _repeat_rows(inputs: Tensor, count: int) -> Tensor:
    return inputs[torch.arange(count, device=inputs.device) % len(inputs)]


def _hash_images(inputs: Tensor) -> list[bytes]:
    images = np.ascontiguousarray(inputs.numpy(force=True))
    return [hashlib.sha256(image.data).digest() for image in images]
