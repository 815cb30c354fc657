"""Locate and create p2pftl's cache folder."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Literal

from p2pftl.core import codes
from p2pftl.core.errors import DISK_FULL_ERRNOS, DataError
from p2pftl.core.utils.atomic_write import make_private_folder

Part = Literal["decoded", "features", "synthetic"]
SITE_CACHE = "cache"  # a live site keeps its cache in this subfolder of the site folder
ORIGIN_FILE = "origin"  # in the folder of a decoded data set; holds its path


def get_cache_folder(chosen: str = "") -> Path:
    """Return the cache folder: `chosen` if set, else $P2PFTL_CACHE, else ~/.cache/p2pftl.

    A user without a home to write to, as in many containers, gets one in the temporary folder.
    """
    if folder := chosen or os.environ.get("P2PFTL_CACHE"):
        return Path(os.path.expanduser(folder)).absolute()
    home = os.path.expanduser("~")
    usual = Path(home, ".cache", "p2pftl").absolute()
    if os.path.isdir(usual) or (os.path.isdir(home) and os.access(home, os.W_OK)):
        return usual
    temporary = Path(tempfile.gettempdir(), f"p2pftl-cache-{os.geteuid()}")
    with suppress(OSError):
        make_private_folder(temporary)
        if temporary.lstat().st_uid == os.geteuid():  # anybody can have taken that name
            return temporary
    return usual


def make_cache_subfolder(part: Part, chosen: str = "") -> Path:
    """Create and return a subfolder of the cache that only its owner can read.

    Raises:
        OSError: it cannot be created, or belongs to another user
    """
    folder = get_cache_folder(chosen) / part
    make_private_folder(folder.parent)
    make_private_folder(folder)
    folder.chmod(0o700)  # a copy or a restored backup may have wider permissions
    return folder


@contextmanager
def translate_cache_errors(chosen: str = "", action: str = "written") -> Iterator[None]:
    """Raise DataError E509 (no space) or E307 if the cache cannot be used within the block."""
    try:
        yield
    except OSError as error:
        folder = get_cache_folder(chosen)
        is_full = error.errno in DISK_FULL_ERRNOS
        fix = (
            "free some space (see p2pftl cache)"
            if is_full
            else "make the cache a folder that this user owns"
        )
        raise DataError(
            codes.DISK_FULL if is_full else codes.PERMISSION_DENIED,
            f"the cache cannot be {action} ({os.strerror(error.errno or 0).lower()})",
            where=str(folder),
            fix=f"{fix}, or set P2PFTL_CACHE" if folder == get_cache_folder() else fix,
        ) from None
