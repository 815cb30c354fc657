"""Write files atomically, and create private folders."""

import errno
import os
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path


def make_private_folder(folder: Path) -> None:
    """Create a folder that only its owner can read. An existing folder is left unchanged.

    Use this for anything that may reveal patients: images, models, checkpoints and scanner logs.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)


def write_atomically(
    path: Path,
    data: bytes | memoryview | str | Iterable[bytes | memoryview],
    *,
    mode: int = 0o666,
    durable: bool = False,
) -> None:
    """Write a file so that a reader finds either the old content or the whole new one.

    Args:
        data: content, in one piece or in several; text is encoded as UTF-8
        mode: permissions of the file, before the umask is applied
        durable: whether to wait until data and name are on the disk, to survive a power failure

    Raises:
        OSError: if the file cannot be written; the old file is then unchanged, unless only the
            last step has failed, syncing the folder
    """
    # a hidden file with a random name, since several processes may write at the same time
    unfinished = path.with_name(f".{path.name}.{os.urandom(4).hex()}.part")
    if isinstance(data, str):
        data = data.encode()
    pieces = [data] if isinstance(data, bytes | memoryview) else data
    try:
        with open(unfinished, "xb", opener=partial(os.open, mode=mode)) as file:
            file.writelines(pieces)
            if durable:
                file.flush()
                os.fsync(file.fileno())
        unfinished.replace(path)
    except BaseException:
        with suppress(OSError):
            unfinished.unlink()
        raise
    if durable:
        sync_folder(path.parent)


def sync_folder(folder: Path) -> None:
    """Flush a folder's entries to disk with fsync, if the file system supports that."""
    try:
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as failure:
        # some network shares cannot sync a folder, and a drop box cannot be opened
        if failure.errno not in (errno.EINVAL, errno.ENOTSUP, errno.EACCES):
            raise


def remove_unfinished_files(folder: Path) -> None:
    """Delete the temporary files of interrupted atomic writes.

    No other process may be writing to the folder.
    """
    for path in folder.glob(".*.????????.part"):
        path.unlink(missing_ok=True)
