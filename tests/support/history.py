"""Check the invariants of a run's events (docs/security.md)."""

from collections import Counter, defaultdict

from p2pftl.core import events
from p2pftl.policies.aggregators import WeightedMean
from p2pftl.policies.mixing import Metropolis
from p2pftl.topology.graph import CLOUD
from tests.support.toys import Outcome, Toy


def check_history(outcome: Outcome, run: Toy, *, saved_every: int = 1) -> None:
    """Assert that `outcome` is a possible history of `run`, whose states are saved every few
    rounds.
    """
    times = [event.t for event in outcome.events]
    assert times == sorted(times), "events leave in order"
    _check_rounds(outcome, saved_every)
    _check_messages(outcome, run)
    _check_merges(outcome, run)
    _check_devices(outcome)


def _check_rounds(outcome: Outcome, saved_every: int) -> None:
    """Rounds rise within an incarnation, and begin again where the saved state says.

    Nothing happens after the end.
    """
    done: dict[str, int] = {}
    ended: set[str] = set()
    for event in outcome.events:
        if isinstance(event, events.Revived):
            lost = done.get(event.twin, -1) + 1 - event.round
            exact = lost == 0 or (lost > 0 and saved_every > 1)
            assert exact or event.twin == CLOUD, "begins after its saved state"
            done[event.twin] = event.round - 1
        if isinstance(
            event,
            events.TrainingStarted | events.TrainingFinished | events.RoundDone | events.Merged,
        ):
            assert event.round > done.get(event.twin, -1)
            assert event.twin not in ended
        if isinstance(event, events.RoundDone):
            done[event.twin] = event.round
        if isinstance(event, events.TwinDone):
            assert event.twin not in ended
            ended.add(event.twin)


def _check_messages(outcome: Outcome, run: Toy) -> None:
    """What was received was sent, at most once, along an edge, across no cut, by somebody who was
    up to somebody who was up.
    """
    simulated_network, sent = run.simulated_network, Counter[tuple[str, str, int]]()
    union = simulated_network.topology.union_graph()
    for event in outcome.of(events.MessageSent):
        assert CLOUD in (event.twin, event.to) or union.has_edge(event.twin, event.to)
        assert (event.arrives is None) == bool(event.lost)
        assert event.arrives is None or event.arrives >= event.t + simulated_network.min_latency(
            event.twin, event.to
        )
        sent[event.twin, event.to, event.round] += event.arrives is not None
    for event in outcome.of(events.MessageReceived):
        left = event.t - simulated_network.min_latency(
            event.sender, event.twin
        )  # it may have been sent again
        assert not simulated_network._find_link_failure(event.sender, event.twin, left, event.t), (
            "nothing crosses a cut"
        )
        assert simulated_network.next_recovery_time(event.twin, event.t) is None, (
            "who is away hears nothing"
        )
        sent[event.sender, event.twin, event.round] -= 1
    assert min(sent.values(), default=0) >= 0, "a message is received once"
    for event in outcome.events:
        if isinstance(event, events.TrainingStarted | events.MessageSent | events.Merged):
            assert simulated_network.next_recovery_time(event.twin, event.t) is None, (
                "who is away does nothing"
            )


def _check_merges(outcome: Outcome, run: Toy) -> None:
    """Merged is a subset of received.

    With undirected lockstep rounds an edge counts at both ends or at none, by Metropolis equally.
    """
    received: dict[str, set[str]] = defaultdict(set)
    edges: dict[tuple[str, str, int], float] = {}
    for event in outcome.events:
        if isinstance(event, events.MessageReceived):
            received[event.twin].add(event.sender)
        if isinstance(event, events.Merged):
            # The members of a secure sum need not be neighbours.
            assert event.weights.keys() <= received[event.twin] or run.settings.secure_aggregation
            assert event.staleness >= 0
            edges.update(
                {
                    (event.twin, sender, event.round): weight
                    for sender, weight in event.weights.items()
                }
            )
    if _symmetric(run):
        turned = {(sender, twin, round): weight for (twin, sender, round), weight in edges.items()}
        assert turned.keys() == edges.keys()
        assert (
            turned == edges
            or run.settings.aggregator != WeightedMean()
            or run.settings.mixing != Metropolis()
        )


def _check_devices(outcome: Outcome) -> None:
    """A device log comes whole and in order.

    A withheld update is merged by nobody, and whoever withholds merges nothing.
    """
    logged: Counter[str] = Counter()
    held_back: set[tuple[str, int]] = set()
    heads: dict[tuple[str, int], str] = {}
    for event in outcome.events:
        if isinstance(event, events.DeviceLogged):
            for entry in event.entries:
                assert entry["n"] <= logged[event.twin], "no entry is left out"
                assert heads.setdefault((event.twin, entry["n"]), entry["hash"]) == entry["hash"], (
                    "a revived device lives the same life"
                )
                assert entry["n"] == 0 or entry["previous"] == heads[event.twin, entry["n"] - 1]
                logged[event.twin] = max(logged[event.twin], entry["n"] + 1)
        if isinstance(event, events.UpdateWithheld):
            held_back.add((event.twin, event.round))
        if isinstance(event, events.StudiesArrived):
            assert event.images > 0 <= event.held
        if isinstance(event, events.Merged) and (event.twin, event.round) in held_back:
            assert event.weights.keys() <= {event.twin}


def _symmetric(run: Toy) -> bool:
    settings = run.settings
    whole_lives = not any(
        incident.kind in ("crash", "leave") for incident in run.simulated_network.incidents
    )
    directed = (
        settings.partners.directed
        or run.simulated_network.topology.directed
        or settings.aggregator.requires_every_update
    )
    waits = settings.pace.lockstep and not settings.pace.catch_up and not settings.exchange
    return waits and not directed and settings.cloud is None and whole_lives
