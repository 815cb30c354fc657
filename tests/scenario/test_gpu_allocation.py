"""Test how GPUs are found, and how many processes each of them gets."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pftl.core.utils.resources import Gpu, list_gpus, match_gpu_numbering
from p2pftl.scenario.gpu_allocation import GpuAllocator
from p2pftl.scenario.process_packing import assign_participants_to_processes
from tests.support.nvidia_smi import pretend_gpus

SIXTEEN = {f"ct-{number:02}": 1.0 for number in range(16)}


def make_gpus(gigabytes: list[Any]) -> list[Gpu]:
    return [Gpu(str(number), size and size * 10**9) for number, size in enumerate(gigabytes)]


def count_processes(gigabytes: list[Any], processes: int) -> list[int]:
    allocator = GpuAllocator(make_gpus(gigabytes))
    taken: list[Gpu | None] = []
    for _ in range(processes):
        taken.append(allocator.choose_gpu(taken))
    return [Counter(taken)[gpu] for gpu in allocator.gpus]


@pytest.mark.parametrize(
    ("visible", "expected"),
    [
        ("1", [Gpu("1", 2 << 20)]),
        ("2,GPU-0a", [Gpu("2", None), Gpu("GPU-0a", 1 << 20)]),
        ("MIG-7", [Gpu("MIG-7", None)]),
        ("-1,0", []),
        ("", []),
    ],
)
def test_gpus_are_those_that_cuda_would_see(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, visible: str, expected: list[Gpu]
) -> None:
    pretend_gpus(tmp_path, monkeypatch, 1, 2, "[N/A]")
    assert [gpu.name for gpu in list_gpus()] == ["0", "1", "2"]
    assert match_gpu_numbering() == {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"}
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert list_gpus() == expected
    assert match_gpu_numbering() == {}


@pytest.mark.parametrize(
    ("gigabytes", "processes", "expected"),
    [
        ([24, 24, 24, 24], 5, [2, 1, 1, 1]),
        ([10, 24], 1, [0, 1]),
        ([1, 24, 24], 4, [0, 2, 2]),
        ([80, 4], 9, [7, 2]),
        ([6, 3], 12, [8, 4]),
        ([None, None], 4, [2, 2]),
    ],
)
def test_processes_spread_over_all_cards_that_have_room(
    gigabytes: list[Any], processes: int, expected: list[int]
) -> None:
    assert count_processes(gigabytes, processes) == expected


@given(st.lists(st.integers(0, 40), min_size=1, max_size=5))
def test_no_card_is_overfilled_up_to_the_capacity(gigabytes: list[int]) -> None:
    counts = count_processes(gigabytes, GpuAllocator(make_gpus(gigabytes)).capacity)
    assert counts == [int(size / 1.5) for size in gigabytes]


@pytest.mark.parametrize(
    ("gigabytes", "backbone", "setting", "actors"),
    [
        ([8], 0, "auto", 5),
        ([8], 350_000_000, "auto", 2),
        ([8, 4, 0], 0, "auto", 7),
        ([80], 0, "auto", 17),
        ([None, None, None], 0, "auto", 3),
        ([0], 0, "auto", 2),
        ([4], 0, 1, 17),
    ],
)
def test_automatic_packing_of_twins_and_cloud_fits_the_free_gpu_memory(
    monkeypatch: pytest.MonkeyPatch, gigabytes: list[Any], backbone: int, setting: Any, actors: int
) -> None:
    monkeypatch.setattr("p2pftl.scenario.process_packing.measure_usable_memory", lambda: 2**40)
    gpus = make_gpus(gigabytes)
    packing = assign_participants_to_processes(SIXTEEN, ["cloud"], setting, 8, backbone, gpus)
    assert len(packing.workers) == actors
