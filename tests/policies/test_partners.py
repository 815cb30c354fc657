"""Test peer selection: seeded choices among neighbours, with the promised degrees."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.policies.partners import (
    AllNeighbours,
    DisjointPairs,
    NoPartners,
    RandomNeighbours,
)
from p2pftl.policies.selection import ByEvidence, Fastest
from p2pftl.twin.interfaces import Partners

calm = settings(deadline=None)
NAMES = tuple(f"ct-{i:02d}" for i in range(1, 17))
EVERY: tuple[Partners, ...] = (
    AllNeighbours(),
    NoPartners(),
    RandomNeighbours(2),
    DisjointPairs(),
)


def others(me: str) -> tuple[str, ...]:
    return tuple(name for name in NAMES if name != me)


def test_all_registered_peer_selection_policies_are_tested() -> None:
    selections = {Fastest, ByEvidence}  # in tests/twin/test_selection.py
    assert {*map(type, EVERY), *selections} == {
        find_policy("partners", name) for name in list_policies("partners")
    }


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("policy", EVERY, ids=lambda policy: type(policy).__name__)
@calm
@given(round=st.integers(0, 10_000), seed=st.integers(0, 2**31), me=st.sampled_from(NAMES))
def test_peer_selection_is_deterministic_and_returns_sorted_unique_neighbours(
    policy: Partners, round: int, seed: int, me: str
) -> None:
    chosen = policy.choose(me, others(me), NAMES, round, seed)
    assert chosen == policy.choose(me, others(me), NAMES, round, seed)
    assert list(chosen) == sorted(set(chosen))
    assert set(chosen) <= set(others(me))


def test_peer_selection_supports_all_neighbours_and_no_neighbours() -> None:
    assert AllNeighbours().choose("ct-01", ("ct-02", "ct-16"), NAMES, 3, 0) == ("ct-02", "ct-16")
    assert NoPartners().choose("ct-01", ("ct-02", "ct-16"), NAMES, 3, 0) == ()


@calm
@given(st.integers(1, 20), st.integers(0, 15))
def test_random_peer_selection_picks_k_neighbours_or_all_if_fewer(k: int, neighbours: int) -> None:
    around = NAMES[1 : 1 + neighbours]
    assert len(RandomNeighbours(k).choose("ct-01", around, NAMES, 0, 0)) == min(k, neighbours)


def test_random_peer_selection_is_uniform_and_varies_by_twin_round_and_seed() -> None:
    counts = Counter(
        name
        for round in range(3000)
        for name in RandomNeighbours(3).choose("ct-01", others("ct-01"), NAMES, round, 5)
    )
    assert all(count == pytest.approx(600, abs=110) for count in counts.values())
    rows = {
        tuple(
            RandomNeighbours(1).choose(me, NAMES[8:], NAMES, round, seed)[0]
            for round in range(first, first + 12)
        )
        for me in NAMES[:2]
        for first in (0, 12)
        for seed in (0, 1)
    }
    assert len(rows) == 8


def test_random_peer_selection_is_unaffected_by_new_non_neighbour() -> None:
    before = [
        RandomNeighbours(2).choose("ct-05", ("ct-04", "ct-06", "ct-09"), NAMES, round, 1)
        for round in range(10)
    ]
    assert before == [
        RandomNeighbours(2).choose(
            "ct-05", ("ct-04", "ct-06", "ct-09"), (*NAMES, "ct-99"), round, 1
        )
        for round in range(10)
    ]


def test_disjoint_pairs_is_only_directed_peer_selection_policy() -> None:
    assert [policy.directed for policy in EVERY] == [False, False, False, True]
