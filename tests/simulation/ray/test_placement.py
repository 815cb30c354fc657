"""Test the placement of workers by cores, GPUs and data location.

Nothing here needs Ray.
"""

from __future__ import annotations

import math
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pftl.core.errors import UsageError
from p2pftl.simulation.ray.placement import (
    Machine,
    compute_gpu_share,
    place_workers,
    split_by_data_location,
)

NAMES = tuple(f"ct-{k:02d}" for k in range(1, 13))
ALONE = [(name,) for name in NAMES]


def by_machine(
    crews: list[tuple[str, ...]], machines: list[Machine], **options: str
) -> Counter[str]:
    return Counter(one.machine for one in place_workers(crews, machines, **options))  # type: ignore[arg-type]


def test_placement_spreads_twins_in_proportion_to_cores() -> None:
    assert by_machine(ALONE, [Machine("a", 8), Machine("b", 4), Machine("head", 0)]) == {
        "a": 8,
        "b": 4,
    }


def test_placement_uses_zero_core_machine_when_no_other_exists() -> None:
    assert by_machine(ALONE, [Machine("a", 0)]) == {"a": 12}


def test_placement_weights_workers_by_twin_count() -> None:
    crews = [NAMES[:6], *((name,) for name in NAMES[6:])]
    found = place_workers(crews, [Machine("a", 2), Machine("b", 2)])
    assert Counter(one.machine for one in found[1:]) == {
        next(iter({"a", "b"} - {found[0].machine})): 6
    }


def test_placement_prefers_data_locality_over_load_balance() -> None:
    machines = [Machine("a", 64), Machine("b", 1, custom_resources=frozenset({"ct-03", "ct-07"}))]
    crews = split_by_data_location([NAMES], machines)
    assert sorted(map(len, crews)) == [2, 10]
    assert {(one.machine, one.custom_resource) for one in place_workers(crews, machines)} == {
        ("a", ""),
        ("b", "ct-03"),
    }


def test_placement_splits_worker_whose_data_is_on_two_machines() -> None:
    machines = [
        Machine("a", 1, custom_resources=frozenset({"ct-01"})),
        Machine("b", 1, custom_resources=frozenset({"ct-02"})),
    ]
    assert split_by_data_location([("ct-01", "ct-02")], machines) == [("ct-01",), ("ct-02",)]
    assert split_by_data_location([NAMES], [Machine("a", 1)]) == [NAMES]


def test_placement_prefers_gpu_machines_unless_cpu_is_requested() -> None:
    machines = [Machine("cpu", 64), Machine("gpu", 4, gpus=2)]
    assert by_machine(ALONE, machines) == {"gpu": 12}
    assert {one.gpu_share for one in place_workers(ALONE, machines)} == {compute_gpu_share(12, 2)}
    assert {one.gpu_share for one in place_workers(ALONE, machines, "cpu")} == {0.0}
    assert by_machine(ALONE, machines, device="cpu")["cpu"] > 10


def test_placement_raises_when_cuda_is_requested_without_gpu() -> None:
    with pytest.raises(UsageError, match="E611"):
        place_workers(ALONE, [Machine("a", 2)], "cuda")


@given(st.integers(1, 200), st.integers(1, 16))
def test_gpu_share_fits_all_workers_and_never_exceeds_one(crews: int, gpus: int) -> None:
    fraction = compute_gpu_share(crews, gpus)
    assert 0 < fraction <= 1
    assert math.floor(1 / fraction) * gpus >= crews


def test_gpu_share_handles_zero_and_fractional_gpu_counts() -> None:
    assert compute_gpu_share(4, 0) == 0
    assert compute_gpu_share(4, 0.5) == 0.125
