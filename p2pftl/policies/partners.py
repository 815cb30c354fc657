"""Peer selection: choose the neighbours that a twin sends to in a round."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated, ClassVar

from annotated_types import Ge, Interval

from p2pftl.core.utils.rng import make_generator
from p2pftl.twin.interfaces import Partners

CACHED_DRAWS = 1 << 14
"""Number of cached draws, enough for a few rounds with a few thousand twins."""


@dataclass(frozen=True)
class AllNeighbours(Partners):
    """Send to every neighbour in every round."""

    directed: ClassVar[bool] = False
    chooses_all: ClassVar[bool] = True
    is_fixed: ClassVar[bool] = True

    def choose(
        self, me: str, neighbours: Sequence[str], everyone: Sequence[str], round: int, seed: int
    ) -> tuple[str, ...]:
        return tuple(neighbours)


@dataclass(frozen=True)
class NoPartners(Partners):
    """Send to no neighbour: the local-only baseline, the lower bound of every comparison."""

    directed: ClassVar[bool] = False
    chooses_none: ClassVar[bool] = True

    def choose(
        self, me: str, neighbours: Sequence[str], everyone: Sequence[str], round: int, seed: int
    ) -> tuple[str, ...]:
        return ()


@dataclass(frozen=True)
class RandomNeighbours(Partners):
    """Choose `k` neighbours at random, uniformly and without replacement.

    Attributes:
        k: number of neighbours that a twin chooses per round. A twin with fewer chooses all.
        directed: with false, a chosen neighbour sends its model back, so a twin sends up to 2k
            models per round on average. With true, a twin sends only to its own choice, and
            averages its model and those that arrive with equal weights, as in Epidemic Learning
            (EL-Local, de Vos et al. 2023). Nobody sends back with an asynchronous pace, or in a
            graph with one-way edges.
    """

    k: Annotated[int, Ge(1)] = 1
    directed: bool = False  # type: ignore[misc]  # a constant in other policies

    def choose(
        self, me: str, neighbours: Sequence[str], everyone: Sequence[str], round: int, seed: int
    ) -> tuple[str, ...]:
        if self.k >= len(neighbours):
            return tuple(neighbours)
        positions = _draw_neighbour_positions(self.k, len(neighbours), me, round, seed)
        return tuple(neighbours[position] for position in positions)


@lru_cache(maxsize=CACHED_DRAWS)
def _draw_neighbour_positions(
    count: int, among: int, me: str, round: int, seed: int
) -> tuple[int, ...]:
    """Pick `count` distinct neighbours at random, and return their indices in sorted order.

    The result is cached because in synchronous rounds each neighbour repeats the same draw.
    """
    chosen = make_generator(seed, "partners", me, round).choice(among, count, replace=False)
    return tuple(sorted(chosen.tolist()))


CACHED_PAIR_ROUNDS = 1 << 10
"""Number of rounds whose pairs are cached: all twins draw the same."""


@dataclass(frozen=True)
class DisjointPairs(Partners):
    """Draw random disjoint pairs of twins in each round; one of each pair sends to the other.

    Def-KT uses this policy. See `p2pftl.policies.knowledge.mutual`.

    Attributes:
        share: fraction of the twins to pair up, rounded down to whole pairs. A pair that is not
            connected by an edge exchanges nothing in that round, so only a complete topology always
            reaches this fraction.
    """

    share: Annotated[float, Interval(ge=0, le=1)] = 1.0

    directed: ClassVar[bool] = True
    forms_pairs: ClassVar[bool] = True

    def choose(
        self, me: str, neighbours: Sequence[str], everyone: Sequence[str], round: int, seed: int
    ) -> tuple[str, ...]:
        pairs = int(self.share * len(everyone)) // 2
        peer = _draw_pairs(pairs, tuple(everyone), round, seed).get(me)
        return (peer,) if peer is not None and peer in neighbours else ()


@lru_cache(maxsize=CACHED_PAIR_ROUNDS)
def _draw_pairs(pairs: int, everyone: tuple[str, ...], round: int, seed: int) -> dict[str, str]:
    """Draw disjoint pairs of twins, and return a mapping from sender to receiver."""
    order = make_generator(seed, "pairs", round).permutation(len(everyone)).tolist()
    names = [everyone[position] for position in order]
    return dict(zip(names[:pairs], names[pairs : 2 * pairs], strict=True))
