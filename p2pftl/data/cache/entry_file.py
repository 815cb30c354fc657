"""Write and read one cache entry, which consists of a metadata header and raw arrays.

The file holds the length of the header (u32), the header (from `pack_state`, with a checksum), and
the arrays. Each array starts at a multiple of ALIGNMENT. The header holds the CRC-32 of each array.
"""

import math
import mmap
import os
import tempfile
import time
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import numpy.typing as npt

from p2pftl.core.errors import CheckpointError
from p2pftl.core.utils.state_codec import pack_state, unpack_state

Array = npt.NDArray[Any]

ALIGNMENT = 64  # bytes
MAPPED_FROM = 2**18  # bytes; smaller files are faster to read than to map
CLOCK_TICK = 0.02  # seconds; two writes within one tick can get the same change time
_LENGTH_BYTES = 4
# Inode and change time of each large entry when this process verified its checksums, by path.
_verified_versions: dict[str, tuple[int, int]] = {}


def pack_entry(head: Mapping[str, object], arrays: Mapping[str, Array]) -> list[bytes | memoryview]:
    """Serialise a cache entry into byte chunks, the first of which is the header."""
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


def unpack_entry_header(start: bytes | memoryview) -> dict[str, Any]:
    """Parse the header of a cache entry from the first chunk that `pack_entry` returns."""
    length = int.from_bytes(start[:_LENGTH_BYTES], "little")
    head: dict[str, Any] = unpack_state(start[_LENGTH_BYTES : _LENGTH_BYTES + length])
    return head


def read_entry_header(path: str) -> dict[str, Any] | None:
    """Read only the header of a cache entry, or return None if it is missing or damaged."""
    with suppress(OSError, CheckpointError, ValueError), open(path, "rb") as file:
        return _read_head(file)
    return None


def read_entry(path: str) -> tuple[dict[str, Any], dict[str, Array]] | None:
    """Read the header and the read-only arrays of a cache entry.

    Return None if the entry is missing or damaged. Many twins may read the same large entry, so a
    process verifies its checksums again only if the file has changed.
    """
    with suppress(OSError, CheckpointError, ValueError), open(path, "rb") as file:
        head = _read_head(file)
        if head["bytes"] < MAPPED_FROM:
            body = memoryview(file.read())
        else:
            body = memoryview(_map_file(file, mmap.ACCESS_READ))[file.tell() :]
        status = os.fstat(file.fileno())
        version = status.st_ino, status.st_ctime_ns
        age = time.time() - status.st_ctime
        is_verified = _verified_versions.get(path) == version
        arrays = {}
        for name, (dtype, shape, offset, checksum) in head["arrays"].items():
            arrays[name] = np.ndarray(shape, np.dtype(dtype), body, offset)
            content = body[offset : offset + arrays[name].nbytes]
            if not is_verified and zlib.crc32(content) != checksum:
                return None
        if head["bytes"] >= MAPPED_FROM and age > CLOCK_TICK:
            _verified_versions[path] = version
        return head, arrays
    return None


def create_temporary_memmap(
    shape: Sequence[int], dtype: npt.DTypeLike, folder: Path | None = None
) -> Array:
    """Return an array of zeros that is memory-mapped from an unnamed temporary file.

    Raises:
        OSError: there is not enough space in `folder`, by default the system's temporary folder
    """
    with tempfile.TemporaryFile(dir=folder) as file:
        # Reserve the space now. Otherwise a full disk would kill the process with SIGBUS.
        _reserve_disk_space(file, math.prod(shape) * np.dtype(dtype).itemsize)
        return np.ndarray(shape, dtype, _map_file(file, mmap.ACCESS_WRITE))


def _reserve_disk_space(file: BinaryIO, size: int) -> None:
    """Fill an empty file with `size` zero bytes that occupy space on the disk."""
    if hasattr(os, "posix_fallocate"):  # macOS lacks it
        os.posix_fallocate(file.fileno(), 0, size)
        return
    zeros = bytes(2**20)
    for start in range(0, size, len(zeros)):
        file.write(zeros[: size - start])
    file.flush()


def _map_file(file: BinaryIO, access: int) -> mmap.mmap:
    """Memory-map a whole file. The mapping stays valid after the file is closed or deleted."""
    # With a descriptor for each mapping, many volumes would reach the limit on open files.
    return mmap.mmap(file.fileno(), 0, access=access, trackfd=False)


def _read_head(file: BinaryIO) -> dict[str, Any]:
    """Read a cache entry's header, and leave the file positioned at the first array."""
    size = os.fstat(file.fileno()).st_size
    prefix = file.read(_LENGTH_BYTES)
    length = int.from_bytes(prefix, "little")
    length += -(_LENGTH_BYTES + length) % ALIGNMENT
    head = unpack_entry_header(prefix + file.read(min(length, size)))
    if size != _LENGTH_BYTES + length + head["bytes"]:
        raise ValueError("the cache entry is truncated")
    return head
