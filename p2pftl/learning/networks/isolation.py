"""Keep a network from carrying anything over from one patient to the next.

Differential privacy clips each patient's contribution. That bounds a patient's influence only if
the other patients' contributions stay the same. A network that remembers its inputs, for example
in a running mean that it also updates in evaluation mode, would break the bound. Under privacy,
each forward pass therefore works on a copy of the network's state, which is then discarded.

State outside the network, such as a global variable or a file, is not covered.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError

_REGISTRIES = frozenset(vars(nn.Module()))  # of every module's tensors, children and hooks


@contextmanager
def discard_state_changes(network: nn.Module) -> Iterator[None]:
    """Give a network copies of its attributes, buffers and parameters within the context.

    Gradients flow through the copies to the original parameters.

    Raises:
        ScenarioError: E167 if an attribute cannot be copied
    """
    modules = list(network.modules())
    originals = [vars(module) for module in modules]
    for module, state in zip(modules, _copy_states(modules), strict=True):
        module.__dict__ = state
    try:
        yield
    finally:
        for module, state in zip(modules, originals, strict=True):
            module.__dict__ = state


def _copy_states(modules: Sequence[nn.Module]) -> list[dict[str, Any]]:
    """Return a copy of each module's attributes, which still refers to the same modules."""
    # `deepcopy` looks objects up here first. On its own, it would copy the whole parameter vector
    # for a view into it, and refuse a tensor that has a gradient function.
    copies: dict[int, Any] = {id(module): module for module in modules}
    for module in modules:
        for value in (*module.buffers(recurse=False), *vars(module).values()):
            if isinstance(value, Tensor):
                copies[id(value)] = value.detach().clone()
        for value in module.parameters(recurse=False):
            copies[id(value)] = value.clone()
    return [
        {name: _copy_attribute(name, value, copies) for name, value in vars(module).items()}
        for module in modules
    ]


def _copy_attribute(name: str, value: Any, copies: dict[int, Any]) -> Any:
    if name in _REGISTRIES and isinstance(value, dict):  # hooks must stay the same objects
        return type(value)((key, copies.get(id(item), item)) for key, item in value.items())
    try:
        return copy.deepcopy(value, copies)
    except (TypeError, RuntimeError, copy.Error):
        raise ScenarioError(
            codes.DP_UNSUPPORTED_NETWORK,
            f"the network's attribute {name} cannot be copied, so it could carry data from one"
            " patient to the next",
            where="privacy",
            fix="remove the attribute, or give it a value that copy.deepcopy accepts",
        ) from None
