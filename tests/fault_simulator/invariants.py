"""Invariants of the events of any simulated run."""

import math
from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise

import numpy as np

from p2pftl.core import events
from p2pftl.experiments.runner.round_check import ForgedRoundCheck
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.incidents import CutLink, Partition
from p2pftl.twin.spanning_tree import DEADLINES_PER_TWIN
from p2pftl.twin.transport.messages import DISHONEST_CODES
from tests.fault_simulator.scenario import FaultScenario
from tests.fault_simulator.violation import InvariantViolation
from tests.support.history import check_history
from tests.support.toys import Outcome


def check_events(outcome: Outcome, scenario: FaultScenario) -> None:
    """Check the events of a whole run.

    Raises:
        InvariantViolation: for the first invariant that does not hold
    """
    checks = [
        _find_disorder,
        _find_missing_ends,
        _find_missing_rounds,
        _find_cut_crossings,
        _find_messages_without_edge,
        _find_wrong_sizes,
        _find_false_accusations,
        _find_unreached_rounds,
        _find_split_trees,
        _find_stalled_sweeps,
        _find_incomplete_sums,
    ]
    for check in checks:
        for problem in check(outcome, scenario):
            raise InvariantViolation(problem)
    for name, vector in outcome.vectors.items():
        if not np.isfinite(vector).all():
            raise InvariantViolation(f"the final model of {name} is not finite")
    if not scenario.deaths:
        if outcome.degraded:
            raise InvariantViolation(f"degraded, but nothing has died: {outcome.degraded[0]}")
        check_history(outcome, scenario.toy, saved_every=scenario.saved_every)


def _find_disorder(outcome: Outcome, scenario: FaultScenario) -> Iterator[str]:
    """Find events that are not in the order of time and participant."""
    told = [event for event in outcome.events if not isinstance(event, events.StoppedEarly)]
    for before, after in pairwise(told):
        if (before.t, before.twin) > (after.t, after.twin) and (
            before.t > after.t or not scenario.deaths
        ):
            yield f"{type(after).__name__} of {after.twin} at {after.t:.6g} s comes too late"


def _find_missing_ends(outcome: Outcome, scenario: FaultScenario) -> Iterator[str]:
    """Find twins that neither end all their rounds nor are named with a reason."""
    ends: dict[str, list[events.Event]] = defaultdict(list)
    for event in outcome.events:
        if isinstance(event, events.TwinDone | events.TwinLost) and event.twin != CLOUD:
            ends[event.twin].append(event)
        if isinstance(event, events.Crashed):  # perhaps after its last round
            ends[event.twin].clear()
    rounds = min(
        [scenario.toy.settings.rounds, *(one.rounds for one in outcome.of(events.StoppedEarly))]
    )
    for name in scenario.toy.settings.everyone:
        if len(ends[name]) != 1:
            yield f"{name} ends {len(ends[name])} times"
            continue
        [end] = ends[name]
        if isinstance(end, events.TwinLost):
            if not (scenario.deaths and end.reason):
                yield f"{name} is lost without a reason"
            continue
        has_left = scenario.toy.simulated_network.next_recovery_time(name, end.t) == math.inf
        if isinstance(end, events.TwinDone) and end.rounds < rounds and not has_left:
            yield f"{name} ends after {end.rounds} of {rounds} rounds"


def _find_missing_rounds(outcome: Outcome, scenario: FaultScenario) -> Iterator[str]:
    """Find rounds that a twin repeats or leaves out without a reason.

    A revived twin begins again after its saved state. With a synchronous pace a twin that was
    offline or slow joins the round of others, who have sent a message in it. Only the last round of
    a twin may be left out: its state is saved before the round is reported.
    """
    completed: dict[str, int] = defaultdict(int)
    has_gap: dict[str, bool] = {}
    latest_sent = 0
    for event in outcome.events:
        if isinstance(event, events.MessageSent):
            latest_sent = max(latest_sent, event.round)
        if isinstance(event, events.Revived):
            has_gap[event.twin] = event.round > completed[event.twin]
            completed[event.twin] = event.round
        if isinstance(event, events.RoundDone):
            skipped = event.round - completed[event.twin]
            joined = scenario.toy.settings.pace.lockstep and event.round <= latest_sent
            if has_gap.get(event.twin):
                yield f"{event.twin} goes on after a round that was not reported"
            if skipped < 0 or (skipped and not joined):
                yield f"{event.twin} ends round {event.round} after {completed[event.twin]} rounds"
            completed[event.twin] = event.round + 1


def _find_cut_crossings(outcome: Outcome, scenario: FaultScenario) -> Iterator[str]:
    """Find messages that were on a link while it was cut."""
    for event in outcome.events:
        if isinstance(event, events.MessageReceived):
            ends = {event.sender, event.twin}
            # it may have been sent again, but no later than this
            sent_at = event.t - scenario.toy.simulated_network.min_latency(event.sender, event.twin)
            for incident in scenario.toy.simulated_network.incidents:
                start, stop = incident.time_span()
                if sent_at < stop and start <= event.t and _separates(incident, ends):
                    yield f"{event.sender} reaches {event.twin} across a {incident.kind}"


