"""Move tensors to a GPU without waiting for it, and keep those there that are used again."""

import weakref
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

CPU = torch.device("cpu")
MAX_SHARE = 0.25  # of the free memory, for all that one process keeps
RESERVE = 0.5  # share of a card that stays free for training, however many processes use it


def upload(values: Tensor | npt.NDArray[Any], device: torch.device) -> Tensor:
    """Return `values` on `device`. On the CPU, the result shares their memory.

    A copy from ordinary memory would first wait for all work of the GPU. One from pinned memory
    joins its queue.
    """
    if device.type == "cpu":
        return values.cpu() if isinstance(values, Tensor) else torch.from_numpy(values)
    if isinstance(values, np.ndarray):
        dtype = torch.from_numpy(np.empty(0, values.dtype)).dtype
        pinned = torch.empty(values.shape, dtype=dtype, pin_memory=True)
        np.copyto(pinned.numpy(), values)  # torch takes no read-only array
    elif values.is_cpu:  # `pin_memory` would refuse an expanded tensor
        pinned = torch.empty_like(values, pin_memory=True).copy_(values)
    else:
        return values
    return pinned.to(device, non_blocking=True)


def download_vector(values: Tensor) -> npt.NDArray[np.float32]:
    """Return a copy of a flat float32 tensor, from any device."""
    # NumPy asks for huge pages, which a large model fills several times as fast.
    vector = np.empty(len(values), np.float32)
    torch.from_numpy(vector).copy_(values)
    return vector


@dataclass(frozen=True)
class _Entry:
    tensor: Tensor | None  # None if it did not fit
    version: Hashable


@dataclass
class DeviceMemory:
    """The tensors that stay on a GPU, each for as long as the object that it was made from lives.

    That object, the owner, must never change. What is kept affects only the speed of a run. The
    CPU keeps nothing, as it computes on the owners themselves.
    """

    device: torch.device
    _entries: dict[int, dict[Hashable, _Entry]] = field(default_factory=dict)

    def find(self, owner: object, name: Hashable) -> Tensor | None:
        """Return the tensor that is kept for `owner` under `name`, or None."""
        entry = self._entries.get(id(owner), {}).get(name)
        return entry.tensor if entry else None

    def keep(
        self,
        owner: object,
        name: Hashable,
        size: int,
        make: Callable[[], Tensor | None],
        version: Hashable = None,
    ) -> Tensor | None:
        """Return the tensor that `make` has made once, or None if there was no room for it.

        Args:
            size: bytes of the tensor
            version: a tensor of another version is replaced
        """
        if self.device.type == "cpu":
            return None
        if id(owner) not in self._entries:
            self._entries[id(owner)] = {}
            weakref.finalize(owner, self._entries.pop, id(owner))
        own = self._entries[id(owner)]
        if name not in own or own[name].version != version:
            own.pop(name, None)
            own[name] = _Entry(make() if self._has_room(size) else None, version)
        return own[name].tensor

    def _has_room(self, size: int) -> bool:
        free, total = torch.cuda.mem_get_info(self.device)
        # A copy, because the garbage collector may drop an owner at any time.
        entries = (entry for own in [*self._entries.values()] for entry in own.values())
        kept = sum(entry.tensor.nbytes for entry in entries if entry.tensor is not None)
        return kept + size <= MAX_SHARE * free and free - size >= RESERVE * total


@cache
def get_device_memory(device: torch.device) -> DeviceMemory:
    """Return what this process keeps on `device`, for all its twins and networks."""
    return DeviceMemory(device)
