"""Copy a user's network."""

import copy
import inspect
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from types import FunctionType, MethodType

from torch import Tensor, nn

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.plugins.fingerprints import is_library


def copy_module(module: nn.Module, views: Iterable[Tensor] = ()) -> nn.Module:
    """Return a deep copy of a module, also of one that `copy.deepcopy` refuses.

    Args:
        views: buffers that are parts of a larger tensor, which would else be copied whole
    """
    copies: dict[int, object] = {id(view): view.clone() for view in views}
    for layer in module.modules():
        for member in vars(layer).values():
            # Each module has a dozen empty tables of hooks, which would take most of the time.
            if type(member) in (OrderedDict, dict, set) and not member:
                copies[id(member)] = type(member)()
            elif isinstance(member, Tensor) and not member.is_leaf:  # as `weight_norm` leaves one
                copies[id(member)] = member.detach().clone()
    return copy.deepcopy(module, copies)


def copy_and_check(module: nn.Module) -> nn.Module:
    """Return a copy of a module that computes with its own parameters.

    A deep copy shares all functions with its original, and whatever those functions refer to.

    Raises:
        ScenarioError: E140 if a function of the copy refers to a part of the original
    """
    layers = [one for one in module.modules() if next(one.parameters(), None) is not None]
    originals = {id(part) for part in (*layers, *module.parameters())}
    copied = copy_module(module)
    for path, layer in copied.named_modules():
        members = dict(vars(layer))
        if not is_library(type(layer).__module__):
            members.setdefault("forward", type(layer).forward)
        for name, member in members.items():
            if not originals.isdisjoint(map(id, _list_references(member))):
                raise ScenarioError(
                    codes.USER_CODE_FAILED,
                    f"{path or 'network'}.{name} refers to the original network, so the gradients"
                    " would not reach a twin's copy of it",
                    where="model",
                    fix="reach the layers through `self` in a method; to compile, use"
                    " torch.compile(network), and not torch.compile(network.forward)",
                )
    return copied


def _list_references(member: object) -> Iterator[object]:
    """Yield what a function, or a container of functions, refers to through further functions."""
    parts = member.values() if isinstance(member, dict) else [member]
    pending = [*member] if isinstance(member, list | tuple) else [*parts]
    seen = {}  # holds the objects, so that none takes the id of an earlier one
    while pending:
        if id(value := pending.pop()) in seen:
            continue
        seen[id(value)] = value
        yield value
        if isinstance(value, MethodType):
            pending += value.__self__, value.__func__
        elif isinstance(value, partial):
            pending += value.func, *value.args, *value.keywords.values()
        elif isinstance(value, FunctionType):
            pending += value.__defaults__ or ()
            with suppress(ValueError):  # a variable of its closure has no value yet
                variables = inspect.getclosurevars(value)
                pending += variables.nonlocals.values()
                if not is_library(value.__globals__.get("__name__")):
                    pending += variables.globals.values()
