"""Start, place and stop the Ray actors of an executor."""

import contextlib
import time
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from p2pftl.scenario.gpu_allocation import GpuAllocator
from p2pftl.simulation import processes
from p2pftl.simulation.ray.actor import WorkerActor
from p2pftl.simulation.ray.cluster import RayCluster
from p2pftl.simulation.ray.failures import ActorLost, ActorOutOfMemory, ActorSilent
from p2pftl.simulation.ray.placement import WorkerPlacement, place_workers
from p2pftl.simulation.ray.reports import ActorLocation, identify_machine
from p2pftl.simulation.ray.reservation import Reservation

ANSWER_TIMEOUT = 60.0  # seconds for an actor to reply to a short call, or to exit
ACTOR_START_TIMEOUT = 120.0  # seconds for a new process to start on a cluster that may be full


@dataclass
class ActorRecord:
    """The handle, placement and status of one actor.

    Attributes:
        names: participants that the actor was started for
        placement: the assigned machine and GPU
        location_ref: future for the actor's location, which resolves once the actor has started
        known_version: version of the last `RoutingUpdate` sent to the actor
        location: where the actor runs, None until `location_ref` has been read
        frozen: whether the watchdog killed the actor for being unresponsive
        has_reported: whether the actor has reported since the watchdog's last check
        checks_before_start: number of the watchdog's checks at which the actor had not started
    """

    actor: Any
    names: tuple[str, ...]
    placement: WorkerPlacement
    location_ref: ray.ObjectRef[ActorLocation]
    deaths: int = 0
    known_version: int = -1
    location: ActorLocation | None = None
    frozen: bool = False
    has_reported: bool = False
    checks_before_start: int = 0


