"""Draws a random small scenario, with its faults, from a seed."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import permutations
from typing import Any

import numpy as np

from examples.own_exchange import RelaySum
from p2pftl.core.errors import ScenarioError
from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.algorithms.drift_correction import DriftCorrection
from p2pftl.learning.config import CLASSIFICATION_METRICS
from p2pftl.policies.aggregators import PushSum, WeightedMean
from p2pftl.policies.cloud.clustered import ClusteredFL
from p2pftl.policies.cloud.fedavg import FedAvg
from p2pftl.policies.cloud.fedbuff import FedBuff
from p2pftl.policies.codecs import Dense, Half, Int8
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.policies.mixing import Metropolis, Uniform
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.policies.partners import (
    AllNeighbours,
    DisjointPairs,
    NoPartners,
    RandomNeighbours,
)
from p2pftl.policies.selection import ByEvidence, Fastest
from p2pftl.scenario.sections import StopSection
from p2pftl.topology import topologies
from p2pftl.topology.graph import CLOUD, Topology
from p2pftl.topology.incidents import (
    Crash,
    CutLink,
    Incident,
    Join,
    Leave,
    Outage,
    Partition,
    SlowLink,
    SlowScanner,
)
from p2pftl.topology.links import Link
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.topology.timeline import check_incidents
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from p2pftl.twin.selection import PeerView, Selection, Weights
from p2pftl.twin.settings import CloudSettings, ProtocolSettings
from tests.fault_simulator.secure_sums import BatchSums
from tests.fault_simulator.task import GoalTask, UnequalTask
from tests.support.toys import Toy, build_one_way_topology

TRAINING_SECONDS = 0.5
"""The time for which a toy twin of speed 1 trains in each round."""
MESSAGE_BYTES = 330
"""The approximate size of a toy twin's message."""
FIRST_SECURE_SEED = 1_000_000
"""From this seed on, every scenario has a secure sum."""
FIRST_WAITING_SEED = 2_000_000
"""From this seed on, a sum of batches waits for its members, and every fault ends."""
BUFFER_SEEDS = range(500_000, 600_000)
"""The seeds with an asynchronous cloud."""
SELECTION_SEEDS = range(600_000, 700_000)
"""The seeds whose twins choose their peers by what they know."""
ONE_WAY_SEEDS = range(700_000, 800_000)
"""The seeds whose graph is static and has one-way edges."""
CUSTOM_EXCHANGE_SEEDS = range(800_000, 900_000)
"""The seeds with an exchange that knows nothing of absence."""
LOSSY_HYBRID_SEEDS = range(900_000, 1_000_000)
"""The seeds with gossip and a cloud, on links that lose messages for good."""
FAMILY_SHARES = {
    0: 0.56,
    BUFFER_SEEDS.start: 0.03,
    SELECTION_SEEDS.start: 0.06,
    ONE_WAY_SEEDS.start: 0.08,
    CUSTOM_EXCHANGE_SEEDS.start: 0.08,
    LOSSY_HYBRID_SEEDS.start: 0.08,
    FIRST_SECURE_SEED: 0.08,
    FIRST_WAITING_SEED: 0.03,
}
"""The first seed of each family of scenarios, and the family's share of a sweep."""


