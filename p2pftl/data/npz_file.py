"""Read the arrays of an untrusted .npz file, without ever loading a pickle."""

import math
import zipfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import numpy as np
import numpy.typing as npt
from numpy.lib import format as npy

from p2pftl.core import codes
from p2pftl.core.errors import DataError, P2pftlError
from p2pftl.data.archives import open_file

Array = npt.NDArray[Any]
MEMBER_CAP = 16 * 2**30  # bytes of one array; rows are streamed, never held together
COUNT_CAP = 5_000_000  # images in one array
_AGAIN = "download or copy the archive again"


def is_npz(path: Path) -> bool:
    """Return whether a file name ends in .npz."""
    return path.suffix.lower() == ".npz"


def read_array_shapes(path: Path, where: str) -> dict[str, tuple[int, ...]]:
    """Return the shape of each array of an .npz file, or raise the errors of `read_npz`."""
    return read_npz(path, where, _read_shapes)


def _read_shapes(archive: zipfile.ZipFile) -> dict[str, tuple[int, ...]]:
    shapes = {}
    for name in (name for name in archive.namelist() if name.endswith(".npy")):
        with archive.open(name) as stream:
            shapes[name.removesuffix(".npy")] = _read_header(stream)[0]
    return shapes


def _read_header(stream: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype[np.generic]]:
    readers = {(1, 0): npy.read_array_header_1_0, (2, 0): npy.read_array_header_2_0}
    return readers[npy.read_magic(stream)](stream)


def read_array(
    path: Path, name: str, where: str, allocate: Callable[..., Array] = np.zeros
) -> Array:
    """Read an array of an .npz file row by row, into the result of `allocate(shape, dtype)`.

    Booleans become uint8. The errors are those of `read_npz`, and E331.
    """

    def read(archive: zipfile.ZipFile) -> Array:
        with open_array(archive, name, where) as (stream, shape, dtype):
            array = allocate(shape, np.uint8 if dtype.kind == "b" else dtype.newbyteorder("="))
            for row in array.reshape(len(array), -1):
                row[:] = np.frombuffer(stream.read(row.nbytes), dtype)
        return array

    return read_npz(path, where, read)


def read_npz[Result](path: Path, where: str, read: Callable[[zipfile.ZipFile], Result]) -> Result:
    """Open an .npz file, and return what `read` makes of it.

    Raises:
        DataError: E301, E307, E308; E330 if it is damaged, also while it is read
    """
    try:
        with open_file(path, where, 4 * MEMBER_CAP) as file, zipfile.ZipFile(file) as archive:
            return read(archive)
    except P2pftlError:
        raise
    except Exception:  # each compression method raises different exception types
        problem = "the file is not an .npz archive, or is damaged"
    raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=_AGAIN)


@contextmanager
def open_array(
    archive: zipfile.ZipFile, name: str, where: str
) -> Iterator[tuple[IO[bytes], tuple[int, ...], np.dtype[np.generic]]]:
    """Open an array, check its header, and yield (stream of its bytes, shape, dtype)."""
    member = archive.getinfo(f"{name}.npy")
    # Reject zip bombs: an array above 64 MB may be compressed at most 500 times.
    if member.file_size > min(MEMBER_CAP, max(2**26, 500 * member.compress_size)):
        problem = (
            f"array {name} decompresses to {member.file_size >> 20} MB, which is not plausible"
        )
        raise DataError(codes.UNREADABLE_IMAGE, problem, where=where)
    with archive.open(member) as stream:
        shape, is_fortran, dtype = _read_header(stream)
        if dtype.hasobject:
            problem = f"array {name} holds Python objects, which are never loaded"
            raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix="store numbers")
        if stream.tell() + math.prod(shape) * dtype.itemsize > member.file_size:
            problem = f"array {name} is truncated"
            raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=_AGAIN)
        if is_fortran and len(shape) > 1:
            problem = f"array {name} is in Fortran order, which is not supported"
            fix = "convert the array with numpy.ascontiguousarray before saving"
            raise DataError(codes.INVALID_ARRAY_SHAPE, problem, where=where, fix=fix)
        yield stream, shape, dtype
