"""Split the cases of a test between `make test`, `make test-all` and `make test-sweeps`."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import product
from typing import Any

import pytest

_GOLDEN_RATIO = (1 + 5**0.5) / 2  # its multiples spread evenly


def slow(*values: Any, id: str | None = None) -> Any:
    """Return one case of a parametrised test, marked as slow."""
    return pytest.param(*values, id=id, marks=pytest.mark.slow)


def sweep(*values: Any, id: str | None = None) -> Any:
    """Return one case of a parametrised test, for the nightly sweeps."""
    return pytest.param(*values, id=id, marks=pytest.mark.sweep)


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


def mark_surplus_cases(items: Sequence[pytest.Item]) -> None:
    """Apply the marks `quick_cases(count)` and `slow_cases(count)` to the collected cases."""
    _mark_surplus([item for item in items if _get_tier(item) == "quick"], "quick_cases", "slow")
    _mark_surplus([item for item in items if _get_tier(item) == "slow"], "slow_cases", "sweep")


def _get_tier(item: pytest.Item) -> str:
    return next(filter(item.get_closest_marker, ("sweep", "slow")), "quick")


def _mark_surplus(items: Sequence[pytest.Item], limit: str, tier: str) -> None:
    tests = defaultdict(list)
    for item in items:
        if mark := item.get_closest_marker(limit):
            tests[item.nodeid.partition("[")[0], mark.args[0]].append(item)
    for (_, count), cases in tests.items():
        # A constant step could always meet the same value of a second parameter.
        order = sorted(range(len(cases)), key=lambda place: place * _GOLDEN_RATIO % 1)
        for place in order[count:]:
            cases[place].add_marker(tier)
