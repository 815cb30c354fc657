"""The rank audit against known answers, and against ranks over the rational numbers."""

from __future__ import annotations

from fractions import Fraction

import numpy as np
import pytest

from p2pftl.policies.aggregators import WeightedMean
from p2pftl.policies.codecs import Dense
from p2pftl.policies.mixing import Metropolis
from p2pftl.policies.pace import Synchronous
from p2pftl.policies.partners import AllNeighbours
from p2pftl.scenario.rank_audit import audit_exchange
from p2pftl.topology.graph import Topology
from p2pftl.topology.topologies import Complete, Regular, Ring
from p2pftl.twin.secure_aggregation.pairwise import SecureAggregation
from p2pftl.twin.secure_aggregation.rank_audit import audit_rank
from p2pftl.twin.settings import ProtocolSettings

Row = list[Fraction]


def compute_rank(rows: list[Row]) -> int:
    rank, rest = 0, [row for row in rows if any(row)]
    while rest:
        top = rest.pop()
        pivot = next(k for k, value in enumerate(top) if value)
        rest = [
            [a - row[pivot] / top[pivot] * b for a, b in zip(row, top, strict=True)] for row in rest
        ]
        rank, rest = rank + 1, [row for row in rest if any(row)]
    return rank


@pytest.mark.parametrize("sums_only", [False, True])
@pytest.mark.parametrize("order", ["aaaaa", "aabab", "abcde"])
@pytest.mark.slow_after_first
def test_it_finds_what_rational_arithmetic_finds(order: str, sums_only: bool) -> None:
    names, draw = list("012345"), np.random.default_rng(len(set(order)))
    graphs = {
        key: {
            name: {
                str(peer): 1 / int(draw.integers(3, 8))
                for peer in draw.choice([n for n in names if n != name], 2, replace=False)
            }
            for name in names
        }
        for key in order
    }
    unit = {name: [Fraction(name == other) for other in names] for name in names}
    models, seen = unit, {name: [unit[name]] for name in names}
    expected: dict[str, dict[str, int]] = {}
    for number, key in enumerate(order, 1):
        merged = {}
        for name, senders in graphs[key].items():
            own = np.array(models[name])
            steps = (
                Fraction(1, round(1 / w)) * (np.array(models[p]) - own) for p, w in senders.items()
            )
            merged[name] = list(own + sum(steps))
            seen[name] += [merged[name]] if sums_only else [models[peer] for peer in senders]
            rank = compute_rank(seen[name])
            for other in names:
                if other != name and compute_rank([*seen[name], unit[other]]) == rank:
                    expected.setdefault(name, {}).setdefault(other, number)
        models = merged
    assert expected
    assert (
        audit_rank(names, [graphs[key] for key in order], sums_only=sums_only).exposed == expected
    )


def audit_topology(topology: Topology, rounds: int) -> list[dict]:
    """Audit gossip with all neighbours and Metropolis weights, plain and secure."""
    policies = WeightedMean(), Dense(), Metropolis(), Synchronous(), AllNeighbours()
    return [
        audit_exchange(
            ProtocolSettings("", 0, rounds, topology.names, *policies, secure_aggregation=secure),
            topology,
            {},
        )
        for secure in (None, SecureAggregation())
    ]


def test_known_graphs_give_away_what_their_symmetry_leaves_alone() -> None:
    plain, secure = audit_topology(Complete(twins=8).build(0), 10)
    assert (len(plain["exposed"]["ct-01"]), secure["exposed"]) == (7, {})
    plain, secure = audit_topology(Ring(twins=16).build(0), 10)
    assert (len(plain["exposed"]["ct-01"]), len(secure["without_sum"])) == (15, 16)


def test_a_graph_without_symmetry_gives_everything_away_in_the_end() -> None:
    topology = Regular(twins=16, k=4).build(0)
    assert not audit_topology(topology, 14)[1]["exposed"]
    assert len(audit_topology(topology, 15)[1]["exposed"]["ct-01"]) == 15


def test_the_work_is_bounded_and_the_result_says_so() -> None:
    names = [f"{k:02}" for k in range(30)]
    weights = {name: {names[k - 1]: 0.5} for k, name in enumerate(names)}
    audit = audit_rank(names, [weights] * 10, sums_only=True, work_limit=2e6)
    assert 1 < audit.observers == len(audit.exposed) < 30