@dataclass(frozen=True)
class FaultScenario:
    """A small run and the faults that no scenario can script.

    Attributes:
        seed: seed that everything was drawn from
        toy: participants, protocol, links and scripted incidents
        processes: names of the participants in each process
        saved_every: number of rounds from one saved state to the next
        deaths: largest number of processes that die unscripted
        unrevivable: participants whose saved state cannot be read
        stop: when the run ends early, None for never
    """

    seed: int
    toy: Toy
    processes: tuple[tuple[str, ...], ...]
    saved_every: int
    deaths: int
    unrevivable: frozenset[str]
    stop: StopSection | None

    @property
    def conserves_mass(self) -> bool:
        """Whether the sum of all push-sum masses never changes: no process dies."""
        crashes = any(isinstance(one, Crash) for one in self.toy.simulated_network.incidents)
        return self.toy.settings.aggregator == PushSum() and not crashes and not self.deaths

    @property
    def conserves_mean(self) -> bool:
        """Whether the sum of all models times their mass never changes, either."""
        if self.toy.simulated_network.incidents and not self.toy.settings.pace.lockstep:
            return False  # a twin that returns takes its peers' model
        if self.toy.settings.pace.catch_up:
            return False  # so does one that skips rounds
        return self.conserves_mass and self.toy.rate == 0 and self.toy.settings.codec == Dense()

    @property
    def has_tree(self) -> bool:
        """Whether the twins add up their values along a spanning tree."""
        return isinstance(self.toy.settings.exchange, SpanningTree | BatchSums)

    def describe(self) -> str:
        """Return the scenario as text, one fact per line."""
        settings, simulated_network = self.toy.settings, self.toy.simulated_network
        facts = {
            "topology": f"{simulated_network.topology.kind}, {len(settings.everyone)} twins",
            "rounds": settings.rounds,
            "exchange": settings.exchange,
            "secure aggregation": settings.secure_aggregation,
            "awaited": settings.awaited and sorted(settings.awaited),
            "drift correction": settings.algorithms,
            "aggregator": settings.aggregator,
            "codec": settings.codec,
            "mixing": settings.mixing,
            "pace": settings.pace,
            "predicted round": settings.peer_round_time or None,
            "partners": settings.partners,
            "cloud": settings.cloud and f"{self.toy.coordinator}, {settings.cloud}",
            "evaluate": settings.evaluate,
            "learning rate": self.toy.rate,
            "speeds": {name: round(speed, 3) for name, speed in self.toy.speeds.items()},
            "link": simulated_network.default_link,
            "processes": " | ".join(" ".join(names) for names in self.processes),
            "saved every": f"{self.saved_every} rounds",
            "unscripted deaths": f"up to {self.deaths}",
            "stop": self.stop,
            "cannot be revived": ", ".join(sorted(self.unrevivable)) or None,
        }
        lines = [f"{name}: {fact}" for name, fact in facts.items() if fact is not None]
        return "\n".join(lines + [f"incident: {one}" for one in simulated_network.incidents])


def draw_scenario(seed: int) -> FaultScenario:
    """Return the scenario of `seed`: always the same."""
    generator = make_generator(seed, "simulation")
    topology = _draw_topology(generator, seed)
    while seed in SELECTION_SEEDS and topology.directed:
        topology = _draw_topology(generator, seed)
    while seed >= FIRST_SECURE_SEED and not _fits_secure_sum(topology):
        topology = _draw_topology(generator, seed)
    rounds = int(generator.integers(2, 9))
    policies = _draw_policies(generator)
    cloud = None
    if not policies["aggregator"].requires_every_update and generator.random() < 0.35:
        every, wait, deadline = generator.integers(1, 4), *generator.uniform(0.1, 5.0, 2)
        cloud = CloudSettings(int(every), float(wait), float(deadline))
    settings = ProtocolSettings(
        run="simulation",
        seed=seed,
        rounds=rounds,
        everyone=topology.names,
        cloud=cloud,
        evaluate=int(generator.integers(1, 4)),
        metrics=CLASSIFICATION_METRICS,
        **policies,
    )
    incidents = _draw_incidents(generator, topology, cloud=cloud is not None, end=rounds * 0.9)
    speeds = {name: float(2 ** generator.uniform(-2, 2)) for name in topology.names}
    toy = Toy(
        settings,
        SimulatedNetwork(topology, _draw_link(generator), incidents, seed=seed),
        rate=_choose(generator, [0.0, 0.0, 0.1, 0.5]),
        speeds=speeds if generator.random() < 0.5 else {},
        task=GoalTask,
        coordinator=_choose(generator, [FedAvg(), FedAvg(), ClusteredFL(after=1)]),
    )
    deaths = int(generator.integers(1, 7)) if generator.random() < 0.4 else 0
    unrevivable = _choose_some(generator, toy.names, 0.1) if deaths else ()
    if seed in CUSTOM_EXCHANGE_SEEDS:
        toy = _draw_custom_exchange(generator, toy)
    elif seed in BUFFER_SEEDS:
        toy = _draw_buffer(generator, toy)
    elif seed in SELECTION_SEEDS:
        toy = _draw_selection(generator, toy)
    elif seed in LOSSY_HYBRID_SEEDS:
        toy = _draw_lossy_hybrid(generator, toy)
    else:
        toy = _draw_exact(make_generator(seed, "exact"), toy)
    if seed >= FIRST_SECURE_SEED:
        toy = _draw_secure(make_generator(seed, "secure"), toy)
    stops = make_generator(seed, "stop").random() < 0.15
    if seed >= FIRST_WAITING_SEED:
        toy = _draw_waiting(make_generator(seed, "waiting"), toy)
        unrevivable = ()
        stops = False
    if make_generator(seed, "planned").random() < 0.8:  # the others are like live runs
        toy = predict_round_time(toy)
    return FaultScenario(
        seed,
        toy,
        _draw_processes(generator, toy),
        int(generator.integers(1, 4)),
        deaths,
        frozenset(unrevivable),
        StopSection("loss", 1, 0.5) if stops else None,
    )


