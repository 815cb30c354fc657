"""Assign the participants of a run to processes."""

import heapq
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Literal

import networkx as nx

from p2pftl.core.utils.resources import Gpu, count_usable_cores, measure_usable_memory
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.scenario.gpu_allocation import GpuAllocator
from p2pftl.topology.graph import CLOUD, Topology

MAX_SINGLE_ACTORS = 16
"""Up to this many twins, each twin gets its own Ray actor, even if there are fewer cores.

More processes are not faster, and each takes a few seconds of CPU time to start.
"""

PROCESS_BYTES = 0.5e9
"""Memory of a torch process without data.

The processes may use up to half of the machine's memory. The rest is for data and other uses.
"""

BACKBONE_COPIES = 3
"""Peak number of backbone copies per process: the file, the network and a copy for saving."""


@dataclass(frozen=True)
class ProcessAssignment:
    """An assignment of participants to processes."""

    workers: tuple[tuple[str, ...], ...]
    reason: str


def assign_participants_to_processes(
    speeds: Mapping[str, float],
    isolated: Sequence[str],
    twins_per_process: int | Literal["auto"],
    cores: int,
    backbone_bytes: int = 0,
    gpus: Sequence[Gpu] = (),
) -> ProcessAssignment:
    """Distribute participants to processes.

    Every process gets fast and slow twins in the same proportion, so that all finish at about the
    same time.

    Args:
        speeds: compute speed of each twin; neighbours should be close to each other in the order
        twins_per_process: number of twins per process. "auto" is one for up to 16 twins if the
            memory suffices, else as many as needed for one process per core.
        backbone_bytes: size of the weights of a pretrained backbone, which every process holds;
            "auto" leaves cores unused if the memory is too small for them
        gpus: the cards that the processes share; "auto" starts no more processes than fit
    """
    count = len(speeds)
    if twins_per_process == "auto":
        processes, why = _count_processes(count, len(isolated), cores, backbone_bytes)
        allocator = GpuAllocator(gpus, backbone_bytes)
        if gpus and (fitting := max(1, allocator.capacity - len(isolated))) < processes:
            processes = fitting
            why = allocator.explain_capacity()
    else:
        processes = math.ceil(count / twins_per_process)
        why = "as set by --workers or twins_per_actor"
    workers = [tuple(sorted(names)) for names in _distribute_twins(speeds, processes)]
    workers += [(name,) for name in isolated]
    reason = format_count(len(workers), "actor")
    if processes == count:
        reason += ", one for each twin"
        if CLOUD in isolated:
            reason += " and the cloud"
    else:
        reason += f", shared by up to {math.ceil(count / processes)} twins, {why}"
        if isolated:
            reason += f"; {len(isolated)} for the cloud or scripted crashes"
    return ProcessAssignment(tuple(workers), reason)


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
        # Count how many twins of this speed each process gets, filling the least loaded first.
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
        # Then hand out the twins in consecutive runs of those sizes.
        remaining = iter(names)
        for worker, group_size in zip(workers, group_sizes, strict=True):
            worker.extend(islice(remaining, group_size))
    return workers


def _count_processes(twins: int, isolated: int, cores: int, backbone_bytes: int) -> tuple[int, str]:
    """Choose the number of worker processes, and return it with an explanation for the user.

    The explanation applies only if twins have to share processes.
    """
    machines = math.ceil(cores / count_usable_cores())  # assumes identical cluster machines
    memory = measure_usable_memory()
    each = PROCESS_BYTES + BACKBONE_COPIES * backbone_bytes
    fitting = max(1, int(memory / 2 / each) * machines - isolated)
    wanted = twins if twins <= MAX_SINGLE_ACTORS else min(twins, cores)
    if wanted <= fitting:
        return wanted, f"because above {MAX_SINGLE_ACTORS} twins each core gets one actor"
    return min(cores, fitting), (
        f"because {wanted + isolated} actors of {each / 1e9:.1f} GB would take over half of the"
        f" memory ({machines * memory / 1e9:.0f} GB)"
    )
