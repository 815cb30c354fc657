"""Choose a cluster machine and a GPU fraction for each worker."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.learning.config import DeviceChoice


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
    """The machine and GPU fraction assigned to a worker.

    Attributes:
        gpu_share: fraction of a GPU that it gets
        custom_resource: custom Ray resource that binds it to its machine; "": none
    """

    machine: str
    gpu_share: float = 0.0
    custom_resource: str = ""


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
    device: DeviceChoice = "auto",
) -> list[WorkerPlacement]:
    """Choose a machine for each worker, in proportion to the machines' GPUs.

    The number of participants per GPU becomes as equal as possible; per core if there is no GPU or
    `device` is "cpu". A worker whose participants have their data on a machine runs there.

    Args:
        worker_groups: names of the participants of each worker, as `split_by_data_location` returns
            them

    Raises:
        UsageError: E611, if `device` is "cuda" and no machine has a GPU
    """
    gpus = device != "cpu" and any(machine.gpus for machine in machines)
    if device == "cuda" and not gpus:
        raise UsageError(
            codes.NO_GPU_IN_CLUSTER,
            "the device is cuda, but no machine of this Ray cluster has a GPU",
            fix="device: auto",
        )
    weights = {machine.id: machine.gpus if gpus else machine.cores for machine in machines}
    if not any(weights.values()):
        weights = dict.fromkeys(weights, 1.0)
    data_machines = [_find_data_machines(group[0], machines) for group in worker_groups]
    load = dict.fromkeys(weights, 0)
    chosen: dict[int, str] = {}
    # Place greedily: first the workers that are bound to their data, then the largest.
    for index in sorted(
        range(len(worker_groups)),
        key=lambda index: (not data_machines[index], -len(worker_groups[index]), index),
    ):
        size = len(worker_groups[index])
        options = data_machines[index] or [name for name, weight in weights.items() if weight]
        chosen[index] = min(
            options, key=lambda name: ((load[name] + size) / (weights[name] or 1.0), name)
        )
        load[chosen[index]] += size
    shares = _share_gpus(list(chosen.values()), machines) if gpus else {}
    return [
        WorkerPlacement(
            chosen[index],
            gpu_share=shares.get(chosen[index], 0.0),
            custom_resource=group[0] if data_machines[index] else "",
        )
        for index, group in enumerate(worker_groups)
    ]


def compute_gpu_share(workers: int, gpus: float) -> float:
    """Return the fraction of a GPU for each of `workers` actors on a machine with `gpus` GPUs.

    Ray does not split an actor over two GPUs, so each GPU gets a whole number of actors.
    """
    if not gpus or not workers:
        return 0.0
    if gpus < 1:
        return math.floor(gpus / workers * 1e4) / 1e4
    return math.floor(1e4 / math.ceil(workers / math.floor(gpus))) / 1e4


def _find_data_machines(name: str, machines: Collection[Machine]) -> list[str]:
    return [machine.id for machine in machines if name in machine.custom_resources]


def _share_gpus(chosen: Sequence[str], machines: Collection[Machine]) -> Mapping[str, float]:
    """Return, for each machine, the fraction of a GPU that each of its workers gets."""
    return {
        machine.id: compute_gpu_share(chosen.count(machine.id), machine.gpus)
        for machine in machines
    }
