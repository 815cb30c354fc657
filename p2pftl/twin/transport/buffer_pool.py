"""Reuse the buffers of large payloads.

glibc maps each block above 32 MB anew, and the first write to new pages takes longer than to
encrypt them.
"""

import weakref
from collections import deque

import numpy as np
import numpy.typing as npt

MIN_POOLED_BYTES = 32 << 20


class BufferPool:
    """Pool of byte arrays; each is reused once nothing refers to it.

    Args:
        capacity: maximum number of unused buffers to keep
    """

    def __init__(self, capacity: int) -> None:
        self._free: deque[npt.NDArray[np.uint8]] = deque(maxlen=capacity)

    def allocate(self, size: int) -> npt.NDArray[np.uint8]:
        """Return an uninitialised array of `size` bytes."""
        if size < MIN_POOLED_BYTES:
            return np.empty(size, np.uint8)
        buffer = self._free.pop() if self._free else None
        if buffer is None or buffer.size < size:
            # Leave some headroom, because encrypted payloads are slightly longer.
            buffer = np.empty(size + size // 1024, np.uint8)
        # Through a memoryview, so that slices of the array keep it alive, and not just the buffer.
        array = np.frombuffer(buffer.data, np.uint8, size)
        weakref.finalize(array, self._free.append, buffer)
        return array
