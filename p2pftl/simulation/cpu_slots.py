"""Limit how many processes on a machine compute at the same time.

Processes that take turns do not compete for the CPU caches. On two cores, eight actors training at
once take 20 % longer than eight taking turns. A slot is a file lock, which the operating system
releases if the process holding it dies. A process that frees a slot wakes the next through a pipe.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
from collections.abc import Iterator
from pathlib import Path

WAKE_UP_TIMEOUT = 0.5  # seconds; a process that dies frees its slot without waking the next


class CpuSlots:
    """A file-lock semaphore shared by all processes that use the same folder.

    Args:
        slots: how many processes may compute at the same time; 0: no limit
    """

    def __init__(self, folder: Path, slots: int) -> None:
        self._slots: list[int] = []  # open as long as this process lives
        with contextlib.suppress(OSError):  # not writable, e.g. another user's: no limit
            self._gate = os.open(folder / "turn", os.O_CREAT | os.O_RDWR | os.O_CLOEXEC)
            with contextlib.suppress(FileExistsError):
                os.mkfifo(folder / "turn-freed", 0o600)
            self._freed = os.open(folder / "turn-freed", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
            self._slots = [
                os.open(folder / f"turn-{slot}", os.O_CREAT | os.O_RDWR | os.O_CLOEXEC)
                for slot in range(slots)
            ]

    @contextlib.contextmanager
    def acquire(self) -> Iterator[None]:
        """Wait for a slot and hold it within the `with` block. Blocks must not be nested."""
        if not self._slots:
            yield
            return
        fcntl.flock(self._gate, fcntl.LOCK_EX)  # one process awaits a slot, the others queue here
        try:
            slot = self._wait_for_slot()
        finally:
            fcntl.flock(self._gate, fcntl.LOCK_UN)
        try:
            yield
        finally:
            fcntl.flock(slot, fcntl.LOCK_UN)
            with contextlib.suppress(BlockingIOError):  # a full pipe wakes the next process too
                os.write(self._freed, b".")

    def _wait_for_slot(self) -> int:
        while True:
            for slot in self._slots:
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(slot, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    return slot
            if select.select([self._freed], [], [], WAKE_UP_TIMEOUT)[0]:
                os.read(self._freed, 1 << 16)
