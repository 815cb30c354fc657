"""Predict how much each twin's training counts under push-sum."""

from collections.abc import Mapping

from p2pftl.topology.graph import Topology
from p2pftl.twin.checkpoint import EMPTY_VECTOR
from p2pftl.twin.interfaces import SharedModel
from p2pftl.twin.messaging import find_round_partners
from p2pftl.twin.settings import ProtocolSettings

MAX_ROUNDS = 100
TOLERATED_RATIO = 1.1  # of the largest share to the smallest
MAX_NAMES = 8


def predict_shares(
    topology: Topology, settings: ProtocolSettings, seconds: Mapping[str, float]
) -> dict[str, float]:
    """Return each twin's share of the training in the mass-weighted mean of all models.

    The masses are followed through the first `MAX_ROUNDS` rounds, without faults.

    Args:
        seconds: the time of each twin's training, in any unit. It matters only without lockstep.
    """
    turns: dict[float, list[tuple[str, int]]] = {}
    for round in range(min(settings.rounds - settings.fine_tune, MAX_ROUNDS)):
        for name in topology.names:
            end = round if settings.pace.lockstep else (round + 1) * seconds[name]
            turns.setdefault(end, []).append((name, round))
    masses = dict.fromkeys(topology.names, 1.0)
    unmerged = dict.fromkeys(topology.names, 0.0)
    totals = dict.fromkeys(topology.names, 0.0)
    for _, turn in sorted(turns.items()):
        earlier = {name: unmerged[name] for name, _ in turn}
        for name, round in turn:
            own = SharedModel(EMPTY_VECTOR, mass=masses[name])
            totals[name] += own.mass * settings.aggregator.get_training_factor(own)
            receivers, _, _ = find_round_partners(topology, settings, name, round)
            sent, kept = settings.aggregator.share(own, len(receivers), 0)
            masses[name] = kept.mass
            for receiver in receivers:
                unmerged[receiver] += sent.mass
        for name, _ in turn:
            arrived = unmerged[name] if settings.pace.lockstep else earlier[name]
            masses[name] += arrived
            unmerged[name] -= arrived
    total = sum(totals.values())
    return {name: value / total for name, value in totals.items()}


def describe_unequal_shares(shares: Mapping[str, float]) -> str:
    """List the smallest and largest shares in one sentence, or return "" if all are alike."""
    ranked = sorted(shares, key=shares.__getitem__)
    if shares[ranked[-1]] <= TOLERATED_RATIO * shares[ranked[0]]:
        return ""
    parts = [f"{name} {100 * shares[name]:.2g} %" for name in ranked]
    if len(parts) > MAX_NAMES:
        parts = [*parts[: MAX_NAMES // 2], "…", *parts[-MAX_NAMES // 2 :]]
    return (
        "push-sum cannot weigh the twins equally with these links and speeds. Predicted shares of"
        f" the training: {', '.join(parts)}"
    )