class ActorRegistry:
    """A driver's Ray actors, indexed by numbers that are never reused.

    Attributes:
        reservation: the cores and GPUs that the actors may use
        backbone_bytes: size of the pretrained weights that each actor holds
    """

    def __init__(self, cluster: RayCluster, reservation: Reservation) -> None:
        self.cluster = cluster
        self.reservation = reservation
        self.backbone_bytes = 0
        self.actors: dict[int, ActorRecord] = {}
        self._titles: Counter[str] = Counter()
        self._count = 0
        self._actor_class = ray.remote(WorkerActor)

    def __getitem__(self, number: int) -> ActorRecord:
        return self.actors[number]

    def assign_workers(
        self, worker_groups: Sequence[Sequence[str]], previous: dict[str, int]
    ) -> list[int]:
        """Assign an actor to each worker group, kill unused actors, and return the numbers.

        Args:
            worker_groups: names of the participants; each group shares an actor
            previous: each participant's current actor number. An unchanged group keeps its actor if
                the actor still responds.
        """
        free = self.find_responsive_actors(self.actors)
        numbers = {self.actors[number].names: number for number in free & {*previous.values()}}
        groups = [*map(tuple, worker_groups)]
        kept = {numbers[group] for group in groups if group in numbers}
        for number in self.actors.keys() - kept:  # first, to free their GPU memory
            self.kill_actor(number)
        new = [group for group in groups if group not in numbers]
        for group, placement in zip(new, self._place(new, self.actors.values()), strict=True):
            numbers[group] = self.start_actor(group, placement)
        return [numbers[group] for group in groups]

    def _place(
        self, worker_groups: Sequence[Sequence[str]], running: Collection[ActorRecord]
    ) -> list[WorkerPlacement]:
        self.reservation.acquire(len(worker_groups))
        placements = place_workers(
            worker_groups,
            self.reservation.list_machines(),
            GpuAllocator(self.reservation.gpus, self.backbone_bytes),
            [(record.names, record.placement) for record in running],
        )
        self.reservation.release_surplus([*placements, *(one.placement for one in running)])
        return placements

    def start_actor(self, names: Sequence[str], placement: WorkerPlacement, deaths: int = 0) -> int:
        """Start an actor that is named after its participants, and return its number."""
        name = names[0] if len(names) == 1 else f"{names[0]} and {len(names) - 1} more"
        # Ray frees the name of a dead actor only later, so its successors are numbered.
        self._titles[name] += 1
        title = name if self._titles[name] == 1 else f"{name} #{self._titles[name]}"
        options: dict[str, Any] = {
            "name": title,
            "num_cpus": 0,  # the reservation holds its core and GPU
            "max_restarts": 0,
            "max_task_retries": 0,
            "max_concurrency": 4,
            "scheduling_strategy": NodeAffinitySchedulingStrategy(placement.machine, soft=False),
        }
        self._count += 1
        cores = {machine.id: machine.cores for machine in self.reservation.list_machines()}
        gpu = placement.gpu.name if placement.gpu else None
        if gpu is None and self.cluster.address:
            gpu = ""  # hides the cards of other jobs
        own_cores = round(cores.get(placement.machine, 0.0))
        # Threads that share a core would wait for each other in every layer.
        slots = max(1, own_cores // self.reservation.threads) if own_cores else 0
        actor: Any = self._actor_class.options(**options).remote(names, slots, gpu)
        self.actors[self._count] = ActorRecord(
            actor, tuple(names), placement, actor.get_location.remote(), deaths
        )
        return self._count

    def restart_actor(self, names: Sequence[str], dead: ActorRecord) -> int | None:
        """Start a replacement for a dead actor, on the same machine if that is still online.

        Returns:
            The new actor's number, or None if every machine with the participants' data is offline.
        """
        placement = dead.placement
        online = {machine.id for machine in self.cluster.machines()}
        if placement.machine not in online:
            running = [one for one in self.actors.values() if one.placement.machine in online]
            lost = [
                one.names for one in self.actors.values() if one.placement.machine not in online
            ]
            # If the run holds no other machine, its new reservation must serve all lost actors.
            placement, *_ = self._place(
                [names, *(one for one in lost if one != dead.names)], running
            )
            if dead.placement.is_bound and not placement.is_bound:
                return None
        return self.start_actor(names, placement, dead.deaths + 1)

    def find_responsive_actors(self, numbers: Collection[int]) -> set[int]:
        """Return the actors that reply to a ping in time. Training actors can also reply."""
        refs = {self.actors[number].actor.get_location.remote(): number for number in numbers}
        if not refs:
            return set()
        done = self.cluster.wait(refs, len(refs), ANSWER_TIMEOUT)
        return {refs[ref] for ref in done if self._record_location(refs[ref], ref)}

    def get_actor_location(self, number: int, timeout: float = ANSWER_TIMEOUT) -> ActorLocation:
        """Return where an actor runs.

        Raises:
            ActorLost: if the actor does not reply
        """
        record = self.actors[number]
        if record.location is None:
            record.location = self.cluster.get(record.location_ref, timeout)
        return record.location

    def kill_actor(self, number: int) -> bool:
        """Kill an actor, and return whether its process has exited."""
        record = self.actors.pop(number)
        with contextlib.suppress(Exception):
            ray.kill(record.actor)
        location = record.location
        if location is None:
            return True
        if location.machine == identify_machine():
            if not _wait_for_exit(location):
                return False
            if location.ray_machine == ray.get_runtime_context().get_node_id():
                return True
        return _wait_for_actor_death(self.cluster, record.actor)

    def is_machine_lost(self, number: int) -> bool:
        """Return whether the machine that was chosen for an actor has left the cluster."""
        online = {machine.id for machine in self.cluster.machines()}
        return self.actors[number].placement.machine not in online

    def describe_actor_death(self, record: ActorRecord, loss: ActorLost) -> str:
        """Describe why an actor is dead."""
        if isinstance(loss, ActorOutOfMemory):
            return "Ray killed its process for lack of memory"
        if record.frozen:
            return "its process was frozen and did not respond"
        up = {machine.id for machine in self.cluster.machines()}
        if record.location is None or record.location.ray_machine in up:
            return "its process is gone"
        return "its machine is gone"

    def _record_location(self, number: int, ref: ray.ObjectRef[ActorLocation]) -> bool:
        try:
            self.actors[number].location = self.cluster.get(ref)
        except ActorLost:
            return False
        return True


def _wait_for_exit(location: ActorLocation) -> bool:
    """Wait for a local actor process to exit, and return whether it exited.

    It is killed if Ray has not ended it after a second.
    """
    process = processes.find_process(location.pid, location.created)
    if process is None:
        return True
    deadline = time.monotonic() + 1.0
    while processes.is_process_alive(process) and time.monotonic() < deadline:
        time.sleep(0.01)
    processes.kill_processes([process], patience=1.0)
    return not processes.is_process_alive(process)


def _wait_for_actor_death(cluster: RayCluster, actor: Any) -> bool:
    """Wait for Ray to report an actor as dead, and return False on timeout.

    If its machine was lost, this takes some seconds.
    """
    deadline = time.monotonic() + ANSWER_TIMEOUT
    while time.monotonic() < deadline:
        try:
            cluster.get(actor.get_location.remote(), timeout=1.0)
        except ActorSilent:
            time.sleep(0.1)
        except ActorLost:
            return True
        time.sleep(0.01)
    return False
