"""Choose a cluster machine and a GPU for each worker."""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from p2pftl.core.utils.resources import Gpu
from p2pftl.scenario.gpu_allocation import GpuAllocator


@dataclass(frozen=True)
class Machine:
    """One machine of a Ray cluster.

    Attributes:
        custom_resources: names of its custom Ray resources; the name of a twin means that its data
            are on this machine
    """

    id: str
    cores: float
    gpus: float = 0.0
    custom_resources: frozenset[str] = frozenset()


@dataclass(frozen=True)
class WorkerPlacement:
    """The machine and GPU of a worker.

    Attributes:
        is_bound: whether the worker must run on a machine that holds its data
    """

    machine: str
    gpu: Gpu | None = None
    is_bound: bool = False


def split_by_data_location(
    worker_groups: Sequence[Sequence[str]], machines: Collection[Machine]
) -> list[tuple[str, ...]]:
    """Split each worker's group of twins according to which machines hold their data."""
    parts: list[tuple[str, ...]] = []
    for group in worker_groups:
        names_by_location: dict[frozenset[str], list[str]] = {}
        for name in group:
            location = frozenset(_find_data_machines(name, machines))
            names_by_location.setdefault(location, []).append(name)
        parts += [tuple(names) for names in names_by_location.values()]
    return parts


def place_workers(
    worker_groups: Sequence[Sequence[str]],
    machines: Sequence[Machine],
    allocator: GpuAllocator,
    running: Collection[tuple[Sequence[str], WorkerPlacement]] = (),
) -> list[WorkerPlacement]:
    """Choose a machine and a GPU for each worker.

    A worker whose participants have their data on a machine runs there. The others follow the
    GPUs. Without any, the number of participants per core becomes as equal as possible.

    Args:
        worker_groups: names of the participants of each worker, as `split_by_data_location` returns
            them
        running: the participants and placement of each worker that exists already
    """
    cores = {machine.id: machine.cores for machine in machines}
    with_cores = [name for name in cores if cores[name]] or list(cores)
    data_machines = [_find_data_machines(group[0], machines) for group in worker_groups]
    load = Counter(placement.machine for names, placement in running for _ in names)
    taken = [placement.gpu for _, placement in running]
    chosen: dict[int, WorkerPlacement] = {}
    # Place greedily: first the workers that are bound to their data, then the largest.
    for index in sorted(
        range(len(worker_groups)),
        key=lambda index: (not data_machines[index], -len(worker_groups[index]), index),
    ):
        size = len(worker_groups[index])
        options = data_machines[index] or with_cores
        if gpu := allocator.choose_gpu(taken, options):
            machine = gpu.machine
        else:
            machine = min(options, key=lambda one: ((load[one] + size) / (cores[one] or 0.1), one))
        chosen[index] = WorkerPlacement(machine, gpu, bool(data_machines[index]))
        load[machine] += size
        taken.append(gpu)
    return [chosen[index] for index in range(len(worker_groups))]


def _find_data_machines(name: str, machines: Collection[Machine]) -> list[str]:
    return [machine.id for machine in machines if name in machine.custom_resources]
