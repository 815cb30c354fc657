"""Count the processor cores that this process may use."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

CGROUP_LIST = Path("/proc/self/cgroup")
CGROUP_ROOT = Path("/sys/fs/cgroup")


def count_usable_cores() -> int:
    """Return the number of cores that this process may use, at least 1.

    It may be smaller than that of the machine: a batch system or `taskset` sets the affinity of a
    process, and a container has a quota of processor time, which is rounded up to whole cores.
    """
    return min([len(os.sched_getaffinity(0)), *map(math.ceil, _read_cgroup_quotas())])


def _read_cgroup_quotas() -> Iterator[float]:
    """Yield the quotas of this process's control groups and of those around them, in cores."""
    with suppress(OSError):
        for line in CGROUP_LIST.read_text().splitlines():
            _, controllers, group = line.split(":", 2)
            root, files = CGROUP_ROOT, ["cpu.max"]  # version 2: "QUOTA PERIOD"
            if "cpu" in controllers.split(","):
                root, files = CGROUP_ROOT / "cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
            elif controllers:
                continue
            # a container sees its own group as the root, and may still read the name outside
            folder = root / group.lstrip("/")
            for place in (folder, *folder.parents):
                if place.is_relative_to(root):
                    yield from _read_quota([place / name for name in files])


def _read_quota(files: Sequence[Path]) -> Iterator[float]:
    """Yield the quota that these files hold, in cores; nothing if there is none."""
    with suppress(OSError, ValueError):  # no such file; "max"
        quota, period = (int(word) for file in files for word in file.read_text().split())
        if quota > 0:
            yield quota / period
