"""Detect whether a user's function has changed its copy of a network."""

from collections.abc import Iterator
from types import BuiltinFunctionType, FunctionType, NoneType
from typing import Any

import torch
from torch import Tensor, nn

_PLAIN = (
    *(NoneType, bool, int, float, complex, str, bytes),
    *(type, FunctionType, BuiltinFunctionType, torch.dtype),
)


class NetworkOutline:
    """All that a network holds at one moment, apart from the values of its tensors.

    It reaches the same objects as a deep copy.
    """

    def __init__(self, network: nn.Module) -> None:
        self._parts: list[object] = []
        self._tensors: list[Tensor] = []
        seen = {}  # holds the objects, so that none takes the id of an earlier one
        pending: list[Any] = [network]
        while pending:
            value = pending.pop()
            if isinstance(value, _PLAIN):
                self._parts.append(value)
            elif id(value) not in seen:
                seen[id(value)] = value
                members = self._list_members(value)
                self._parts += type(value), len(members)
                pending += members

    def _list_members(self, value: Any) -> list[Any]:
        if isinstance(value, dict):
            return [*value, *value.values()] if value else []
        if isinstance(value, list | tuple | set):
            return [*value]
        if isinstance(value, nn.Module):
            return [vars(value)]
        if isinstance(value, Tensor):
            self._tensors.append(value)
            return [id(value), value.dtype, value.is_cpu, value.requires_grad, value.grad is None]
        try:
            recipe = value.__reduce_ex__(4)
        except TypeError, RuntimeError:
            self._parts.append(object())  # it equals nothing, so a hidden state counts as changed
            return []
        return [[*part] if isinstance(part, Iterator) else part for part in recipe]

    def is_unchanged(self, network: nn.Module, original: nn.Module) -> bool:
        """Return whether the network still has this outline, and the values of its `original`."""
        sources = NetworkOutline(original)._tensors
        return (
            NetworkOutline(network)._parts == self._parts
            and len(sources) == len(self._tensors)
            and all(
                own.layout == torch.strided and own.equal(source.to(own))
                for own, source in zip(self._tensors, sources, strict=True)
            )
        )
