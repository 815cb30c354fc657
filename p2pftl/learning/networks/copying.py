"""Copy a user's network."""

from __future__ import annotations

import copy
from collections import OrderedDict

from torch import Tensor, nn


def copy_module(module: nn.Module) -> nn.Module:
    """Return a deep copy of a module, also of one that `copy.deepcopy` refuses."""
    copies: dict[int, object] = {}
    for layer in module.modules():
        for member in vars(layer).values():
            # Each module has a dozen empty tables of hooks, which would take most of the time.
            if type(member) in (OrderedDict, dict, set) and not member:
                copies[id(member)] = type(member)()
            elif isinstance(member, Tensor) and not member.is_leaf:  # as `weight_norm` leaves one
                copies[id(member)] = member.detach().clone()
    return copy.deepcopy(module, copies)
