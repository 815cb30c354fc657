"""Assign the participants of a run to processes."""

from __future__ import annotations

import heapq
import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Literal

import networkx as nx

from p2pftl.core.utils.resources import count_usable_cores
from p2pftl.topology.graph import Topology

TWINS_PER_CORE = 2
"""Number of processes per core up to which every twin has its own.

More processes are not faster, and each needs one or two seconds of a core to start.
"""

PROCESS_BYTES = 0.4e9
"""Memory of a torch process without data.

All processes together may need half of the machine's memory; the rest is for data and other uses.
"""

BACKBONE_COPIES = 3
"""Copies of a pretrained backbone in a process at its peak: the file, the network, one to save."""


@dataclass(frozen=True)
class Packing:
    """An assignment of participants to processes."""

    workers: tuple[tuple[str, ...], ...]
    reason: str


def pack_participants(
    speeds: Mapping[str, float],
    isolated: Sequence[str],
    twins_per_process: int | Literal["auto"],
    cores: int,
    backbone_bytes: int = 0,
    is_frozen: bool = False,
) -> Packing:
    """Distribute participants to processes.

    Every process gets fast and slow twins in the same proportion, so that all finish at about the
    same time.

    Args:
        speeds: compute speed of each twin; neighbours should be close to each other in the order
        twins_per_process: number of twins per process. "auto" is one if cores and memory suffice,
            else as many as needed for one process per core.
        backbone_bytes: size of the weights of a pretrained backbone, which every process holds;
            "auto" leaves cores unused if the memory is too small for them
        is_frozen: whether only a head on it is trained. "auto" then starts at most one process per
            core, because each one loads the backbone and may embed all test images
    """
    count = len(speeds)
    if twins_per_process == "auto":
        each = _choose_twins_per_process(count, cores, backbone_bytes, is_frozen)
        reason = "chosen by auto"
    else:
        each, reason = twins_per_process, "as asked"
    processes = math.ceil(count / each)
    workers = [tuple(sorted(names)) for names in _distribute_twins(speeds, processes)]
    workers += [(name,) for name in isolated]
    size = "one twin each" if each == 1 else f"up to {each} twins each"
    given = f"{cores} core{'s' * (cores > 1)}"
    more = f", {len(isolated)} more for the cloud or scripted crashes" if isolated else ""
    return Packing(
        tuple(workers),
        f"{processes} actor{'s' * (processes > 1)}, {size} ({reason}, {given}){more}",
    )


def order_by_neighbours(topology: Topology) -> list[str]:
    """Return the twins in an order that keeps neighbours close to each other.

    Neighbours then often share a process, and fewer messages are sent between processes. The order
    is that of reverse Cuthill-McKee.
    """
    graph = nx.Graph(topology.graph(0))
    return list(nx.utils.reverse_cuthill_mckee_ordering(graph))


def _distribute_twins(speeds: Mapping[str, float], processes: int) -> list[list[str]]:
    """Give each process the same number of twins and about the same total speed.

    Twins of one speed are assigned in consecutive groups, so that neighbours stay together.
    """
    workers: list[list[str]] = [[] for _ in range(processes)]
    names_by_speed: dict[float, list[str]] = {}
    for name, speed in speeds.items():
        names_by_speed.setdefault(speed, []).append(name)
    for speed, names in sorted(names_by_speed.items(), reverse=True):
        loads = [
            (len(worker), sum(speeds[name] for name in worker), index)
            for index, worker in enumerate(workers)
        ]
        heapq.heapify(loads)
        group_sizes = [0] * processes
        for _ in names:
            size, total_speed, index = loads[0]
            heapq.heapreplace(loads, (size + 1, total_speed + speed, index))
            group_sizes[index] += 1
        remaining = iter(names)
        for worker, group_size in zip(workers, group_sizes, strict=True):
            worker.extend(islice(remaining, group_size))
    return workers


def _choose_twins_per_process(count: int, cores: int, backbone_bytes: int, is_frozen: bool) -> int:
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    fitting = memory / 2 / (PROCESS_BYTES + BACKBONE_COPIES * backbone_bytes)
    if count <= min(fitting, cores if is_frozen else TWINS_PER_CORE * cores):
        return 1
    if backbone_bytes:
        machines = math.ceil(cores / count_usable_cores())  # of a cluster, taken to be alike
        cores = max(1, min(cores, int(fitting) * machines))
    return math.ceil(count / cores)
