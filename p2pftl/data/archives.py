"""Read zip files as if they were folders.

A zip member has a path such as `studies/a.zip/series 1/1.dcm`. Nothing is extracted to disk,
because that would create a second copy of the patients' images.
"""

import io
import os
import re
import zipfile
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO, NamedTuple

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.files import (
    HIDDEN_PREFIXES,
    check_is_downloaded,
    check_regular_file,
    is_text_file,
    list_files,
    natural_sort_key,
    translate_os_error,
)
from p2pftl.data.findings import SkipReason

_FIX = "unpack the zip file, or copy it again"
_ENCRYPTED = 0x1  # general purpose flag, APPNOTE 4.4.4

_OTHER_ARCHIVE = re.compile(r"(?i).*(?<!\.nii)\.(zip|tar|t?gz|bz2|xz|7z|rar|iso)")
_PACKED = SkipReason(
    codes.UNREADABLE_IMAGE, "left out: archives that are nested or not in zip format; unpack them"
)


class _Directory(NamedTuple):
    """An open zip file with an index of its members.

    Attributes:
        members: zip entry of each file, by path
        below: all files under each folder path. The path of a file maps to that file alone.
    """

    zipped: zipfile.ZipFile
    members: dict[Path, zipfile.ZipInfo]
    below: dict[Path, list[Path]]


def find_archive(path: Path) -> Path | None:
    """Return the zip file that contains `path` or is `path` itself, or None."""
    if ".zip" not in str(path).lower():
        return None
    places = (path, *path.parents)
    return next((p for p in places if p.suffix.lower() == ".zip" and os.path.isfile(p)), None)


def expand_archives(paths: Iterable[Path]) -> list[Path]:
    """Replace each zip file, or folder inside a zip file, by the files that it contains.

    A path that cannot be expanded is kept, so that `open_file` can report the reason.
    """
    files: list[Path] = []
    for path in paths:
        members = [path]
        if archive := find_archive(path):
            with suppress(DataError):
                members = _open_archive(archive, "").below.get(path, members)
            members = sorted(members, key=lambda member: natural_sort_key(str(member)))
        files += members
    return files


def list_files_and_zip_members(root: str | Path, where: str = "") -> list[Path]:
    """List all files under `root` like `list_files`, treating zip files as folders."""
    folder = Path(os.path.normpath(Path(root).expanduser()))
    return expand_archives([folder] if find_archive(folder) else list_files(root, where))


def is_folder(path: Path) -> bool:
    """Return whether a path is a folder, a zip file, or a folder inside a zip file."""
    if (archive := find_archive(path)) is None:
        return os.path.isdir(path)
    with suppress(DataError):
        return _open_archive(archive, "").below.get(path, [path]) != [path]
    return False


def explain_unsupported_file(path: Path, reason: SkipReason) -> list[SkipReason]:
    """Return the reasons to report for skipping a file of an unsupported format.

    Tables and text files are skipped silently, so their list is empty.
    """
    if _OTHER_ARCHIVE.fullmatch(path.name):  # an archive can hold whole studies
        return [_PACKED]
    return [] if is_text_file(path) else [reason]


def open_file(path: Path, where: str, cap: int) -> BinaryIO:
    """Open a regular file, or a member of a zip file, of at most `cap` bytes for reading.

    Raises:
        DataError: E301, E307, E308; E315 if the file is too large; E330 for a bad zip file
    """
    too_large = DataError(
        codes.INVALID_IMAGE_SIZE, f"the file is larger than {cap >> 20} MB", where=where
    )
    if archive := find_archive(path):
        zipped, members, _ = _open_archive(archive, where)
        if path not in members:
            raise DataError(
                codes.DATA_NOT_FOUND, "no such file in the zip file", where=where, fix=_FIX
            )
        if members[path].file_size > cap:
            raise too_large
        content = _read_member(zipped, members[path], where)
        check_is_downloaded(content, where)
        return io.BytesIO(content)
    if check_regular_file(path, where) > cap:
        raise too_large
    try:
        return path.open("rb")
    except OSError as failure:
        problem = translate_os_error(failure, where)
    raise problem  # outside `except`, so that no file name is chained to it


def measure_file(path: Path) -> int:
    """Return the size in bytes of a file or zip member, or 0 if it is not accessible."""
    with suppress(OSError, KeyError, DataError):
        archive = find_archive(path)
        if archive and archive != path:
            return _open_archive(archive, "").members[path].file_size
        return path.stat().st_size
    return 0


def read_file_change_signature(path: Path) -> tuple[int, ...]:
    """Return the inode, size and timestamps of a file, for detecting changes.

    For a zip member they are those of the zip file. The tuple is empty if the file is not
    accessible.
    """
    with suppress(OSError):
        status = (find_archive(path) or path).stat()
        return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
    return ()


def _read_member(zipped: zipfile.ZipFile, member: zipfile.ZipInfo, where: str) -> bytes:
    if member.flag_bits & _ENCRYPTED:
        problem = "the zip file has a password"
        raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix="unpack it")
    # Each compression method raises different exception types.
    with suppress(Exception), zipped.open(member) as file:
        return file.read(member.file_size)
    problem = "the zip file is damaged, or uses an unsupported compression method"
    raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=_FIX)


def _open_archive(archive: Path, where: str) -> _Directory:
    with suppress(Exception):
        return _read_directory(archive, read_file_change_signature(archive), os.getpid())
    check_regular_file(archive, where)
    problem = "the zip file is damaged or cannot be read"
    raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=_FIX)


@lru_cache(maxsize=4)
def _read_directory(archive: Path, stamp: tuple[int, ...], process: int) -> _Directory:
    """Open a zip file and index its members.

    The result is cached, because the directory of a zip file can be long. `stamp` and `process` are
    only cache keys: a changed file is reopened, and a forked process gets a separate file position.
    """
    zipped = zipfile.ZipFile(archive)
    members: dict[Path, zipfile.ZipInfo] = {}
    below: dict[Path, list[Path]] = {archive: []}
    for number, member in enumerate(zipped.infolist()):
        # Accept Windows separators, and drop empty, "." and ".." components.
        parts = [p for p in member.filename.replace("\\", "/").split("/") if p.strip(".")]
        if not parts or any(part.startswith(HIDDEN_PREFIXES) for part in parts):
            continue
        path = archive.joinpath(*parts)
        if member.is_dir():
            below.setdefault(path, [])
        else:
            while path in members:  # exports without folders give many files one name
                path = path.with_name(f"{number} {path.name}")
            members[path] = member
            for place in (path, *path.parents[: len(parts)]):
                below.setdefault(place, []).append(path)
    return _Directory(zipped, members, below)
