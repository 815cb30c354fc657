"""Keep a network from carrying anything over from one patient to the next.

Differential privacy clips each patient's contribution. That bounds a patient's influence only if
the other patients' contributions stay the same. A network that remembers its inputs, for example
in a running mean that it also updates in evaluation mode, would break the bound. Under privacy,
the network's state is therefore saved before each pass, and restored after it.

Every object is restored in place. A copy would not do, because hooks and lists of parameters still
refer to the original. State outside the network, such as a global variable, is not covered.
"""

import copy
import logging
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError

_SHARED_WITH_PROCESS = (type, ModuleType, FunctionType, MethodType, logging.Logger)


@contextmanager
def discard_state_changes(network: nn.Module) -> Iterator[None]:
    """Undo all changes to a network's attributes, buffers and parameters at the end of the block.

    Raises:
        ScenarioError: E167 if an attribute has a state that cannot be restored
    """
    with ExitStack() as undo:
        seen = set()
        pending: list[Any] = [network]
        while pending:
            value = pending.pop()
            if id(value) not in seen and not isinstance(value, _SHARED_WITH_PROCESS):
                seen.add(id(value))
                pending += _save_state(value, undo)
        yield


def _save_state(value: Any, undo: ExitStack) -> list[Any]:
    """Add the restoration of one object to `undo`, and return the objects that it refers to."""
    match value:
        case Tensor():
            undo.callback(_restore_tensor, value, value.data, value.data.clone())
        case np.ndarray() if value.flags.writeable:
            undo.callback(np.copyto, value, value.copy())
        case dict() | set():
            undo.callback(_refill, value, copy.copy(value))
            return [*value.values()] if isinstance(value, dict) else []
        case list() | deque():
            undo.callback(_refill, value, [*value])
            return [*value]
        case tuple():
            return [*value]
        case _ if hasattr(value, "__dict__"):
            return [vars(value)]
        case _:
            _check_is_plain_value(value)
    return []


def _restore_tensor(tensor: Tensor, storage: Tensor, saved: Tensor) -> None:
    # Read-only or expanded memory cannot be written to, but a comparison would wait for a GPU.
    is_writable = storage.layout != torch.strided or (storage.is_cuda and all(storage.stride()))
    if is_writable or not storage.equal(saved):
        storage.copy_(saved)
    tensor.data = storage


def _refill(container: Any, saved: Any) -> None:
    container.clear()
    if isinstance(container, dict | set):
        container.update(saved)
    else:
        container.extend(saved)


def _check_is_plain_value(value: object) -> None:
    """Raise E167 for an object with a hidden state, such as an iterator or a random generator."""
    with suppress(TypeError, RuntimeError, copy.Error):
        duplicate = copy.copy(value)
        if duplicate is value or np.all(duplicate == value):
            return
    raise ScenarioError(
        codes.DP_UNSUPPORTED_NETWORK,
        f"the network holds a {type(value).__name__}, whose state cannot be restored, so it could"
        " carry data from one patient to the next",
        where="privacy",
        fix="keep only tensors, modules and plain Python values in the network's attributes",
    )
