"""List and delete the contents of the cache."""

import os
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import get_args

from p2pftl.core.utils.cache_folder import (
    ORIGIN_FILE,
    Part,
    get_cache_folder,
    translate_cache_errors,
)

# Match only names that p2pftl creates: the cache may share its folder with an unrelated `features`
# folder.
_OWN_NAME = re.compile(r"[0-9a-f]{16,}|\.p2pftl-.*")


@dataclass(frozen=True)
class CacheItem:
    """Folders of the cache that are listed and deleted together.

    Attributes:
        origin: path of the source data set for decoded files, or "" in other cache sections
        size: bytes on the disk
        written: time of the last change, in seconds since 1970
    """

    part: str
    origin: str
    paths: tuple[Path, ...]
    size: int
    written: float


def list_cache(folder: str = "") -> list[CacheItem]:
    """List the cache's contents: one item per decoded data set or other kind of cached data.

    Args:
        folder: cache folder, or "" for the default from `get_cache_folder`

    Raises:
        DataError: E307 if the cache belongs to another user
    """
    groups: dict[tuple[str, str], list[Path]] = {}
    for part in get_args(Part):
        with translate_cache_errors(folder, "read"), suppress(FileNotFoundError):
            for path in sorted((get_cache_folder(folder) / part).iterdir()):
                if _OWN_NAME.fullmatch(path.name):
                    groups.setdefault((part, _read_origin(path)), []).append(path)
    items = []
    for (part, origin), paths in groups.items():
        files = [status for path in paths for status in _stat_files(path)]
        size = sum(status.st_blocks * 512 for status in files)
        written = max((status.st_mtime for status in files), default=0.0)
        items.append(CacheItem(part, origin, tuple(paths), size, written))
    return items


def delete_item(item: CacheItem, folder: str = "") -> None:
    """Delete a cache item returned by `list_cache`. A run that needs the item rebuilds it.

    Raises:
        DataError: E307 if permission is denied
    """
    for path in item.paths:
        with translate_cache_errors(folder, "cleared"), suppress(FileNotFoundError):
            if path.is_dir() and not path.is_symlink():
                # Rename the folder first, so that a concurrent run cannot add files to it.
                shutil.rmtree(path.rename(path.with_name(f".p2pftl-{os.urandom(8).hex()}")))
            else:
                path.unlink()


def _read_origin(path: Path) -> str:
    with suppress(OSError):
        return os.fsdecode((path / ORIGIN_FILE).read_bytes())
    return ""


def _stat_files(path: Path) -> Iterator[os.stat_result]:
    below = (os.path.join(place, name) for place, _, names in os.walk(path) for name in names)
    for file in (str(path), *below):
        with suppress(FileNotFoundError):  # a run may be writing
            yield os.lstat(file)