def _find_messages_without_edge(outcome: Outcome, scenario: FaultScenario) -> Iterator[str]:
    """Find messages between twins that no edge of their round leads along."""
    topology = scenario.toy.simulated_network.topology
    for event in outcome.of(events.MessageSent):
        ends = (event.twin, event.to)
        if CLOUD not in ends and not topology.graph(event.round).has_edge(*ends):
            yield f"{event.twin} sends to {event.to} without an edge"


def _find_wrong_sizes(outcome: Outcome, scenario: FaultScenario) -> Iterator[str]:
    """Find rounds whose size is not that of their messages."""
    settings = scenario.toy.settings
    if scenario.has_tree or settings.secure_aggregation:  # it also answers between two rounds
        return
    sent: dict[str, int] = defaultdict(int)
    for event in outcome.events:
        if isinstance(event, events.MessageSent):
            sent[event.twin] += event.bytes
        elif isinstance(event, events.Revived):
            sent[event.twin] = 0
        elif isinstance(event, events.RoundDone) and event.bytes_sent != sent.pop(event.twin, 0):
            yield f"{event.twin} has not sent {event.bytes_sent} bytes in round {event.round}"


def _find_false_accusations(outcome: Outcome, scenario: FaultScenario) -> Iterator[str]:
    """Find messages that are refused as attacks, although all participants are honest."""
    for event in outcome.of(events.MessageRefused):
        if event.code in DISHONEST_CODES:
            yield f"{event.twin} calls {event.sender} an attacker: {event.reason}"


def _separates(incident: object, ends: set[str]) -> bool:
    if isinstance(incident, CutLink):
        return set(incident.link) == ends
    if isinstance(incident, Partition):
        [group] = incident.groups  # the cloud is on the side of the named group
        return len(ends & {*group, CLOUD}) == 1
    return False


def _find_unreached_rounds(outcome: Outcome, scenario: FaultScenario) -> Iterator[str]:
    """Find a skip that would be blamed on attackers, although there are none."""
    check = ForgedRoundCheck(frozenset())
    for event in outcome.events:
        check(event)
    yield from check.reasons


def _find_split_trees(outcome: Outcome, scenario: FaultScenario) -> Iterator[str]:
    """Find twins that end with different models although nothing has kept them from one tree."""
    toy, link = scenario.toy, scenario.toy.simulated_network.default_link
    if not scenario.has_tree or scenario.deaths or toy.simulated_network.incidents or link.loss:
        return
    slowest = max(event.until - event.t for event in outcome.of(events.TrainingStarted))
    transits = [event.arrives - event.t for event in outcome.of(events.MessageSent)]
    deadline = toy.settings.pace.closing_time(0.0, all_received=False)
    is_in_time = slowest + 2 * max(transits, default=0.0) < 0.75 * deadline
    if is_in_time and len({vector.tobytes() for vector in outcome.vectors.values()}) > 1:
        yield "a tree without faults ends with different models"


def _find_incomplete_sums(outcome: Outcome, scenario: FaultScenario) -> Iterator[str]:
    """Find twins that end without the batch of every awaited twin, see `CountingSummand`."""
    awaited = scenario.toy.settings.awaited
    for name, vector in outcome.vectors.items():
        if awaited and vector[0] < len(awaited):
            yield f"{name} ends with {vector[0]:g} of {len(awaited)} batches"


def _find_stalled_sweeps(outcome: Outcome, scenario: FaultScenario) -> Iterator[str]:
    """Find a twin that was on, and waited until the limit that only an attacker should reach."""
    toy = scenario.toy
    if not scenario.has_tree:
        return
    deadline = toy.settings.pace.closing_time(0.0, all_received=False)
    if toy.settings.secure_aggregation and toy.simulated_network.default_link.jitter > deadline:
        return  # four passes over the tree, repeated, can take that long on such links
    limit = DEADLINES_PER_TWIN * len(toy.names) * deadline
    delays = (event.staleness for event in outcome.of(events.MessageReceived))
    if toy.settings.secure_aggregation and 4 * max(delays, default=0.0) > limit:
        return  # heartbeats congest the link so much that four passes over the tree do not fit
    trained_at: dict[str, float] = {}
    for event in outcome.events:
        if isinstance(
            event, events.TrainingFinished | events.TrainingRejected | events.TrainingCarriedOver
        ):
            trained_at[event.twin] = event.t
        elif isinstance(event, events.Merged) and event.t == trained_at[event.twin] + limit:
            yield f"{event.twin} waits in vain in round {event.round}"
