"""Safe access to the files of a data folder, and resizing of images."""

import errno
import os
import re
import stat
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.cache_folder import get_cache_folder

HIDDEN_PREFIXES = (".", "__MACOSX")
LFS_POINTER = "the file is a Git LFS pointer, whose content was not downloaded"
POINTER_CAP = 1024  # bytes, by the specification of Git LFS
_STRAY_NAME = re.compile(r"(?i)thumbs\.db|desktop\.ini|.*\.(z?raw|raw\.gz)")
_TEXT_NAME = re.compile(
    r"(?i).*\.(csv|tsv|xls[xm]?|ods|txt|md|xml|json|ya?ml|format-\d+)|license|readme|\w+sums"
)


def describe_file_by_position(root: str | Path, number: int, of: int) -> str:
    """Describe a file by its position in the folder, as its name could identify a patient.

    `number` counts from 1 in natural path order.
    """
    return f"{root}: file {number} of {of} (sorted by path)"


def natural_sort_key(text: str) -> tuple[tuple[int, int, str], ...]:
    """Return a sort key that puts "case 2" before "case 10"."""
    return tuple(map(_make_part_key, filter(None, re.split(r"(\d+)", text))))


@lru_cache(maxsize=4096)  # names share most parts, and identical keys are compared faster
def _make_part_key(part: str) -> tuple[int, int, str]:
    return (0, int(part), "") if part.isdecimal() else (1, 0, part)


def list_files(root: str | Path, where: str = "") -> list[Path]:
    """List all files under `root` in natural sort order, except hidden files and the cache.

    Links are followed. Dead links, pipes and devices are listed too, so that each can be reported
    or skipped when `check_regular_file` rejects it.

    Args:
        where: description of `root` for error messages, if its path could identify a patient

    Raises:
        DataError: E301 (no such folder), E307 (not permitted), E308 (a folder that holds itself)
    """
    folder = Path(root).expanduser()
    where = where or str(root)
    try:
        if not stat.S_ISDIR(folder.stat().st_mode):
            raise DataError(
                codes.DATA_NOT_FOUND,
                "the path is not a folder",
                where=where,
                fix="give the folder that holds the files",
            )
    except OSError as failure:
        problem = translate_os_error(failure, where)
    else:
        start = len(os.path.join(folder, ""))
        files = _walk_folder(folder, where, set())
        return [*map(Path, sorted(files, key=lambda file: natural_sort_key(file[start:])))]
    raise problem


def _walk_folder(folder: str | Path, root: str, seen: set[tuple[int, int]]) -> Iterator[str]:
    problem: DataError | None = None
    entries: list[os.DirEntry[str]] = []
    try:
        status = os.stat(folder)
        with os.scandir(folder) as listing:
            entries = [entry for entry in listing if not entry.name.startswith(HIDDEN_PREFIXES)]
    except OSError as failure:
        problem = translate_os_error(failure, root)
    if problem:
        raise problem
    if (status.st_dev, status.st_ino) in seen:
        raise DataError(
            codes.NOT_A_REGULAR_FILE,
            "the same folder is reached twice, through a link, so its files would be read twice",
            where=root,
            fix="remove the link",
        )
    seen.add((status.st_dev, status.st_ino))
    for entry in entries:
        if not os.path.isdir(entry.path):
            yield entry.path
        elif os.path.realpath(entry.path) != os.path.realpath(get_cache_folder()):
            yield from _walk_folder(entry.path, root, seen)


def is_text_file(path: Path) -> bool:
    """Return whether the file name indicates a table or text file rather than an image."""
    return bool(_TEXT_NAME.fullmatch(path.name))


def is_stray_file(path: Path) -> bool:
    """Return whether a file is no case of its own: text, a thumbnail, or the voxels of a header."""
    return is_text_file(path) or bool(_STRAY_NAME.fullmatch(path.name))


def check_regular_file(path: Path, where: str) -> int:
    """Check that a path is a regular file, and return its size in bytes.

    Pipes and devices are rejected, because opening them could block.

    Raises:
        DataError: E301, E307 or E308; E330 for a Git LFS pointer
    """
    try:
        status = path.stat()
    except OSError as failure:
        problem = translate_os_error(failure, where)
        if problem.code == codes.DATA_NOT_FOUND and path.is_symlink():
            problem = DataError(
                codes.DATA_NOT_FOUND,
                "the path is a link to a file that does not exist",
                where=where,
                fix="remove the link",
            )
    else:
        if stat.S_ISREG(status.st_mode):
            if 0 < status.st_size < POINTER_CAP:
                with suppress(OSError):  # the reader reports it
                    check_is_downloaded(path.read_bytes(), where)
            return status.st_size
        problem = DataError(
            codes.NOT_A_REGULAR_FILE,
            "the path is a folder, pipe, socket or device; only files are read",
            where=where,
            fix="remove it, or give the path of a file",
        )
    raise problem


def check_is_downloaded(content: bytes, where: str) -> None:
    """Raise E330 if the content of a file is only the pointer that Git LFS leaves in its place."""
    if content.startswith(b"version https://git-lfs.github.com/spec/"):
        fix = "clone the data set's repository, and run `git lfs pull` in it"
        raise DataError(codes.UNREADABLE_IMAGE, LFS_POINTER, where=where, fix=fix)


def translate_os_error(failure: OSError, where: str) -> DataError:
    """Convert an OSError to a DataError, dropping the original message with its path."""
    too_long = failure.errno == errno.ENAMETOOLONG
    if too_long or isinstance(failure, FileNotFoundError | NotADirectoryError):
        problem = "no such file or folder"
        fix = "paths are relative to the scenario file"
        return DataError(codes.DATA_NOT_FOUND, problem, where=where, fix=fix)
    if isinstance(failure, PermissionError):
        problem = "permission denied"
        fix = "give this user read permission"
        return DataError(codes.PERMISSION_DENIED, problem, where=where, fix=fix)
    if failure.errno == errno.ELOOP:
        problem = "a symbolic link leads to itself"
        return DataError(codes.NOT_A_REGULAR_FILE, problem, where=where, fix="remove the link")
    name = errno.errorcode.get(failure.errno or 0, "unknown reason")
    return DataError(codes.PERMISSION_DENIED, f"the path cannot be read ({name})", where=where)


def resize_to_square(image: npt.NDArray[np.float32], size: int) -> npt.NDArray[np.float32]:
    """Resize an image to [size, size] float32 with antialiasing, stretched if need be."""
    return resize_image(image, size, size)


def resize_image(
    image: npt.NDArray[np.float32], rows: int, columns: int
) -> npt.NDArray[np.float32]:
    """Resize an image to [rows, columns] float32 with antialiasing.

    Blocks are averaged if the old sides are multiples of the new sides. Otherwise a bilinear
    filter is used.
    """
    from PIL import Image  # imported here, as most users of this module only list files

    height, width = image.shape
    if (height, width) == (rows, columns):
        return image
    if height % rows == 0 and width % columns == 0:
        resized = Image.fromarray(image).reduce((width // columns, height // rows))
    else:
        resized = Image.fromarray(image).resize((columns, rows), Image.Resampling.BILINEAR)
    return np.asarray(resized, np.float32)
