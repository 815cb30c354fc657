"""Lock a file against other processes, on a local or a network file system.

NFS grants an exclusive lock only on a file that is open for writing, and a shared lock only on one
that is open for reading. It does not pass the lock of a folder on to other machines. See "NFS
details" in https://man7.org/linux/man-pages/man2/flock.2.html.
"""

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.logs import notices

# NFS without its lock service, Lustre without the option `flock`, and some FUSE file systems
NO_LOCK_ERRNOS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOTSUP)


@contextmanager
def lock_file(
    path: Path, *, wait: bool = True, is_shared: bool = False, is_required: bool = False
) -> Iterator[int]:
    """Hold a lock within the `with` block, and yield the descriptor of its file.

    If the process dies, the lock ends with the last process that has inherited the descriptor.

    Args:
        path: the file, which is created if necessary. Its content is not changed.
        wait: whether to wait for a lock that is taken
        is_shared: whether other shared locks may be held at the same time
        is_required: whether a file system without locks is an error. Otherwise the user is warned,
            and the block runs unlocked.

    Raises:
        BlockingIOError: if the lock is taken and `wait` is false
        OSError: if the file cannot be opened for writing
        UsageError: E513 if the lock is required and the file system has none
    """
    operation = fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX
    descriptor = _open_lock_file(path)
    try:
        try:
            fcntl.flock(descriptor, operation if wait else operation | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno not in NO_LOCK_ERRNOS:
                raise
            if is_required:
                raise _make_error(path.parent) from None
            _warn_once(path.parent)
        yield descriptor
    finally:
        with suppress(OSError):  # closing alone would leave the lock with a forked process
            fcntl.flock(descriptor, fcntl.LOCK_UN)
        os.close(descriptor)


def _open_lock_file(path: Path) -> int:
    """Open the file. If root creates it, it goes to the folder's owner, who must lock it too."""
    flags = os.O_RDWR | os.O_CREAT
    try:
        descriptor = os.open(path, flags | os.O_EXCL, 0o666)
    except FileExistsError:  # this may be a link, whose target must keep its owner
        return os.open(path, flags, 0o666)
    with suppress(OSError):  # only root may give a file away
        os.fchown(descriptor, path.parent.stat().st_uid, -1)
    return descriptor


def _make_error(folder: Path) -> UsageError:
    problem = "the file system has no locks, so nothing keeps a second process out of this folder"
    fix = "use a local disk, or have the file system mounted with locks"
    return UsageError(codes.NO_FILE_LOCKS, problem, where=str(folder), fix=fix)


@cache
def _warn_once(folder: Path) -> None:
    notices.warning("note %s", _make_error(folder))
