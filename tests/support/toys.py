"""Toy tasks and runs whose correct results are known."""

import math
import os
import signal
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.core.events import Event, pack_event
from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Cohort, Sample, Shard
from p2pftl.learning.config import CLASSIFICATION_METRICS
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    RoundWorkload,
)
from p2pftl.policies.aggregators import WeightedMean
from p2pftl.policies.cloud.fedavg import FedAvg
from p2pftl.policies.codecs import Dense
from p2pftl.policies.mixing import Metropolis
from p2pftl.policies.pace import Synchronous
from p2pftl.policies.partners import AllNeighbours
from p2pftl.policies.robust import RobustAggregator
from p2pftl.reporting.results.event_log import EventDigest
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.event_queue import MessageInTransit
from p2pftl.simulation.held_events import build_incident_events
from p2pftl.simulation.interfaces import Executor, MessageDelivered
from p2pftl.simulation.local import LocalExecutor
from p2pftl.simulation.participant import SimulatedParticipant
from p2pftl.simulation.scheduler import Scheduler
from p2pftl.topology.graph import CLOUD, GraphSequence, Topology, build_graph, resolve_twin_names
from p2pftl.topology.incidents import Crash, Join, Leave, Outage, Partition, SlowLink, SlowScanner
from p2pftl.topology.links import Link
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.topology.topologies import Ring
from p2pftl.twin.asynchronous_cloud import AsynchronousCloud
from p2pftl.twin.cloud import Cloud
from p2pftl.twin.cloud_interfaces import Coordinator
from p2pftl.twin.exchange_policy import ExchangePolicy
from p2pftl.twin.gossip import PlainExchange
from p2pftl.twin.io import Peer
from p2pftl.twin.secure_aggregation.cloud import CloudSecureSum, SecureCloud
from p2pftl.twin.security.keys import KeyRing, KeyStore
from p2pftl.twin.settings import CloudSettings, ProtocolSettings
from p2pftl.twin.twin import Twin
from p2pftl.twin.twin_parts import Exchange
from tests.support.cases import slow

LAYOUT = ParameterLayout(
    ("body.weight", "head.weight"), ((4, 3), (5,)), ("weight", "weight"), (0, 1)
)

LARGE = ParameterLayout(
    ("body.weight", "head.weight"), ((200, 200), (10_000,)), ("weight", "weight"), (0, 1)
)


@dataclass(frozen=True)
class Pull:
    """Each twin is pulled towards its own random goal by `rate`; rate 0 is pure mixing.

    Starts from its own random point.
    """

    name: str
    seed: int = 1
    rate: float = 0.0
    samples: int = 10
    layout: ParameterLayout = LAYOUT

    def initial_parameters(self) -> Vector:
        return (
            make_generator(self.seed, "start", self.name)
            .standard_normal(self.layout.size)
            .astype(np.float32)
        )

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        held = len(data.cohorts.get("train", range(self.samples)))
        return RoundWorkload(self.layout.names, held, held)

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        goal = (
            make_generator(self.seed, "goal", self.name)
            .standard_normal(self.layout.size)
            .astype(np.float32)
        )
        moved = (vector + self.rate * (goal - vector)).astype(np.float32)
        return LocalTrainingResult(
            moved, float(np.square(goal - moved).mean()), self.samples, 1, 1.0
        )

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        return {"accuracy": float(vector.mean())} if split == "test" else {}


@dataclass(frozen=True)
class Large(Pull):
    """Sends messages of 200 kB, which Ray carries by reference."""

    layout: ParameterLayout = LARGE


@dataclass(frozen=True)
class Heavy(Pull):
    """Keeps a velocity and a step count between rounds, as an optimiser does."""

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        kept = optimizer_state or {
            "velocity": np.zeros(self.layout.size, np.float32),
            "step": np.zeros(1, np.float32),
        }
        goal = (
            make_generator(self.seed, "goal", self.name)
            .standard_normal(self.layout.size)
            .astype(np.float32)
        )
        velocity = (0.9 * kept["velocity"] + self.rate * (goal - vector)).astype(np.float32)
        learnt = {"velocity": velocity, "step": kept["step"] + 1}
        return LocalTrainingResult(
            vector + velocity, float(np.square(velocity).mean()), self.samples, 1, 1.0, learnt
        )


@dataclass(frozen=True)
class Validated(Heavy):
    """Is scored on validation studies, too."""

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        return {"accuracy": float(vector.mean())}


