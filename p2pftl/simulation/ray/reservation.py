"""Reserve the cores and GPUs of a run among those that a Ray cluster has available.

Ray tells only the free resources of the whole cluster, and chooses a card for an actor without
regard to its memory. A run therefore asks each machine for single cores and cards, as placement
groups, and keeps the granted ones that its actors need. The actors run beside these groups and
request nothing themselves, so the replacement of a crashed actor never queues behind another job.

Other jobs and an autoscaler see the groups as used resources, and a waiting run as a demand
for a core for each actor.
"""

import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace

import ray
from ray.util.placement_group import (
    PlacementGroup,
    placement_group,
    placement_group_table,
    remove_placement_group,
)
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.resources import Gpu, list_gpus
from p2pftl.learning.config import DeviceChoice
from p2pftl.simulation.ray.cluster import RayCluster
from p2pftl.simulation.ray.failures import ActorLost
from p2pftl.simulation.ray.placement import Machine, WorkerPlacement

logger = logging.getLogger(__name__)

GPU_SHARES = (1.0, 0.5, 0.25, 0.125)  # the parts in which the rest of a shared card is taken
GPU_ANSWER_TIMEOUT = 120.0  # seconds
GROWTH_TIMEOUT = 60.0  # seconds for which a run awaits the next machine of a growing cluster
POLL_INTERVAL = 0.05  # seconds
REFUSED_STATES = ("NO_RESOURCES", "INFEASIBLE")


@dataclass
class _Claim:
    """A placement group of one bundle.

    Attributes:
        machine: the machine that has granted it, "" until then
        card: the card of `gpu_share`, with all of its free memory; None until it is measured
    """

    group: PlacementGroup
    cores: int
    gpu_share: float
    machine: str = ""
    card: Gpu | None = None


