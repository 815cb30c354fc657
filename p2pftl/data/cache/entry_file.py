"""Write and read one entry of the cache: a head with facts, and raw arrays.

Format: length of the head (u32), head (`pack_state`, which has a checksum), and the arrays, each
at a multiple of ALIGNMENT. The head has the CRC-32 of each array.
"""

from __future__ import annotations

import math
import mmap
import os
import resource
import tempfile
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, UsageError
from p2pftl.core.utils.state_codec import pack_state, unpack_state

Array = npt.NDArray[Any]

ALIGNMENT = 64  # bytes
MAPPED_FROM = 2**18  # bytes; smaller files are faster to read than to map
_LENGTH_BYTES = 4
_SPARE_FILES = 16


def pack_entry(head: Mapping[str, object], arrays: Mapping[str, Array]) -> list[bytes | memoryview]:
    """Return the pieces of an entry; the first is what `unpack_head` reads."""
    body: list[bytes | memoryview] = []
    places = {}
    size = 0
    for name, array in arrays.items():
        raw = np.ascontiguousarray(array).reshape(-1).view(np.uint8).data
        places[name] = [array.dtype.str, list(array.shape), size, zlib.crc32(raw)]
        body += [raw, bytes(-len(raw) % ALIGNMENT)]
        size += len(raw) + len(body[-1])
    packed = b"".join(pack_state({**head, "arrays": places, "bytes": size}))
    start = len(packed).to_bytes(_LENGTH_BYTES, "little") + packed
    return [start + bytes(-len(start) % ALIGNMENT), *body]


def unpack_head(start: bytes | memoryview) -> dict[str, Any]:
    """Return the head in the first piece of `pack_entry`."""
    length = int.from_bytes(start[:_LENGTH_BYTES], "little")
    head: dict[str, Any] = unpack_state(start[_LENGTH_BYTES : _LENGTH_BYTES + length])
    return head


def read_head(path: str) -> dict[str, Any] | None:
    """Return the head of an entry without reading its arrays; None if it is missing or torn."""
    with suppress(OSError, CheckpointError, ValueError), open(path, "rb") as file:
        return _read_head(file)
    return None


def read_entry(path: str) -> tuple[dict[str, Any], dict[str, Array]] | None:
    """Return the head and the read-only arrays of an entry; None if it is missing or damaged."""
    with suppress(OSError, CheckpointError, ValueError), open(path, "rb") as file:
        head = _read_head(file)
        if head["bytes"] < MAPPED_FROM:
            body = memoryview(file.read())
        else:
            body = memoryview(_map_file(file, mmap.ACCESS_READ))[file.tell() :]
        arrays = {}
        for name, (dtype, shape, offset, checksum) in head["arrays"].items():
            arrays[name] = np.ndarray(shape, np.dtype(dtype), body, offset)
            if zlib.crc32(body[offset : offset + arrays[name].nbytes]) != checksum:
                return None
        return head, arrays
    return None


def map_temporary(shape: Sequence[int], dtype: npt.DTypeLike, folder: Path | None = None) -> Array:
    """Return zeros that are memory-mapped from a file without a name.

    Raises:
        OSError: there is no room in `folder`, by default that for temporary files
    """
    with tempfile.TemporaryFile(dir=folder) as file:
        # Without room reserved, a full disk would end the process by SIGBUS.
        os.posix_fallocate(file.fileno(), 0, math.prod(shape) * np.dtype(dtype).itemsize)
        return np.ndarray(shape, dtype, _map_file(file, mmap.ACCESS_WRITE))


def _map_file(file: BinaryIO, access: int) -> mmap.mmap:
    """Map a whole file. The mapping outlives the file, even if that is closed and deleted."""
    if file.fileno() > _allow_many_open_files() - _SPARE_FILES:  # the lowest free number is given
        problem = "each volume needs an open file, and too few are allowed"
        fix = "raise ulimit -Hn"
        raise UsageError(codes.FILE_NOT_ACCESSIBLE, problem, fix=fix)
    return mmap.mmap(file.fileno(), 0, access=access)


@cache
def _allow_many_open_files() -> int:
    """Lift the limit of open files and return it: each mapping holds one until Python 3.13."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def _read_head(file: BinaryIO) -> dict[str, Any]:
    """Read the head, and leave the file at the first array."""
    size = os.fstat(file.fileno()).st_size
    prefix = file.read(_LENGTH_BYTES)
    length = int.from_bytes(prefix, "little")
    length += -(_LENGTH_BYTES + length) % ALIGNMENT
    head = unpack_head(prefix + file.read(min(length, size)))
    if size != _LENGTH_BYTES + length + head["bytes"]:
        raise ValueError("the entry is cut short")
    return head
