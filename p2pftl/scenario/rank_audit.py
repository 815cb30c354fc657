"""Find the models that an honest-but-curious twin can reconstruct in a planned run."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from p2pftl.core import codes
from p2pftl.core.events.facts import SecureAggregationFacts, StoredFacts
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.data.cohort import Shard
from p2pftl.scenario.schema import Scenario
from p2pftl.topology.graph import Topology
from p2pftl.twin.checkpoint import EMPTY_VECTOR
from p2pftl.twin.interfaces import EdgeEnd, SharedModel, WeightedUpdate
from p2pftl.twin.messaging import find_round_partners
from p2pftl.twin.secure_aggregation.pairwise import MAX_MEMBERS
from p2pftl.twin.settings import ProtocolSettings

Senders = Mapping[str, tuple[str, ...]]

CHECKED_ROUNDS = 16  # of a graph or partners that change
MAX_NAMED_TWINS = 8
MAX_AUDITED_ROUNDS = 64
MAX_AUDITED_MESSAGES = 20_000
"""Number of messages after which no further round of a changing graph is audited."""


def iterate_senders(
    settings: ProtocolSettings, topology: Topology
) -> Iterator[tuple[Senders, bool]]:
    """Yield for each round with exchange the senders of each twin, and whether edges are directed.

    If all rounds are alike, the senders are one object. Otherwise it ends after
    MAX_AUDITED_MESSAGES.
    """
    is_static = topology.static and settings.partners.chooses_all
    messages = 0
    for round in range(min(settings.rounds - settings.fine_tune, MAX_AUDITED_ROUNDS)):
        if round == 0 or not is_static:
            if messages > MAX_AUDITED_MESSAGES:
                return
            partners = [find_round_partners(topology, settings, n, round) for n in topology.names]
            senders = {name: found[1] for name, found in zip(topology.names, partners, strict=True)}
            messages += sum(map(len, senders.values()))
        yield senders, partners[0][2]


def describe_secure_aggregation(
    settings: ProtocolSettings, topology: Topology, shards: Mapping[str, Shard]
) -> StoredFacts:
    """Return the plan's facts on `secure_aggregation`, empty if off; see `audit_exchange`."""
    if settings.secure_aggregation is None:
        return {}
    samples = {name: len(shard.train) for name, shard in shards.items()}
    return {"secure_aggregation": audit_exchange(settings, topology, samples)}


def audit_exchange(
    settings: ProtocolSettings, topology: Topology, samples: Mapping[str, int]
) -> SecureAggregationFacts:
    """Audit the exchange of a run without faults, plain or secure as `settings` say.

    Args:
        samples: training samples of each twin; 1 where they are missing

    Returns:
        The fields of `RankAudit`, and: twins and planned_rounds, the size of the whole run; k,
        None for plain gossip; without_sum, the twins that get no sum in any audited round; aborted,
        the share of all sums that secure aggregation aborts.
    """
    from p2pftl.twin.secure_aggregation.rank_audit import audit_rank  # it imports scipy

    rounds: list[dict[str, dict[str, float]]] = []
    previous = None
    for senders, directed in iterate_senders(settings, topology):
        is_new, previous = senders is not previous, senders
        rounds.append(
            _weight_senders(settings, senders, directed, samples) if is_new else rounds[-1]
        )
    audit = audit_rank(topology.names, rounds, sums_only=settings.secure_aggregation is not None)
    sums = sum(map(len, rounds)) / (len(rounds) * len(topology.names))
    return {
        "rounds": audit.rounds,
        "observers": audit.observers,
        "exposed": audit.exposed,
        "twins": len(topology.names),
        "planned_rounds": settings.rounds - settings.fine_tune,
        "k": settings.secure_aggregation.k if settings.secure_aggregation else None,
        "without_sum": [n for n in topology.names if not any(n in weights for weights in rounds)],
        "aborted": round(1 - sums, 4),
    }


def _weight_senders(
    settings: ProtocolSettings, senders: Senders, directed: bool, samples: Mapping[str, int]
) -> dict[str, dict[str, float]]:
    """Return the weights of one round by receiver, without the aborted secure sums."""
    model, result = SharedModel(EMPTY_VECTOR), {}
    ends = {name: EdgeEnd(len(peers)) for name, peers in senders.items()}
    for name, peers in senders.items():
        updates = []
        for peer in peers:
            weight = settings.mixing.weight(ends[name], ends[name if directed else peer])
            updates.append(WeightedUpdate(peer, 0, model, weight, samples.get(peer, 1), 0.0))
        own = replace(model, samples=samples.get(name, 1))
        weights = settings.aggregator.merge(own, updates)[1] if updates else {}
        if not (
            settings.secure_aggregation
            and settings.secure_aggregation.find_problem(weights.values())
        ):
            result[name] = weights
    return result


def find_small_neighbourhoods(scenario: Scenario, topology: Topology) -> Iterator[Conflict]:
    """Yield a conflict if some twins have too few or too many senders for a secure sum."""
    secure_aggregation = scenario.secure_aggregation
    if secure_aggregation is None or scenario.pooled or not scenario.gossips:
        return
    rounds = min(scenario.rounds, CHECKED_ROUNDS)
    settings = ProtocolSettings(
        "", scenario.seed, rounds, topology.names, scenario.aggregator, scenario.codec,
        scenario.mixing, scenario.pace, scenario.partners,
    )  # fmt: skip
    most = dict.fromkeys(topology.names, 0)
    for senders, _ in iterate_senders(settings, topology):
        most = {name: max(count, len(senders[name])) for name, count in most.items()}
    if few := {name: count for name, count in most.items() if count < secure_aggregation.k}:
        fix = "give them more neighbours or partners, as topology: exponential does"
        if min(few.values()) >= 2:
            fix += f", or set secure_aggregation.k: {min(few.values())}"
        problem = f"a sum needs {secure_aggregation.k} neighbours, but {_list_twins(few)}"
        yield Conflict("secure_aggregation", problem, fix, codes.INVALID_SECURE_GROUP)
    if many := {name: count for name, count in most.items() if count > MAX_MEMBERS}:
        problem = f"a sum can have {MAX_MEMBERS} neighbours, but {_list_twins(many)}"
        fix = "use fewer, such as partners: {use: random, k: 4}"
        yield Conflict("secure_aggregation", problem, fix, codes.INVALID_SECURE_GROUP)


def _list_twins(counts: dict[str, int]) -> str:
    named = [f"{name} has {count}" for name, count in list(counts.items())[:MAX_NAMED_TWINS]]
    rest = len(counts) - len(named)
    return ", ".join(named) + (f", and {rest} more twins likewise" if rest else "")
