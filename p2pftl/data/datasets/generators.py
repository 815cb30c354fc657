"""Seed the random number generators that a user's code draws from.

torchvision's transforms use torch's global generator, and other code those of NumPy or Python.
MONAI and Albumentations keep a generator in each transform. Those are found by following the
attributes of the dataset, so no library needs to be known here.
"""

import random  # noqa: TID251 (the user's code draws from it)
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch

from p2pftl.core.utils.random_states import preserve_random_states
from p2pftl.core.utils.rng import derive_seed

Generators = Mapping[str, Any]
"""Random number generators by a name that is the same in every process."""

GLOBAL_GENERATORS: Generators = {
    "torch": torch.default_generator,
    "numpy": np.random,
    "python": random,
}
_GENERATOR_TYPES = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_LEAF_TYPES = (str, bytes, int, float, np.ndarray, np.generic, torch.Tensor, ModuleType)


def find_generators(owner: object, name: str) -> Generators:
    """Return the generators that an object holds at any depth, by their path from `name`."""
    found = {}
    visited = set()
    pending = deque([(name, owner)])
    while pending:
        path, value = pending.popleft()
        if id(value) in visited:
            continue
        visited.add(id(value))
        if isinstance(value, _GENERATOR_TYPES):
            found[path] = value
        else:
            parts = (pair for pair in _list_parts(value) if not isinstance(pair[1], _LEAF_TYPES))
            pending += ((f"{path}.{key}", part) for key, part in parts)
    return found


def _list_parts(value: Any) -> Iterable[tuple[object, object]]:
    """List the values that an object holds, each with a key."""
    match value:
        case dict():
            return enumerate(value.values())
        case list() | tuple():
            return enumerate(value)
        case partial():
            return enumerate((value.func, value.args, value.keywords))
        case MethodType():
            return enumerate((value.__self__, value.__func__))
        case FunctionType():
            used = [value.__globals__.get(name) for name in value.__code__.co_names]
            # Following a function's calls into other modules would search whole libraries.
            own = [one for one in used if not _is_foreign_function(one, value)]
            return enumerate([*own, *(cell.cell_contents for cell in value.__closure__ or ())])
        case type():
            return [
                (key, part)
                for base in value.__mro__
                if base.__module__ not in ("builtins", "typing")  # they are large, and hold none
                for key, part in vars(base).items()
                if key in ("__getitem__", "__call__") or isinstance(part, _GENERATOR_TYPES)
            ]
    return [*sorted(getattr(value, "__dict__", {}).items()), ("class", type(value))]


def _is_foreign_function(value: object, caller: FunctionType) -> bool:
    return isinstance(value, FunctionType) and value.__module__ != caller.__module__


def seed_generators(generators: Generators, seed: int) -> None:
    """Give each generator a state that depends only on its name and on `seed`."""
    for name, generator in generators.items():
        own_seed = derive_seed(seed, name, bits=32)
        if isinstance(generator, torch.Generator):
            generator.manual_seed(own_seed)
        elif isinstance(generator, np.random.Generator):
            bits = generator.bit_generator
            bits.state = type(bits)(own_seed).state
        else:
            generator.seed(own_seed)


def draw_from_each(generators: Generators) -> list[float]:
    """Return the next number of each generator, which shows whether it was used since seeding."""
    return [
        float(torch.rand((), generator=one, device=one.device))
        if isinstance(one, torch.Generator)
        else one.random()
        for one in generators.values()
    ]


@contextmanager
def use_seed(seed: int, generators: Generators = GLOBAL_GENERATORS) -> Iterator[None]:
    """Seed the generators, and restore the states of the global ones after the `with` block."""
    with preserve_random_states():
        seed_generators(generators, seed)
        yield
