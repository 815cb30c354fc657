"""Measure the processor cores, the memory and the GPUs that this process may use."""

import gc
import math
import os
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

GC_THRESHOLD = 50_000  # new objects between garbage collections
GPU_QUERY = ("nvidia-smi", "--query-gpu=index,uuid,memory.free", "--format=csv,noheader,nounits")
GPU_QUERY_TIMEOUT = 30.0  # seconds
CGROUP_LIST = Path("/proc/self/cgroup")
CGROUP_ROOT = Path("/sys/fs/cgroup")
_is_own_process = False


@dataclass(frozen=True)
class Gpu:
    """A graphics card, or a MIG instance of one.

    Attributes:
        name: the value of CUDA_VISIBLE_DEVICES that selects it
        free_bytes: None if the card does not tell
        machine: Ray's id of its machine, or "" outside a cluster
    """

    name: str
    free_bytes: int | None
    machine: str = ""


def count_usable_cores() -> int:
    """Return the number of cores that this process may use, at least 1.

    It may be smaller than that of the machine: a batch system or `taskset` sets the affinity of a
    process, and a container has a quota of processor time, which is rounded up to whole cores.
    """
    has_affinity = hasattr(os, "sched_getaffinity")  # macOS has none
    cores = len(os.sched_getaffinity(0)) if has_affinity else os.cpu_count()
    return min([cores or 1, *map(math.ceil, _read_cgroup_quotas())])


def tune_own_process() -> None:
    """Mark this process as p2pftl's own, and run its garbage collector less often.

    Importing torch becomes a fifth faster. This affects the whole process, and cannot be undone.
    Call it in commands and workers, never in a user's program.
    """
    global _is_own_process
    _is_own_process = True
    gc.freeze()  # imported objects live until exit, so the garbage collector can skip them
    gc.set_threshold(GC_THRESHOLD)


def is_own_process() -> bool:
    """Return whether this process is a command or worker of p2pftl, and not a user's program."""
    return _is_own_process


def measure_usable_memory() -> int:
    """Return the usable memory in bytes: the machine's total, capped by any cgroup limit."""
    total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min([total, *(limit for limit, _ in _read_memory_limits())])


def measure_free_memory() -> int:
    """Return the bytes that can be allocated now, on the machine and within any cgroup limit.

    Cached files count as free, because the system drops them when it needs the memory.
    """
    import psutil  # would slow the start of every command

    left = [limit - used for limit, used in _read_memory_limits()]
    return max(0, min([int(psutil.virtual_memory().available), *left]))


def list_gpus() -> list[Gpu]:
    """Return the NVIDIA GPUs that this process may use, without opening a CUDA context.

    Without NVIDIA's driver, the result is empty.
    """
    try:
        table = subprocess.check_output(
            GPU_QUERY, text=True, stderr=subprocess.DEVNULL, timeout=GPU_QUERY_TIMEOUT
        )
    except OSError, subprocess.SubprocessError:
        return []
    rows = re.findall(r"^(\d+), (\S+), (.+)$", table, re.MULTILINE)
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(index for index, _, _ in rows))
    gpus = []
    for name in filter(None, map(str.strip, visible.split(","))):
        sizes = [size for index, uuid, size in rows if name == index or uuid.startswith(name)]
        if not sizes and not name.startswith("MIG-"):  # nvidia-smi lists only whole cards
            break  # CUDA also ignores everything from an invalid name on
        gpus.append(Gpu(name, int(sizes[0]) << 20 if sizes and sizes[0].isdigit() else None))
    return gpus


def match_gpu_numbering() -> dict[str, str]:
    """Return the environment in which a new process numbers the GPUs as nvidia-smi does.

    CUDA would put the fastest card first. Numbers that the user has given keep their meaning.
    """
    is_chosen = os.environ.keys() & {"CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER"}
    return {} if is_chosen else {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"}


def _read_memory_limits() -> Iterator[tuple[int, int]]:
    """Yield each memory limit that applies to this process, and how much of it is in use."""
    for folder in _list_cgroups("memory"):
        used = 0
        with suppress(OSError):
            stat = dict(map(str.split, (folder / "memory.stat").read_text().splitlines()))
            keys = ("anon", "shmem") if "anon" in stat else ("total_rss", "total_shmem")
            used = sum(int(stat.get(key, 0)) for key in keys)
        for name in ("memory.max", "memory.limit_in_bytes"):  # versions 2 and 1
            with suppress(OSError, ValueError):  # no such file; "max"
                yield int((folder / name).read_text()), used


def _read_cgroup_quotas() -> Iterator[float]:
    """Yield the quotas of processor time that apply to this process, in cores."""
    for folder in _list_cgroups("cpu"):
        yield from _read_quota([folder / "cpu.max"])  # version 2: "QUOTA PERIOD"
        yield from _read_quota([folder / "cpu.cfs_quota_us", folder / "cpu.cfs_period_us"])


def _list_cgroups(controller: str) -> Iterator[Path]:
    """Yield the folders of this process's cgroups and of their ancestors."""
    with suppress(OSError):
        for line in CGROUP_LIST.read_text().splitlines():
            _, controllers, group = line.split(":", 2)
            if controllers and controller not in controllers.split(","):
                continue
            root = CGROUP_ROOT / controller if controllers else CGROUP_ROOT
            # a container sees its own group as the root, and may still read the name outside
            folder = root / group.lstrip("/")
            yield from (place for place in (folder, *folder.parents) if place.is_relative_to(root))


def _read_quota(files: Sequence[Path]) -> Iterator[float]:
    """Yield the CPU quota in the given cgroup files, in cores, if one is set."""
    with suppress(OSError, ValueError):  # no such file; "max"
        quota, period = (int(word) for file in files for word in file.read_text().split())
        if quota > 0:
            yield quota / period
