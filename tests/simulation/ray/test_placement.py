"""Test the placement of workers by cores, GPUs and data location.

Nothing here needs Ray.
"""

from collections import Counter

from p2pftl.core.utils.resources import Gpu
from p2pftl.scenario.gpu_allocation import GpuAllocator
from p2pftl.simulation.ray.placement import (
    Machine,
    WorkerPlacement,
    place_workers,
    split_by_data_location,
)

NAMES = tuple(f"ct-{k:02d}" for k in range(1, 13))
ALONE = [(name,) for name in NAMES]
NO_GPUS = GpuAllocator()


def by_machine(crews: list[tuple[str, ...]], machines: list[Machine]) -> Counter[str]:
    return Counter(one.machine for one in place_workers(crews, machines, NO_GPUS))


def test_placement_spreads_twins_in_proportion_to_cores() -> None:
    assert by_machine(ALONE, [Machine("a", 8), Machine("b", 4), Machine("head", 0)]) == {
        "a": 8,
        "b": 4,
    }


def test_placement_uses_zero_core_machine_when_no_other_exists() -> None:
    assert by_machine(ALONE, [Machine("a", 0)]) == {"a": 12}


def test_placement_weights_workers_by_twin_count() -> None:
    crews = [NAMES[:6], *((name,) for name in NAMES[6:])]
    found = place_workers(crews, [Machine("a", 2), Machine("b", 2)], NO_GPUS)
    assert Counter(one.machine for one in found[1:]) == {
        next(iter({"a", "b"} - {found[0].machine})): 6
    }


def test_placement_prefers_data_locality_over_load_balance() -> None:
    machines = [Machine("a", 64), Machine("b", 1, custom_resources=frozenset({"ct-03", "ct-07"}))]
    crews = split_by_data_location([NAMES], machines)
    assert sorted(map(len, crews)) == [2, 10]
    assert {(one.machine, one.is_bound) for one in place_workers(crews, machines, NO_GPUS)} == {
        ("a", False),
        ("b", True),
    }


def test_placement_splits_worker_whose_data_is_on_two_machines() -> None:
    machines = [
        Machine("a", 1, custom_resources=frozenset({"ct-01"})),
        Machine("b", 1, custom_resources=frozenset({"ct-02"})),
    ]
    assert split_by_data_location([("ct-01", "ct-02")], machines) == [("ct-01",), ("ct-02",)]
    assert split_by_data_location([NAMES], [Machine("a", 1)]) == [NAMES]


def test_placement_follows_the_gpus_unless_the_data_are_elsewhere() -> None:
    machines = [Machine("cpu", 64, custom_resources=frozenset({"ct-01"})), Machine("gpu", 4)]
    cards = [Gpu(name, 10**11, "gpu") for name in "01"]
    found = place_workers(ALONE, machines, GpuAllocator(cards))
    assert found[0] == WorkerPlacement("cpu", None, is_bound=True)
    assert Counter((one.machine, one.gpu) for one in found[1:]) == {
        ("gpu", cards[0]): 6,
        ("gpu", cards[1]): 5,
    }


def test_placement_counts_the_workers_that_run_already() -> None:
    machines = [Machine("a", 2), Machine("b", 2)]
    running = [(NAMES[1:], WorkerPlacement("a"))]
    assert place_workers(ALONE[:1], machines, NO_GPUS, running) == [WorkerPlacement("b")]
