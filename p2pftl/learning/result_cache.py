"""Test identical models once.

After an exact average, all twins hold the same model, and would each run it on the same test set.
The first twin stores its result under the hash of the model, and the others read it. Processes
share results through a folder. A result that is missing or damaged is computed again, so the cache
changes only the time that a run takes.
"""

import hashlib
from collections.abc import Callable, Hashable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from xxhash import xxh3_128_digest

from p2pftl.core.errors import CheckpointError
from p2pftl.core.params import Vector
from p2pftl.core.utils.file_lock import lock_file
from p2pftl.core.utils.state_codec import pack_state, unpack_state

if TYPE_CHECKING:
    from torch import Tensor


MAX_BYTES = 32_000_000  # for each process, in memory and again on disk
FILE_BYTES = 4096  # the least that a file takes on disk


class ResultCache:
    """The most recent test results of one simulated run.

    Args:
        folder: an empty, private folder for the run's processes, or None if there is one process
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder
        self._test_sets: dict[str, object] = {}
        self._entries: dict[str, bytes] = {}
        self._size = 0

    def add_test_set(self, name: str, cohort: object) -> None:
        """Register a cohort under a name that means the same data in every process."""
        self._test_sets[name] = cohort

    def test_once[T](
        self, kind: Hashable, vector: Vector, cohort: object, compute: Callable[[], T]
    ) -> T:
        """Return `compute()`, or the stored result of the same model on a registered cohort.

        Args:
            kind: everything else that the result depends on
        """
        name = next((name for name, one in self._test_sets.items() if one is cohort), None)
        if name is None:
            return compute()
        key = kind, name, hash_model(vector)
        with self._lock(key):
            result: T | None = self.get(key)
            if result is None:
                result = compute()
                self.put(key, result)
        return result

    def get(self, key: Hashable) -> Any:
        """Return a copy of the result under `key`, or None. Its arrays may be read-only."""
        name = _name_entry(key)
        with suppress(OSError, CheckpointError):
            if name in self._entries:
                return unpack_state(self._entries[name])
            if self._folder:
                return unpack_state((self._folder / name).read_bytes())
        return None

    def put(self, key: Hashable, result: object) -> None:
        """Store a result of plain values and arrays, and drop the oldest beyond `MAX_BYTES`."""
        name = _name_entry(key)
        if name in self._entries:
            return
        try:
            content = b"".join(pack_state(result))
        except TypeError:  # a custom task may return any object
            return
        while self._entries and self._size + len(content) > MAX_BYTES:
            self._drop(next(iter(self._entries)))
        self._entries[name] = content
        self._size += len(content) + FILE_BYTES
        if self._folder:
            with suppress(OSError):
                # In place, since the file is also the lock. The checksum exposes a partial write.
                (self._folder / name).write_bytes(content)

    def _drop(self, name: str) -> None:
        self._size -= len(self._entries.pop(name)) + FILE_BYTES
        if self._folder:
            with suppress(OSError):
                (self._folder / name).unlink()

    @contextmanager
    def _lock(self, key: Hashable) -> Iterator[None]:
        """Wait while another process computes the result. A process that dies frees its lock."""
        with ExitStack() as stack:
            if self._folder:
                with suppress(OSError):  # another machine of a cluster may not see the folder
                    stack.enter_context(lock_file(self._folder / _name_entry(key)))
            yield


@dataclass(frozen=True)
class Predictor:
    """An inference function that tells its device. Its outputs are on the device of its inputs.

    Attributes:
        predict_cohort: returns the outputs for a whole cohort on the CPU, using the images or
            features that the device has already; or None
    """

    predict: Callable[[Tensor], Tensor]
    device: str
    predict_cohort: Callable[[Any], Tensor] | None = field(default=None, kw_only=True)

    def __call__(self, inputs: Tensor) -> Tensor:
        return self.predict(inputs)


@dataclass(frozen=True)
class FinalPredictor(Predictor):
    """The inference function of a final model, with a cache for its prediction of each case.

    The scores, the picture and the interval at a twin's own site all need these predictions.

    Attributes:
        model: hash of the parameters
    """

    model: bytes
    results: ResultCache


def hash_model(vector: Vector) -> bytes:
    """Return a cache key for a model's parameters. The hash is fast, and not cryptographic."""
    return xxh3_128_digest(np.ascontiguousarray(vector).data)


def _name_entry(key: Hashable) -> str:
    return hashlib.sha256(repr(key).encode()).hexdigest()