@dataclass(frozen=True)
class Poison(Pull):
    """From round 2 on the first twin's vector holds a NaN, whatever it is given."""

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        learnt = super().train_locally(vector, round, data, optimizer_state)
        if self.name == "ct-01" and round >= 2:
            learnt.vector[3] = math.nan
        return learnt


@dataclass(frozen=True)
class Together(Pull):
    """All start from one model.

    In round 0 alone each moves by `rate` towards its own goal, afterwards there is only mixing.
    """

    layout: ParameterLayout = LARGE

    def initial_parameters(self) -> Vector:
        return (
            make_generator(self.seed, "start").standard_normal(self.layout.size).astype(np.float32)
        )

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        return (
            super().train_locally(vector, round, data, optimizer_state)
            if round == 0
            else LocalTrainingResult(vector, 0.0, self.samples, 1, 0.0)
        )


@dataclass(frozen=True)
class Frozen(Together):
    """Only the head is trained and shared."""

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        return RoundWorkload(self.layout.names[1:], self.samples, self.samples)

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        learnt, (start, _) = (
            Pull.train_locally(self, vector, round, data, optimizer_state),
            self.layout.spans[1],
        )
        moved = np.concatenate([vector[:start], learnt.vector[start:]])
        return LocalTrainingResult(moved, learnt.loss, self.samples, 1, 0.2)


@dataclass(frozen=True)
class Judged(Pull):
    """Says how it does on the validation studies, too."""

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        return {"accuracy": 0.9}


@dataclass(frozen=True)
class Mortal(Pull):
    """The first twin's process is killed whenever it trains a round after the first two."""

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        if self.name == "ct-01" and round > 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return super().train_locally(vector, round, data, optimizer_state)


@dataclass(frozen=True)
class Leaky(Pull):
    """Fails with what must not be told."""

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        raise ValueError("PatientName DOE^JANE")


@dataclass(frozen=True)
class Grey:
    """A data source of grey 2 x 2 images that hold their sample's number."""

    can_rescan = False

    def read(self, samples: Sequence[Sample]) -> Cohort:
        pixels = (
            np.array([sample.index for sample in samples], np.uint8)[:, None, None]
            .repeat(2, 1)
            .repeat(2, 2)
        )
        return Cohort(pixels, np.array([sample.label for sample in samples], np.int64), "grey")

    def load_anatomy(self, samples: Sequence[Sample], slice_mm: float, kvp: float = 120) -> None:
        return None


@dataclass(frozen=True)
class Ward:
    """Makes a twin's device link: a device that knew 25 days before the run, one day per virtual
    `day_s`, and ten patients' studies.

    Attributes:
        troubles: by twin, days as the device counts them
        scanners: by twin
        arrivals: None for no archive
    """

    troubles: Mapping[str, tuple[Any, ...]] = field(default_factory=dict)
    scanners: Mapping[str, Any] = field(default_factory=dict)
    quarantine: bool = True
    arrivals: Any = None
    day_s: float = 1.0
    seed: int = 1

    def __call__(self, name: str) -> Any:
        from p2pftl.scanner.simulator.config import Ageing, SimulationConfig
        from p2pftl.scanner.simulator.device import SimulatedScanner
        from p2pftl.scanner.synthetic.study_stream import StudyArchive
        from p2pftl.twin.scanner_link import SimulatedScannerLink

        rules, scanner = (
            SimulationConfig(day_s=self.day_s, history=25, ageing=Ageing(day_hu=0.2)),
            self.scanners.get(name, AcquisitionSettings()),
        )
        device = SimulatedScanner.create_newly_installed(
            name,
            seed=self.seed,
            scanner=scanner,
            config=rules,
            scheduled_faults=self.troubles.get(name, ()),
        )
        shard = Shard(
            *(
                tuple(Sample("", row, row % 2, f"p{row}") for row in rows)
                for rows in (range(8), range(8, 10), ())
            )
        )
        cohorts = {"train": Grey().read(shard.train), "validation": Grey().read(shard.validation)}
        archive = (
            StudyArchive(name, self.seed, shard, Grey(), cohorts, scanner, self.arrivals)  # type: ignore[arg-type]
            if self.arrivals
            else None
        )
        return SimulatedScannerLink(name, device, archive, quarantine=self.quarantine)


