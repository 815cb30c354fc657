"""Store feature matrices in memory up to a limit, and in temporary files."""

from __future__ import annotations

import tempfile
from collections import OrderedDict
from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import numpy as np
import torch
from torch import Tensor

from p2pftl.learning.config import FeatureCache

_MEGABYTE = 1_000_000


@dataclass
class CacheStats:
    """Statistics of a feature store.

    Attributes:
        hits: matrices found in the store
        misses: matrices that had to be computed
        dropped: matrices deleted, or never stored, for lack of room
        memory_bytes: memory in use now, bytes
        disk_bytes: disk space in use now, bytes
    """

    hits: int = 0
    misses: int = 0
    dropped: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0


class FeatureStore:
    """Matrices by key, within a memory limit; the least recently used one is removed first.

    With `spill` a removed matrix goes to a file, as does one larger than the whole limit. Files are
    created without a name, so that nothing computed from patients' images outlives the process. A
    matrix that fits neither in memory nor on disk is not stored.

    Args:
        settings: memory limit, and whether to spill to disk
        folder: folder for the files, None for the system's folder for temporary files
    """

    def __init__(self, settings: FeatureCache, folder: Path | None) -> None:
        self.stats = CacheStats()
        self._budget = round(settings.memory * _MEGABYTE) if settings.cache else 0
        self._spills = settings.cache and settings.spill
        self._folder = folder
        self._memory: OrderedDict[Hashable, Tensor] = OrderedDict()  # least recently used first
        self._disk: dict[Hashable, Tensor] = {}

    @property
    def disabled(self) -> bool:
        """Whether the settings allow nothing to be stored."""
        return self._budget == 0 and not self._spills

    def get(self, key: Hashable) -> Tensor | None:
        """Return the matrix stored under `key`, None if there is none."""
        if key in self._memory:
            self._memory.move_to_end(key)
        matrix = self._memory.get(key, self._disk.get(key))
        self.stats.hits += matrix is not None
        return matrix

    def put(
        self, key: Hashable, parts: Iterator[Tensor], rows: int, row_bytes: int
    ) -> Tensor | None:
        """Store a matrix [rows, ...] and return it.

        Args:
            parts: blocks of its rows, in order
            row_bytes: bytes of one row

        Returns:
            The matrix, or None if there is no room for it; `parts` may then be unread.
        """
        self.stats.misses += 1
        size = rows * row_bytes
        if size <= self._budget:
            self._make_room(size)
            matrix = self._memory[key] = _concatenate_in_memory(parts, rows)
            self.stats.memory_bytes += matrix.nbytes
            return matrix
        written = self._write(key, parts, rows) if self._spills else None
        self.stats.dropped += written is None
        return written

    def drop(self, key: Hashable) -> None:
        """Delete the matrix stored under `key`, if there is one."""
        if key in self._memory:
            self.stats.memory_bytes -= self._memory.pop(key).nbytes
        if key in self._disk:
            self.stats.disk_bytes -= self._disk.pop(key).nbytes

    def _make_room(self, size: int) -> None:
        while self.stats.memory_bytes + size > self._budget:
            key, matrix = self._memory.popitem(last=False)
            self.stats.memory_bytes -= matrix.nbytes
            if not self._spills or self._write(key, iter((matrix,)), len(matrix)) is None:
                self.stats.dropped += 1

    def _write(self, key: Hashable, parts: Iterator[Tensor], rows: int) -> Tensor | None:
        """Store a matrix in a file, and return it; None if the disk is full."""
        try:
            matrix = self._disk[key] = _concatenate_on_disk(parts, rows, self._folder)
        except OSError:
            return None
        self.stats.disk_bytes += matrix.nbytes
        return matrix


def _concatenate_in_memory(parts: Iterator[Tensor], rows: int) -> Tensor:
    """Return the parts as one matrix; holds no more than the matrix and one part at a time."""
    first = next(parts)
    matrix = first.new_empty((rows, *first.shape[1:]))
    matrix[: len(first)] = first
    start = len(first)
    for part in parts:
        matrix[start : start + len(part)] = part
        start += len(part)
    return matrix


def _concatenate_on_disk(parts: Iterator[Tensor], rows: int, folder: Path | None) -> Tensor:
    """Return the parts as one matrix that is mapped from a file without a name.

    Raises:
        OSError: the disk is full or the folder cannot be written to
    """
    with tempfile.TemporaryFile(dir=folder) as file:
        for part in parts:
            dtype = part.dtype
            _append_to_file(file, part)
        file.flush()
        # mode "c", because torch warns of an array that cannot be written to
        return torch.from_numpy(np.memmap(file, np.uint8, "c")).view(dtype).view(rows, -1)


def _append_to_file(file: IO[bytes], part: Tensor) -> None:
    # Written, not mapped: a full disk is then an error here, not a signal that ends the process.
    file.write(part.cpu().contiguous().view(torch.uint8).numpy().data)
