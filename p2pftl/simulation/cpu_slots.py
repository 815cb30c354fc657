"""Limit how many processes on a machine compute at the same time.

Processes that take turns do not compete for the CPU caches. On two cores, eight actors training at
once take 20 % longer than eight taking turns. A slot is a file lock, which the operating system
releases if the process holding it dies. A process that frees a slot wakes the next through a pipe.
"""

import contextlib
import os
import select
from collections.abc import Iterator
from pathlib import Path

from p2pftl.core.utils.file_lock import lock_file

WAKE_UP_TIMEOUT = 0.5  # seconds; a process that dies frees its slot without waking the next


class CpuSlots:
    """A file-lock semaphore shared by all processes that use the same folder.

    Args:
        slots: how many processes may compute at the same time; 0: no limit
    """

    def __init__(self, folder: Path, slots: int) -> None:
        self._gate = folder / "turn"
        self._slots: list[Path] = []
        with contextlib.suppress(OSError):  # not writable, e.g. another user's: no limit
            with contextlib.suppress(FileExistsError):
                os.mkfifo(folder / "turn-freed", 0o600)
            self._freed = os.open(folder / "turn-freed", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
            self._slots = [folder / f"turn-{slot}" for slot in range(slots)]

    @contextlib.contextmanager
    def acquire(self) -> Iterator[None]:
        """Wait for a slot and hold it within the `with` block. Blocks must not be nested."""
        with contextlib.ExitStack() as stack:
            if self._slots:
                stack.callback(self._wake_next)  # after the slot is released
                # One process awaits a slot, and the others queue at the gate.
                # Without the folder, which a cleaner of /tmp may remove, there is no limit.
                with contextlib.suppress(FileNotFoundError), lock_file(self._gate):
                    self._wait_for_slot(stack)
            yield

    def _wait_for_slot(self, stack: contextlib.ExitStack) -> None:
        while True:
            for slot in self._slots:
                with contextlib.suppress(BlockingIOError):
                    stack.enter_context(lock_file(slot, wait=False))
                    return
            if select.select([self._freed], [], [], WAKE_UP_TIMEOUT)[0]:
                os.read(self._freed, 1 << 16)

    def _wake_next(self) -> None:
        with contextlib.suppress(BlockingIOError):  # a full pipe wakes the next process too
            os.write(self._freed, b".")