@dataclass(frozen=True)
class Toy:
    """Picklable participant factory: builds twins (and a cloud) over the toy task."""

    settings: ProtocolSettings
    simulated_network: SimulatedNetwork
    rate: float = 0.0
    speeds: Mapping[str, float] = field(default_factory=dict)
    task: Callable[..., Any] = Pull
    device_link: Callable[[str], Any] | None = None
    coordinator: Coordinator = field(default_factory=FedAvg)
    keys: KeyStore = field(default_factory=lambda: KeyStore(KeyRing({})))

    def __post_init__(self) -> None:
        if not self.keys.ring.public.keys() >= {*self.names}:
            object.__setattr__(self, "keys", KeyStore.generate((*self.settings.everyone, CLOUD)))

    def get_speed(self, name: str) -> float:
        return self.speeds.get(name, 1.0)

    def build_exchange(self, twin: Twin) -> Exchange[Any]:
        round_trip = partial(self.simulated_network.round_trip_upper_bound, twin.name)
        if self.settings.exchange:
            assert isinstance(self.settings.exchange, ExchangePolicy)
            return self.settings.exchange.build(twin, round_trip)
        return CloudSecureSum(twin) if self.settings.secure_aggregation else PlainExchange(twin)

    def __call__(self, name: str) -> Peer:
        if name == CLOUD:
            task = self.task(self.settings.everyone[0], self.settings.seed, self.rate)
            keys = self.keys.get_keys(CLOUD)
            build = AsynchronousCloud if self.coordinator.is_asynchronous else Cloud
            build = SecureCloud if self.settings.secure_aggregation else build
            return build(
                self.coordinator,
                self.settings,
                self.simulated_network.topology,
                keys,
                task.layout,
                task,
                memory=self.coordinator.create_memory(task.initial_parameters),
            )
        about = {
            "train": 10,
            "validation": 0,
            "test": 0,
            "patients": 10,
            "labels": (),
            "scanner": {},
        }
        task = self.task(name, self.settings.seed, self.rate)
        device_link = self.device_link(name) if self.device_link else None
        return Twin(
            name,
            task,
            self.settings,
            self.simulated_network.topology,
            self.keys.get_keys(name),
            exchange=self.build_exchange,
            device_link=device_link,
            description=about,
            speed=self.get_speed(name),
        )

    def simulate(self, name: str) -> SimulatedParticipant:
        """Build a participant with its event queue, to be driven by hand."""
        return SimulatedParticipant(self(name), self.simulated_network, self.get_speed(name))

    @property
    def names(self) -> tuple[str, ...]:
        return (*self.settings.everyone, CLOUD) if self.settings.cloud else self.settings.everyone


def toy(
    topology: Topology | None = None,
    *,
    rounds: int = 5,
    link: Link | None = None,
    incidents: Sequence[Any] = (),
    cloud: CloudSettings | None = None,
    rate: float = 0.0,
    speeds: Mapping[str, float] | None = None,
    seed: int = 1,
    task: Callable[..., Any] = Pull,
    device_link: Callable[[str], Any] | None = None,
    **policies: Any,
) -> Toy:
    """A toy run: ring of eight, synchronous plain averaging unless told otherwise."""
    topology = topology or Ring(twins=8).build(seed)
    chosen: dict[str, Any] = {
        "aggregator": WeightedMean(),
        "codec": Dense(),
        "mixing": Metropolis(),
        "pace": Synchronous(),
        "partners": AllNeighbours(),
    }
    settings = ProtocolSettings(
        run="toy",
        seed=seed,
        rounds=rounds,
        everyone=topology.names,
        cloud=cloud,
        metrics=CLASSIFICATION_METRICS,
        **(chosen | policies),
    )
    simulated_network = SimulatedNetwork(topology, link or Link(), tuple(incidents), seed=seed)
    return Toy(settings, simulated_network, rate, dict(speeds or {}), task, device_link)


def make_faulty_run(**policies: Any) -> Toy:
    """Everything that can be scripted, in one run of eight twins and a cloud."""
    incidents = (
        Outage("ct-02", 1.2, 3.4),
        Outage(CLOUD, 2.0, 6.0),
        Crash("ct-03", 2.3, 1.5),
        Crash(CLOUD, 7.1, 0.7),
        Join("ct-04", 1.9),
        Leave("ct-05", 6.3),
        Partition((("ct-06", "ct-07"),), 3.0, 5.0),
        SlowLink(("ct-01", "ct-02"), 1.0, 4.0, 7.0),
        SlowScanner("ct-08", 0.5, 4.5, 3.0),
    )
    link = Link(latency=0.05, bandwidth=1e5, jitter=0.2, loss=0.1, duplication=0.2)
    speeds = {"ct-01": 0.5, "ct-06": 2.0, "ct-08": 3.0}
    cloud = CloudSettings(every=3, wait=2.0, deadline=1.0)
    return toy(
        rounds=9,
        link=link,
        incidents=incidents,
        cloud=cloud,
        rate=0.2,
        speeds=speeds,
        seed=7,
        **policies,
    )


