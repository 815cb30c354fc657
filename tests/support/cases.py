"""Split the cases of a test between `make test`, `make test-all` and `make test-sweeps`."""

from collections.abc import Iterable, Mapping
from itertools import product
from typing import Any

import pytest


def slow(*values: Any, id: str | None = None) -> Any:
    """Return one case of a parametrised test, marked as slow."""
    return pytest.param(*values, id=id, marks=pytest.mark.slow)


def sweep(*values: Any, id: str | None = None) -> Any:
    """Return one case of a parametrised test, for the nightly sweeps."""
    return pytest.param(*values, id=id, marks=pytest.mark.sweep)


def keep_few(cases: Iterable[Any], *kept: Any) -> list[Any]:
    """Return the cases of a parametrised test; all that are not in `kept` go to the sweeps."""
    return [case if case in kept else sweep(case) for case in cases]


def keep_fast(cases: Iterable[Any], *fast: Any) -> list[Any]:
    """Return the cases of a parametrised test; all that are not in `fast` are marked as slow."""
    return [case if case in fast else slow(case) for case in cases]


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
