"""Pairs are disjoint, exactly as many as asked for, and all twins draw the same ones."""

import pytest

from p2pftl.policies.partners import DisjointPairs

NAMES = tuple(f"ct-{k:02}" for k in range(1, 10))


def drawn(policy: DisjointPairs, round: int, seed: int = 1) -> dict[str, str]:
    chosen = {
        me: policy.choose(me, [name for name in NAMES if name != me], NAMES, round, seed)
        for me in NAMES
    }
    return {me: peers[0] for me, peers in chosen.items() if peers}


@pytest.mark.parametrize(("share", "pairs"), [(1.0, 4), (0.5, 2), (0.1, 0), (0.0, 0)])
def test_random_pairing_draws_requested_number_of_disjoint_pairs(share: float, pairs: int) -> None:
    for round in range(20):
        found = drawn(DisjointPairs(share), round)
        assert len(found) == pairs
        assert len({*found, *found.values()}) == 2 * pairs


def test_random_pairing_eventually_makes_every_twin_sender_and_receiver() -> None:
    rounds = [drawn(DisjointPairs(), round) for round in range(30)]
    assert {name for found in rounds for name in found} == set(NAMES)
    assert {name for found in rounds for name in found.values()} == set(NAMES)
    assert len({tuple(sorted(found.items())) for found in rounds}) == 30


def test_random_pairing_skips_twins_that_are_not_neighbours() -> None:
    sender, receiver = next(iter(drawn(DisjointPairs(), 0).items()))
    assert DisjointPairs().choose(sender, (), NAMES, 0, 1) == ()
    assert DisjointPairs().choose(sender, (receiver,), NAMES, 0, 1) == (receiver,)