def predict_round_time(toy: Toy) -> Toy:
    """Tell the twins how long a round takes without faults, roughly as a plan would."""
    network = toy.simulated_network
    training = max(
        TRAINING_SECONDS * network.bound_compute_slowdown(name) / toy.speeds.get(name, 1.0)
        for name in toy.settings.everyone
    )
    hops = 3 * len(toy.settings.everyone) if toy.settings.exchange else 1
    link = network.default_link
    delay = hops * (link.latency + link.jitter + MESSAGE_BYTES / link.bandwidth)
    seconds = training + delay * network.bound_link_slowdown(to_cloud=False)
    return replace(toy, settings=replace(toy.settings, peer_round_time=seconds))


def _draw_custom_exchange(generator: np.random.Generator, toy: Toy) -> Toy:
    """Give a run the example of an exchange, and absences by round besides its other faults."""
    absent = {name: [(1, 3)] for name in _choose_some(generator, toy.settings.everyone, 0.2)}
    settings = replace(
        toy.settings, exchange=RelaySum(), aggregator=WeightedMean(), absent_rounds=absent
    )
    return replace(toy, settings=settings)


@dataclass(frozen=True)
class LeastAsked(Selection):
    """Has a lasting state and a note, asks unreachable neighbours too, and scores their models."""

    uses_patients = True

    def plan(self, view: PeerView) -> Weights:
        peer = min(view.neighbours, key=lambda one: view.state.get(one.name, 0))
        view.state[peer.name] = view.note["asked"] = view.state.get(peer.name, 0) + 1
        return {peer.name: 0.5}

    def weigh(self, view: PeerView, weights: Weights) -> Weights:
        return {name: 0.4 if view[name].score() and view[name].note else 0.5 for name in weights}


def _draw_selection(generator: np.random.Generator, toy: Toy) -> Toy:
    settings = replace(
        toy.settings,
        aggregator=WeightedMean(),
        partners=_choose(generator, [Fastest(1), Fastest(2, 0.0), ByEvidence(), LeastAsked()]),
        pace=Synchronous(float(generator.uniform(0.05, 8))),
    )
    return replace(toy, settings=settings)


def _draw_buffer(generator: np.random.Generator, toy: Toy) -> Toy:
    settings = replace(
        toy.settings,
        cloud=replace(toy.settings.cloud or CloudSettings(1, 4.0, 2.0), is_asynchronous=True),
        aggregator=WeightedMean(),
        partners=NoPartners(),
        pace=Asynchronous(),
    )
    return replace(toy, settings=settings, coordinator=FedBuff(int(generator.integers(1, 4))))


def _draw_lossy_hybrid(generator: np.random.Generator, toy: Toy) -> Toy:
    settings = replace(
        toy.settings,
        cloud=toy.settings.cloud or CloudSettings(int(generator.integers(1, 4)), 4.0, 2.0),
        aggregator=WeightedMean(),
        partners=AllNeighbours(),
        pace=Synchronous(float(generator.uniform(0.05, 8))),
    )
    link = replace(toy.simulated_network.default_link, loss=0.3, timeout=0.0)
    network = replace(toy.simulated_network, default_link=link)
    return replace(toy, settings=settings, simulated_network=network)