class Reservation:
    """The cores and GPUs that a run holds. Ray frees them when the run disconnects.

    Args:
        raise_if_stopped: called while the run waits; its exception ends the wait

    Attributes:
        gpus: the reserved cards. A share of a card counts with that share of its free memory.
        threads: number of cores that one actor can use
    """

    def __init__(
        self, cluster: RayCluster, device: DeviceChoice, raise_if_stopped: Callable[[], None]
    ) -> None:
        self.gpus: list[Gpu] = []
        self.threads = 1
        self._cluster = cluster
        self._device = device
        self._raise_if_stopped = raise_if_stopped
        self._claims: list[_Claim] = []
        self._has_surplus = False

    def list_machines(self) -> list[Machine]:
        """Return the machines that are up, each with only the cores that the run holds."""
        machines = self._cluster.machines()
        if self._cluster.address is None:  # no other job uses a private cluster
            return machines
        return [
            replace(
                one, cores=sum(claim.cores for claim in self._claims if claim.machine == one.id)
            )
            for one in machines
        ]

    def acquire(self, processes: int) -> None:
        """Reserve what is free for up to `processes` actors, and wait if nothing is.

        This does nothing while a machine with a reservation is up.

        Raises:
            UsageError: E611, if the device is "cuda" and the cluster has cores, but no GPU
        """
        machines = self._cluster.machines()
        if {claim.machine for claim in self._claims} & {machine.id for machine in machines}:
            return
        has_gpus = any(machine.gpus for machine in machines)
        needs_gpu = self._device == "cuda" or (self._device == "auto" and has_gpus)
        # A cluster without cores has yet to start its machines.
        if needs_gpu and not has_gpus and any(machine.cores for machine in machines):
            problem = "the device is cuda, but no machine of this Ray cluster has a GPU"
            raise UsageError(codes.NO_GPU_IN_CLUSTER, problem, fix="device: auto")
        self._release(self._claims)
        self._claim_free_resources(processes)
        granted = [claim.gpu_share if needs_gpu else claim.cores for claim in self._claims]
        if self._cluster.address and not any(granted):
            self._release(self._claims)  # two waiting runs must not block each other
            self._wait_for_resources(processes, needs_gpu)
            self._claim_free_resources(processes)
        self._measure_gpus()
        # A private cluster serves the later stages of a run too, which may need more.
        self._has_surplus = self._cluster.address is not None

    def release_surplus(self, placements: Collection[WorkerPlacement]) -> None:
        """Keep the cores of each actor and the cards that they use, after a new `acquire`."""
        if not self._has_surplus:
            return
        self._has_surplus = False
        cards = {(one.machine, one.gpu.name) for one in placements if one.gpu}
        needed_cores = Counter([one.machine for one in placements] * self.threads)
        unused = []
        for claim in self._claims:
            has_used_card = claim.card and (claim.machine, claim.card.name) in cards
            if has_used_card or 0 < claim.cores <= needed_cores[claim.machine]:
                needed_cores[claim.machine] -= claim.cores
            else:
                unused.append(claim)
        self._release(unused)
        self.gpus = [gpu for gpu in self.gpus if (gpu.machine, gpu.name) in cards]

    def _claim_free_resources(self, processes: int) -> None:
        if self._cluster.address:
            self._keep_granted(
                [
                    _request(1, 0, machine.id)
                    for machine in self._cluster.machines()
                    for _ in range(min(processes * self.threads, int(machine.cores)))
                ]
            )
        if self._device == "cpu":
            return
        hosts = [machine for machine in self.list_machines() if machine.cores]
        for share in GPU_SHARES:
            self._keep_granted(
                [_request(0, share, one.id) for one in hosts for _ in range(math.ceil(one.gpus))]
            )

    def _keep_granted(self, claims: Sequence[_Claim]) -> None:
        """Wait for Ray's first answer to each claim, and withdraw the refused ones."""
        self._claims += claims
        for claim in claims:
            while not _is_answered(claim):
                self._pause()
        self._release([claim for claim in claims if not claim.machine])

    def _wait_for_resources(self, processes: int, needs_gpu: bool) -> None:
        """Ask for a core for each actor, and wait for one, or for all while machines are added."""
        text = "waiting for a free core in the Ray cluster"
        if needs_gpu:
            text = "waiting for a free GPU and core in the Ray cluster; the device cpu needs no GPU"
        logger.info(text)
        self._cluster.notice(text)
        known = {machine.id for machine in self._cluster.machines()}
        pending = [_request(1, min(GPU_SHARES) if needs_gpu else 0) for _ in range(processes)]
        self._claims += pending
        deadline = math.inf
        while pending and time.monotonic() < deadline:
            self._pause()
            if hosts := {one.machine for one in pending if _is_answered(one) and one.machine}:
                deadline = time.monotonic() + (GROWTH_TIMEOUT if hosts - known else 0)
            pending = [claim for claim in pending if not claim.machine]
        self._release(pending)

    def _pause(self) -> None:
        time.sleep(POLL_INTERVAL)
        self._raise_if_stopped()
        self._cluster.check_alive()

    def _release(self, claims: Sequence[_Claim]) -> None:
        for claim in claims:
            remove_placement_group(claim.group)
        released = {claim.group.id for claim in claims}
        self._claims = [claim for claim in self._claims if claim.group.id not in released]

    def _measure_gpus(self) -> None:
        """Find the card of each claim and its free memory, and add up the shares of each card."""
        claims = [claim for claim in self._claims if claim.gpu_share]
        answers = [
            ray.remote(_describe_own_gpu)
            .options(
                num_cpus=0,
                num_gpus=claim.gpu_share,
                scheduling_strategy=PlacementGroupSchedulingStrategy(claim.group),
            )
            .remote()
            for claim in claims
        ]
        cards: dict[tuple[str, str], Gpu] = {}
        shares: dict[Gpu, float] = {}
        for claim, answer in zip(claims, answers, strict=True):
            try:
                card = replace(self._cluster.get(answer, GPU_ANSWER_TIMEOUT), machine=claim.machine)
            except ActorLost as error:
                node = claim.machine[:8]
                problem = f"a GPU of the Ray node {node} gave no answer ({error})"
                fix = "give every machine the same packages; see `ray list nodes`"
                raise UsageError(codes.PROCESS_DIED, problem, fix=fix) from error
            claim.card = card = cards.setdefault((card.machine, card.name), card)
            shares[card] = shares.get(card, 0.0) + claim.gpu_share
        self.gpus = [
            replace(card, free_bytes=card.free_bytes and int(card.free_bytes * min(share, 1)))
            for card, share in shares.items()
        ]


def _request(cores: int, gpu_share: float, machine: str = "") -> _Claim:
    """Ask Ray for resources on `machine`, or on any one machine."""
    amounts = {"CPU": float(cores), "GPU": gpu_share}
    group = placement_group(
        [{name: amount for name, amount in amounts.items() if amount}],
        bundle_label_selector=[{"ray.io/node-id": machine}] if machine else None,
    )
    return _Claim(group, cores, gpu_share)


def _is_answered(claim: _Claim) -> bool:
    """Return whether Ray has granted the claim or has refused it for now, and note its machine."""
    entry = placement_group_table(claim.group)
    if entry["state"] == "CREATED":
        claim.machine = entry["bundles_to_node_id"][0]
    return bool(claim.machine) or entry["stats"]["scheduling_state"] in REFUSED_STATES


def _describe_own_gpu() -> Gpu:
    """Return the card that Ray has given to this task."""
    name = str(ray.get_gpu_ids()[0])
    return next((gpu for gpu in list_gpus() if gpu.name == name), Gpu(name, None))
