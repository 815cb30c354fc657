"""Store the features of single images in memory, and on disk for later runs."""

import hashlib
from collections import OrderedDict
from collections.abc import Callable, Hashable, Mapping, Set
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import load, save
from torch import Tensor

from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.core.utils.cache_folder import translate_cache_errors

ENTRY_BYTES = 400  # Python's memory overhead for one tensor and its key


@dataclass
class CacheStats:
    """Usage counters of a feature cache.

    Attributes:
        computed: images that went through the frozen layers to be cached
        loaded: images whose features were read from disk
    """

    computed: int = 0
    loaded: int = 0
    memory_bytes: int = 0


class MemoryStore:
    """A least-recently-used (LRU) cache of tensors with a size limit in bytes.

    *Spare* tensors are those that are quickly made from the others. They never displace one.
    """

    def __init__(self, budget: int, stats: CacheStats) -> None:
        self.budget = budget
        self._stats = stats
        self._tensors: OrderedDict[Hashable, Tensor] = OrderedDict()
        self._spare: dict[Hashable, tuple[Tensor, Hashable]] = {}
        self._spare_bytes = 0

    def get(self, key: Hashable) -> Tensor | None:
        """Return the tensor stored under `key`, None if there is none."""
        tensor = self._tensors.get(key)
        if tensor is not None:
            self._tensors.move_to_end(key)
        return tensor

    def put(self, key: Hashable, tensor: Tensor) -> None:
        """Store a copy of a tensor under a new key."""
        self._tensors[key] = tensor.clone()  # a view would keep its whole batch alive
        self._stats.memory_bytes += tensor.nbytes + ENTRY_BYTES
        self._evict()

    def keep_spare(
        self, key: Hashable, size: int, make: Callable[[], Tensor | None], version: Hashable
    ) -> Tensor | None:
        """Return the spare tensor that `make` has made once, or None if there is no room for it.

        Args:
            size: bytes of the tensor
            version: a tensor of another version is replaced
        """
        if key in self._spare:
            if self._spare[key][1] == version:
                return self._spare[key][0]
            self._drop_spare(key)
        if not self._has_room(size) or (tensor := make()) is None:
            return None
        self._spare[key] = tensor, version
        self._spare_bytes += tensor.nbytes
        self._evict()
        return tensor

    def _drop_spare(self, key: Hashable) -> None:
        self._spare_bytes -= self._spare.pop(key)[0].nbytes

    def _has_room(self, size: int) -> bool:
        # In a fuller store, reading spare tensors would let those that they are made from age.
        return 2 * (self._stats.memory_bytes + size) <= self.budget

    def _evict(self) -> None:
        while self._spare and self._stats.memory_bytes + self._spare_bytes > self.budget:
            self._drop_spare(next(iter(self._spare)))
        while self._stats.memory_bytes > self.budget:
            self._stats.memory_bytes -= self._tensors.popitem(last=False)[1].nbytes + ENTRY_BYTES


class DiskStore:
    """A disk cache of features, keyed by image hash, in a folder that only its owner can read.

    A file is written once and named after its own hash. So processes need no lock, and a damaged
    file is recognised; it is deleted, and its features are computed again.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._index: dict[Path, list[bytes]] = {}

    def load(self, wanted: Set[bytes]) -> dict[bytes, Tensor]:
        """Return the cached features for the image hashes in `wanted`, omitting cache misses."""
        found: dict[bytes, Tensor] = {}
        for file in sorted(self._folder.glob("*.safetensors")):
            try:
                if any(key in wanted and key not in found for key in self._list_keys(file)):
                    rows = zip(self._index[file], _read_features(file), strict=True)
                    found |= {key: row for key, row in rows if key in wanted}
            except OSError, SafetensorError, ValueError:
                self._index.pop(file, None)
                with suppress(OSError):
                    file.unlink()
        return found

    def save(self, features: Mapping[bytes, Tensor]) -> None:
        """Write the features of some images as one file.

        Raises:
            DataError: E307 or E509 if the cache cannot be written
        """
        keys = torch.tensor([list(key) for key in features], dtype=torch.uint8)
        content = save({"keys": keys, "features": torch.stack([*features.values()]).contiguous()})
        file = self._folder / f"{hashlib.sha256(content).hexdigest()}.safetensors"
        cache = self._folder.parents[1]
        with translate_cache_errors(str(cache)):
            for folder in (cache, self._folder.parent, self._folder):
                make_private_folder(folder)
            write_atomically(file, content, mode=0o600)

    def _list_keys(self, file: Path) -> list[bytes]:
        if file not in self._index:
            with safe_open(file, "np") as opened:
                self._index[file] = [row.tobytes() for row in opened.get_tensor("keys")]
        return self._index[file]


def _read_features(file: Path) -> Tensor:
    content = file.read_bytes()
    if hashlib.sha256(content).hexdigest() != file.stem:
        raise ValueError("the feature cache file does not match its checksum")
    features: Tensor = load(content)["features"]
    return features
