"""Checks that a scenario recovers from its faults.

Each scenario runs with a task whose parameters count the rounds of training in a model:

1. With its own faults, which may last to the end. Each twin must be current, or named by E827.
2. With faults that end, and with enough rounds after them. The last rounds must not end at a
   deadline either.
"""

import math
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import networkx as nx

from p2pftl.core import events
from p2pftl.core.utils.rng import make_generator
from p2pftl.policies.aggregators import WeightedMean
from p2pftl.policies.codecs import Dense
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.policies.robust import CoordinateMedian, NearestNeighbourMixing
from p2pftl.topology.incidents import Incident, Leave, Outage
from p2pftl.twin.selection import Selection
from tests.fault_simulator.scenario import TRAINING_SECONDS, FaultScenario, predict_round_time
from tests.fault_simulator.secure_sums import BatchSums
from tests.fault_simulator.violation import InvariantViolation
from tests.support.reporting.toy_state import build_run_state
from tests.support.toys import Outcome, Toy, simulate
from tests.support.tracer import Clock, read_clocks

MEMORY_FOLDER = Path("/dev/shm")  # files there need no disk
MAX_LAG = 2.0  # rounds of training that a current model may lack
CHECKED_ROUNDS = 3
LONG_WAIT = 1000.0  # seconds; a deadline that never passes without a fault


def check_recovery(scenario: FaultScenario) -> None:
    """Check that the twins return to their pace, and end current or reported.

    Raises:
        InvariantViolation: for the first invariant that does not hold
    """
    faulty = build_counting_run(scenario)
    _run_and_check_lags(faulty)
    calm = build_calm_run(faulty)
    outcome = _run_and_check_lags(calm)
    if not any(find_late_deadlines(calm, outcome)):
        return
    # Twins that seldom meet take longer to fall into step, and a delayed message can outlast its
    # fault. A lasting effect also shows in a much longer run.
    rounds = calm.settings.rounds
    delay = max(one.arrives - one.t for one in outcome.of(events.MessageSent) if one.arrives)
    longer = build_calm_run(faulty, 2 * rounds + math.ceil(delay / TRAINING_SECONDS))
    for problem in find_late_deadlines(longer, _run_and_check_lags(longer), rounds):
        raise InvariantViolation(f"long after the last fault, {problem}")


def _run_and_check_lags(toy: Toy) -> Outcome:
    outcome = run_toy(toy)
    for problem in find_unreported_lags(toy, outcome):
        raise InvariantViolation(problem)
    return outcome


def run_toy(toy: Toy) -> Outcome:
    with tempfile.TemporaryDirectory(dir=MEMORY_FOLDER if MEMORY_FOLDER.is_dir() else None) as path:
        return simulate(toy, Path(path))


def build_counting_run(scenario: FaultScenario) -> Toy:
    """Return the scenario with a `Clock`. Some get a robust rule, or twins that fail together."""
    generator = make_generator(scenario.seed, "recovery")
    toy = scenario.toy
    network = toy.simulated_network
    rounds = toy.settings.rounds + 4
    limits = dict.fromkeys(toy.settings.max_samples, Clock.samples)
    settings = replace(
        toy.settings, rounds=rounds, codec=Dense(), algorithms=(), max_samples=limits
    )
    is_plain = settings.aggregator == WeightedMean() and not settings.exchange
    is_plain &= not isinstance(settings.partners, Selection)  # it needs the weights
    if is_plain and not settings.secure_aggregation and generator.random() < 0.3:
        rules = [NearestNeighbourMixing(), CoordinateMedian()]
        settings = replace(settings, aggregator=rules[int(generator.integers(len(rules)))])
    if generator.random() < 0.5:
        at = float(generator.uniform(0, 2))
        until = at + float(generator.uniform(0.5, 4))
        names = [name for name in settings.everyone if generator.random() < 0.4]
        outages = (Outage(name, at, until) for name in names)
        network = replace(network, incidents=(*network.incidents, *outages))
    return replace(toy, settings=settings, simulated_network=network, task=Clock)


def build_calm_run(toy: Toy, extra_rounds: int = 0) -> Toy:
    """Return a run on reliable links whose faults end, and whose deadlines fit without faults."""
    network = toy.simulated_network
    link = replace(network.default_link, loss=0.0, jitter=min(network.default_link.jitter, 0.1))
    incidents = tuple(map(_end_incident, network.incidents))
    fastest = max(toy.speeds.values(), default=1.0)
    toy = replace(
        toy,
        simulated_network=replace(network, default_link=link, incidents=incidents),
        speeds={name: speed / fastest for name, speed in toy.speeds.items()},
    )
    if toy.settings.peer_round_time:
        toy = predict_round_time(toy)
    faults = max((one.time_span()[1] for one in incidents), default=0.0)
    rounds = math.ceil(faults / TRAINING_SECONDS) + _count_settling_rounds(toy) + CHECKED_ROUNDS
    toy = replace(toy, settings=replace(toy.settings, rounds=rounds + extra_rounds))
    # Two twins that a fault has shifted against each other wait for a round trip in turn.
    return _raise_deadlines(toy, 2 * _measure_usual_wait(toy) + 0.1)