def _draw_exact(generator: np.random.Generator, toy: Toy) -> Toy:
    """Give some runs a tree and some a drift correction; the other draws stay as they are."""
    settings, topology = toy.settings, toy.simulated_network.topology
    is_fixed = topology.static and not topology.directed
    if is_fixed and not settings.cloud and generator.random() < 0.4:
        settings = replace(
            settings,
            exchange=SpanningTree(),
            aggregator=WeightedMean(),
            codec=Dense(),
            mixing=Metropolis(),
            pace=Synchronous(float(generator.uniform(0.05, 8))),
            partners=AllNeighbours(),
            max_samples={name: UnequalTask(name).samples for name in topology.names},
        )
    if settings.aggregator == WeightedMean() and generator.random() < 0.5:
        settings = replace(settings, algorithms=(DriftCorrection(0.5),))
    return replace(toy, settings=settings, task=UnequalTask if settings.exchange else toy.task)


def _fits_secure_sum(topology: Topology) -> bool:
    return topology.static and not topology.directed and len(topology.names) > 2


def _draw_secure(generator: np.random.Generator, toy: Toy) -> Toy:
    """Give a run a secure sum: at its cloud, or of models or batches along a tree."""
    cloud, names = toy.settings.cloud, toy.settings.everyone
    settings = replace(
        toy.settings,
        secure_aggregation=SecureAggregation(_choose(generator, [2, 3, 3])),
        exchange=None if cloud else _choose(generator, [SpanningTree(), BatchSums()]),
        cloud=cloud and replace(cloud, wait=3 * cloud.deadline),
        partners=NoPartners() if cloud else AllNeighbours(),
        aggregator=WeightedMean(),
        codec=Dense(),
        mixing=Metropolis(),
        pace=Synchronous(float(generator.uniform(0.05, 8))),
        max_samples={name: UnequalTask(name).samples for name in names},
    )
    return replace(toy, settings=settings, task=UnequalTask, coordinator=FedAvg())


def _draw_waiting(generator: np.random.Generator, toy: Toy) -> Toy:
    """Let a sum of batches wait for all twins or all but one, through faults that outlast it."""
    topology = toy.simulated_network.topology
    names = topology.names
    excused = {_choose(generator, names)} if generator.random() < 0.3 else set()
    settings = replace(
        toy.settings,
        rounds=int(generator.integers(1, 4)),
        secure_aggregation=SecureAggregation(2),
        exchange=BatchSums(),
        cloud=None,
        partners=AllNeighbours(),
        pace=Synchronous(4.0),
        awaited=frozenset(names) - excused,
    )
    weekend = Crash(_choose(generator, names), _round_time(generator.uniform(0, 2)), 20.0)
    incidents = [
        one
        for one in _draw_incidents(generator, topology, cloud=False, end=25.0)
        if not isinstance(one, Leave | Join) and math.isfinite(one.time_span()[1])
        if not (isinstance(one, Crash) and _overlaps_crash(one, [weekend]))
    ]
    link = Link(latency=0.2, jitter=0.1, loss=_choose(generator, [0.0, 0.1]), timeout=1.0)
    network = SimulatedNetwork(topology, link, (weekend, *incidents), seed=settings.seed)
    return replace(toy, settings=settings, simulated_network=network)


