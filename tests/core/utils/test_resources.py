"""Test the count of usable cores under CPU affinity and cgroup quotas."""

import os
import re
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

import p2pftl
from p2pftl.core.utils import resources


@pytest.fixture
def groups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A machine of 64 cores whose control groups lie in this folder."""
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(64)))
    monkeypatch.setattr(resources, "CGROUP_LIST", tmp_path / "list")
    monkeypatch.setattr(resources, "CGROUP_ROOT", tmp_path)
    return tmp_path


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def test_core_count_respects_cpu_affinity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {3})
    assert resources.count_usable_cores() == 1


@pytest.mark.parametrize(
    ("limit", "cores"),
    [("max 100000", 64), ("250000 100000", 3), ("50000 100000", 1), ("9000000 100000", 64)],
)
def test_core_count_respects_cgroup_quota(groups: Path, limit: str, cores: int) -> None:
    write(groups / "list", "0::/job/step\n")
    write(groups / "job" / "step" / "cpu.max", f"{limit}\n")
    assert resources.count_usable_cores() == cores


def test_core_count_respects_parent_cgroup_quota(groups: Path) -> None:
    write(groups / "list", "0::/job/step\n")
    write(groups / "job" / "step" / "cpu.max", "max 100000\n")
    write(groups / "job" / "cpu.max", "400000 100000\n")
    assert resources.count_usable_cores() == 4


def test_core_count_uses_root_cgroup_quota_inside_container(groups: Path) -> None:
    write(groups / "list", "0::/docker/0123\n")  # the name outside; no such folder inside
    write(groups / "cpu.max", "200000 100000\n")
    assert resources.count_usable_cores() == 2


def test_core_count_respects_cgroup_v1_quota(groups: Path) -> None:
    write(groups / "list", "4:memory:/x\n3:cpuacct,cpu:/job\n0::/\n")
    write(groups / "cpu" / "job" / "cpu.cfs_quota_us", "300000\n")
    write(groups / "cpu" / "job" / "cpu.cfs_period_us", "100000\n")
    write(groups / "cpu" / "cpu.cfs_quota_us", "-1\n")
    write(groups / "cpu" / "cpu.cfs_period_us", "100000\n")
    assert resources.count_usable_cores() == 3


def test_core_count_falls_back_to_affinity_without_cgroups(groups: Path) -> None:
    assert resources.count_usable_cores() == 64


def test_only_resources_module_queries_cpu_count() -> None:
    package = Path(p2pftl.__file__).parent
    counts = re.compile(r"cpu_count\(|sched_getaffinity|SC_NPROCESSORS")
    found = [path.name for path in package.rglob("*.py") if counts.search(path.read_text())]
    assert found == ["resources.py"]


@pytest.mark.parametrize(
    ("group", "file"),
    [("0::/job/step", "job/memory.max"), ("4:memory:/job", "memory/job/memory.limit_in_bytes")],
)
def test_usable_memory_respects_cgroup_limit(
    group: str, file: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resources, "CGROUP_LIST", tmp_path / "groups")
    monkeypatch.setattr(resources, "CGROUP_ROOT", tmp_path)
    (tmp_path / "groups").write_text(group)
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).write_text("max\n")
    assert resources.measure_usable_memory() > 10**9
    (tmp_path / file).write_text("5000000\n")
    assert resources.measure_usable_memory() == 5_000_000


@pytest.mark.parametrize(
    ("group", "limit", "stat"),
    [
        ("0::/job/step", "job/memory.max", "anon 300\nfile 600\nshmem 50\n"),
        (
            "4:memory:/job/step",
            "memory/job/memory.limit_in_bytes",
            "rss 9\nshmem 7\ntotal_cache 600\ntotal_rss 300\ntotal_shmem 50\n",
        ),
    ],
)
def test_free_memory_excludes_what_the_cgroup_uses_except_cached_files(
    group: str, limit: str, stat: str, groups: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=2000))
    write(groups / "list", group)
    write((groups / limit).with_name("memory.stat"), stat)
    for allowed, free in (("max", 2000), ("9000", 2000), ("1000", 650), ("100", 0)):
        write(groups / limit, allowed)
        assert resources.measure_free_memory() == free
