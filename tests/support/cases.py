"""Split large grids of test cases between `make test` and `make test-all`."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product
from typing import Any

import pytest


def cross(sweeps: int = 1, **axes: Mapping[str, Any]) -> pytest.MarkDecorator:
    """Parametrize a test over all combinations, and mark all but a few of them as slow.

    Args:
        sweeps: the fast cases hold each value of each axis at least this many times
        axes: argument name -> id -> value
    """
    ids = [list(axis) for axis in axes.values()]
    fast = {
        tuple(keys[(i + k * (i // len(keys))) % len(keys)] for k, keys in enumerate(ids))
        for i in range(sweeps * max(map(len, ids)))
    }
    cases = [
        pytest.param(
            *(axis[key] for axis, key in zip(axes.values(), keys, strict=True)),
            id="-".join(keys),
            marks=() if keys in fast else pytest.mark.slow,
        )
        for keys in product(*axes.values())
    ]
    return pytest.mark.parametrize(tuple(axes), cases)