def _draw_topology(generator: np.random.Generator, seed: int) -> Topology:
    twins = int(generator.integers(2, 8))
    if seed in ONE_WAY_SEEDS:
        return _draw_one_way_graph(generator, twins + 1)
    policies: list[Any] = [
        topologies.Ring(twins),
        topologies.Complete(twins),
        topologies.Star(twins),
        topologies.Line(twins),
        topologies.Grid(2, max(1, twins // 2)),
        topologies.OnePeerExponential(twins),
        topologies.Epidemic(2, 2 * (twins // 2) + 2),
    ]
    built: Topology = _choose(generator, policies).build(seed)
    return built


def _draw_one_way_graph(generator: np.random.Generator, twins: int) -> Topology:
    """Return a one-way line with random further edges. It need not be strongly connected."""
    edges = {(k, k + 1) for k in range(twins - 1)}
    edges |= {pair for pair in permutations(range(twins), 2) if generator.random() < 0.25}
    return build_one_way_topology(twins, edges - {(1, 0)})


def _draw_policies(generator: np.random.Generator) -> Mapping[str, Any]:
    """Return policies that a scenario file may combine."""
    aggregator = _choose(
        generator,
        3 * [WeightedMean()] + 2 * [PushSum()],
    )
    codecs: list[Any] = [Dense(), Dense(), Half(), Int8()]
    deadline, staleness, power = generator.uniform(0.05, 8), generator.integers(4), 0.5
    return {
        "aggregator": aggregator,
        "codec": _choose(generator, codecs),
        "mixing": _choose(generator, [Metropolis(), Uniform()]),
        "pace": _choose(
            generator, [Synchronous(float(deadline)), Asynchronous(int(staleness), power)]
        ),
        "partners": _choose(
            generator,
            3 * [AllNeighbours()]
            + [
                NoPartners(),
                RandomNeighbours(1),
                RandomNeighbours(2),
                RandomNeighbours(1, directed=True),
                RandomNeighbours(2, directed=True),
            ]
            + [DisjointPairs()],
        ),
    }


def _draw_link(generator: np.random.Generator) -> Link:
    return Link(
        latency=_choose(generator, [0.0, 0.001, 0.05, 0.05, 0.7]),
        bandwidth=_choose(generator, [1e3, 1e7]),
        jitter=_choose(generator, [0.0, 0.0, 0.1, 3.0]),
        loss=_choose(generator, [0.0, 0.0, 0.1, 0.4]),
        duplication=_choose(generator, [0.0, 0.0, 0.3]),
        timeout=_choose(generator, [0.0, 5.0, 60.0]),
    )


def _draw_incidents(
    generator: np.random.Generator, topology: Topology, *, cloud: bool, end: float
) -> tuple[Incident, ...]:
    """Return up to eight incidents before virtual time `end` that a scenario file may combine."""
    names = (*topology.names, CLOUD) if cloud else topology.names
    incidents: tuple[Incident, ...] = ()
    for _ in range(int(generator.integers(0, 9)) if generator.random() < 0.8 else 0):
        drawn = _draw_incident(generator, names, topology, end)
        try:
            check_incidents((*incidents, drawn), topology, cloud=cloud)
        except ScenarioError:
            continue
        if not (isinstance(drawn, Crash) and _overlaps_crash(drawn, incidents)):
            incidents = (*incidents, drawn)
    return incidents


def _draw_incident(
    generator: np.random.Generator, names: Sequence[str], topology: Topology, end: float
) -> Incident:
    name = _choose(generator, names)
    others = [*topology.possible_neighbours(name), CLOUD] if name != CLOUD else topology.names
    link = (name, _choose(generator, others))
    at = _round_time(generator.uniform(0, end))
    length = _round_time(generator.exponential(end / 4)) + 0.01
    until = None if generator.random() < 0.1 else at + length
    factor = float(generator.integers(2, 20))
    group = _choose_some(generator, topology.names, 0.5) or (topology.names[0],)
    draws: list[Callable[[], Incident]] = [
        lambda: Crash(name, at, length),
        lambda: Crash(name, at, length),
        lambda: Outage(name, at, until),
        lambda: Partition((tuple(group),), at, until),
        lambda: CutLink(link, at, until),
        lambda: SlowLink(link, at, until, factor),
        lambda: SlowScanner(name, at, until, factor),
        lambda: Join(name, at),
        lambda: Leave(name, at),
    ]
    return draws[int(generator.integers(len(draws)))]()


def _overlaps_crash(crash: Crash, incidents: Sequence[Incident]) -> bool:
    start, stop = crash.time_span()
    others = [one for one in incidents if isinstance(one, Crash) and one.twin == crash.twin]
    return any(start < other.time_span()[1] and other.at < stop for other in others)


def _draw_processes(generator: np.random.Generator, toy: Toy) -> tuple[tuple[str, ...], ...]:
    """Return who shares a process; the cloud and twins with scripted crashes have their own."""
    alone = {
        CLOUD,
        *(one.twin for one in toy.simulated_network.incidents if isinstance(one, Crash)),
    }
    packed: dict[int, list[str]] = {}
    size = int(generator.integers(1, 4))
    for position, name in enumerate(name for name in toy.names if name not in alone):
        packed.setdefault(position // size, []).append(name)
    return (*map(tuple, packed.values()), *((name,) for name in toy.names if name in alone))


def _choose(generator: np.random.Generator, options: Sequence[Any]) -> Any:
    return options[int(generator.integers(len(options)))]


def _choose_some(
    generator: np.random.Generator, names: Sequence[str], share: float
) -> tuple[str, ...]:
    return tuple(name for name in names if generator.random() < share)


def _round_time(seconds: float) -> float:
    """Return a time on a grid, so that some things happen at the same instant."""
    return math.ceil(seconds * 20) / 20