@dataclass
class Outcome:
    events: list[Event]
    vectors: dict[str, Vector]
    degraded: list[str]
    best_vectors: dict[str, Vector | None] = field(default_factory=dict)

    @property
    def digest(self) -> str:
        """Fingerprint of events, final vectors and those of the best models."""
        made = EventDigest()
        for event in self.events:
            made.add_event_bytes(pack_event(event))
        for name in sorted(self.vectors):
            made.add_event_bytes(self.vectors[name].tobytes())
            best = self.best_vectors.get(name)
            made.add_event_bytes(b"" if best is None else best.tobytes())
        return made.hexdigest

    def of(self, kind: type[Event]) -> list[Any]:
        return [event for event in self.events if type(event) is kind]


class QuickStore(CheckpointStore):
    """Removes the last state first: ext4 makes a rename over a file wait for the disk."""

    def save(self, name: str, state: bytes | memoryview) -> None:
        self._file(name).unlink(missing_ok=True)
        super().save(name, state)


class SavingExecutor(LocalExecutor):
    """Saves the restart state of every participant, as the Ray executor does."""

    can_die_alone = True


def simulate(run: Toy, folder: Path, *, shuffle: int | None = None) -> Outcome:
    """Run a toy to its end in this process.

    `shuffle`: seed of the order in which answers and deliveries come.
    """
    return conduct(
        run,
        LocalExecutor(shuffle=None if shuffle is None else np.random.default_rng(shuffle)),
        folder,
    )


def conduct(
    run: Toy,
    swarm: Executor,
    folder: Path,
    *,
    crews: Sequence[Sequence[str]] | None = None,
    watch: Callable[[Event], None] | None = None,
) -> Outcome:
    """Run a toy to its end on `swarm`, in `crews` (default: all in one).

    `watch` is told every event.
    """
    store = QuickStore(folder) if isinstance(swarm, LocalExecutor) else CheckpointStore(folder)
    first = swarm.start_participants(run, crews or [run.names], store)
    scheduler = Scheduler(
        run.simulated_network, swarm, first, build_incident_events(run.simulated_network.timeline())
    )
    events = []
    for event in scheduler:
        events.append(event)
        if watch:
            watch(event)
    return make_outcome(events, scheduler)


def make_outcome(events: list[Event], scheduler: Scheduler) -> Outcome:
    """Return what a run came to, with the models of the twins that were not lost."""
    swarm, states = scheduler.executor, scheduler.participants
    living = [name for name, state in states.items() if name != CLOUD and not state.lost]
    return Outcome(
        events,
        {name: swarm.vector(name) for name in living},
        scheduler.degraded,
        {name: swarm.best_vector(name) for name in living},
    )


def seal_messages(run: Toy) -> Toy:
    """Return the run with messages that are serialised and signed, but not encrypted."""
    return replace(run, settings=replace(run.settings, has_forged_headers=True))


class Wire(LocalExecutor):
    """Remembers every message that is delivered."""

    def __init__(self) -> None:
        super().__init__()
        self.messages: list[MessageInTransit] = []

    def _deliver(self, turn: int) -> MessageDelivered:
        self.messages.append(self._in_flight[turn])
        return super()._deliver(turn)


def list_aggregator_cases() -> list[Any]:
    """Return all aggregators as test cases; of the robust ones `make test` takes only `nnm`."""
    return [
        slow(name)
        if name != "nnm" and RobustAggregator in find_policy("aggregator", name).__mro__
        else name
        for name in sorted(list_policies("aggregator"))
    ]


def build_one_way_topology(twins: int, edges: Iterable[tuple[int, int]]) -> Topology:
    """Return a static topology in which an edge (a, b) means only that a sends to b."""
    names = resolve_twin_names(twins, ())
    graph = GraphSequence((build_graph(names, edges, directed=True),))
    return Topology("edges", names, graph, names, directed=True)