def find_late_deadlines(
    toy: Toy, outcome: Outcome, checked_rounds: int = CHECKED_ROUNDS
) -> Iterator[str]:
    """Find last rounds that end neither with a message nor with training, and so by a timer."""
    causes = events.MessageReceived | events.TrainingFinished | events.TrainingCarriedOver
    woken = {(event.twin, event.t) for event in outcome.events if isinstance(event, causes)}
    first = toy.settings.rounds - checked_rounds
    ends = [done for done in outcome.of(events.RoundDone) if done.round >= first]
    ends += [mean for mean in outcome.of(events.CloudMerged) if mean.t >= ends[0].t]
    merged_at = {(one.twin, one.round): one.t for one in outcome.of(events.Merged)}
    for end in ends:  # a twin that scores its peers' models has stopped waiting before that
        if (end.twin, merged_at.get((end.twin, end.round), end.t)) not in woken:
            yield f"{end.twin} ends round {end.round} at a deadline"


def find_unreported_lags(toy: Toy, outcome: Outcome) -> Iterator[str]:
    """Find twins that are present at the end and lack training, but that E827 does not name.

    E827 is about faults. Without any, the count from which it is made must show the lag.
    """
    state = build_run_state(toy, outcome)
    named = (state if _has_faults(toy, outcome) else state.lags).find_twins_behind()
    held = read_clocks(outcome)
    present = held.keys() - state.influence.gone
    for name in sorted(present - named):
        comparable = {*held}
        # Such a model counts batches. A smaller part of a split network has fewer, but lacks none.
        if isinstance(toy.settings.exchange, BatchSums):
            graph = toy.simulated_network.topology.graph().subgraph(present).to_undirected()
            comparable = nx.node_connected_component(graph, name)
        most = min(max(held[other] for other in comparable), toy.settings.rounds)
        if most - held[name] > MAX_LAG:
            yield f"{name} ends with {held[name]:.1f} of {most:.1f} rounds of training, unreported"


def _has_faults(toy: Toy, outcome: Outcome) -> bool:
    """Return whether the run has an incident, a lost message, or a partner that was not in time."""
    has_losses = any(one.arrives is None for one in outcome.of(events.MessageSent))
    has_misses = any(one.missing for one in outcome.of(events.Merged))
    return bool(toy.simulated_network.incidents) or has_losses or has_misses


def _end_incident(incident: Incident) -> Incident:
    start, stop = incident.time_span()
    if isinstance(incident, Leave):
        return Outage(incident.twin, start, start + 2.0)
    if stop == math.inf:
        return replace(incident, until=start + 2.0)  # type: ignore[type-var]
    return incident


def _count_settling_rounds(toy: Toy) -> int:
    """Return the rounds in which a delay can cross the graph and return, or reach the cloud."""
    settings = toy.settings
    is_tree = isinstance(settings.exchange, SpanningTree | BatchSums)
    hops = 1 if is_tree or settings.partners.chooses_none else len(settings.everyone)
    return 2 * hops + 3 * (settings.cloud.every if settings.cloud else 1)


def _measure_usual_wait(toy: Toy) -> float:
    """Return the longest time that a twin waits in a run without faults and deadlines."""
    network = replace(toy.simulated_network, incidents=())
    control = _raise_deadlines(replace(toy, simulated_network=network), LONG_WAIT)
    return max(seconds for _, seconds in _list_waits(run_toy(control)))


def _raise_deadlines(toy: Toy, seconds: float) -> Toy:
    settings = toy.settings
    pace = settings.pace
    if isinstance(pace, Asynchronous):
        settings = replace(settings, pace=replace(pace, deadline=max(pace.max_silence, seconds)))
    else:
        deadline = pace.closing_time(0.0, all_received=False)
        settings = replace(settings, pace=Synchronous(max(deadline, seconds)))
    if cloud := settings.cloud:
        if not pace.lockstep:  # such twins keep any shift, so their uploads fill the whole period
            seconds += cloud.every * TRAINING_SECONDS
        deadline = max(cloud.deadline, seconds)
        wait = max(cloud.wait, 3 * deadline)
        settings = replace(settings, cloud=replace(cloud, wait=wait, deadline=deadline))
    return replace(toy, settings=settings)


def _list_waits(outcome: Outcome) -> Iterator[tuple[events.RoundDone, float]]:
    """Yield the end of each round in which a twin trained, and the seconds since the training."""
    trained_at: dict[str, float] = {}
    for event in outcome.events:
        if isinstance(event, events.TrainingFinished):
            trained_at[event.twin] = event.t
        elif isinstance(event, events.RoundDone) and event.twin in trained_at:
            yield event, event.t - trained_at.pop(event.twin)
