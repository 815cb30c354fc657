"""Peer selection: choose the neighbours that a twin sends to in a round."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated, ClassVar

from annotated_types import Ge, Interval

from p2pftl.core.utils.rng import make_generator
from p2pftl.twin.interfaces import Partners

CACHED_DRAWS = 1 << 14
"""Number of cached draws: enough for some rounds of some thousand twins."""


@dataclass(frozen=True)
class AllNeighbours(Partners):
    """Send to every neighbour in every round."""

    directed: ClassVar[bool] = False
    chooses_all: ClassVar[bool] = True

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
        k: number of neighbours that a twin chooses in a round; all of them if it has fewer
    """

    k: Annotated[int, Ge(1)] = 1

    directed: ClassVar[bool] = False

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
    """Return the sorted positions.

    Cached, because with a synchronous pace each neighbour draws them too.
    """
    chosen = make_generator(seed, "partners", me, round).choice(among, count, replace=False)
    return tuple(sorted(chosen.tolist()))


CACHED_PAIR_ROUNDS = 1 << 10
"""Number of rounds whose pairs are cached: all twins draw the same."""


@dataclass(frozen=True)
class DisjointPairs(Partners):
    """Draw random disjoint pairs of twins in each round; one of each pair sends to the other.

    Used by Def-KT (Li et al. 2021).

    Attributes:
        share: fraction of the twins that is paired; with 1 all are, but for one if their number is
            odd. A pair without an edge between its twins does not exchange anything in that round,
            so only a complete topology has as many pairs as asked for.
    """

    share: Annotated[float, Interval(ge=0, le=1)] = 1.0

    directed: ClassVar[bool] = True

    def choose(
        self, me: str, neighbours: Sequence[str], everyone: Sequence[str], round: int, seed: int
    ) -> tuple[str, ...]:
        pairs = int(self.share * len(everyone)) // 2
        peer = _draw_pairs(pairs, tuple(everyone), round, seed).get(me)
        return (peer,) if peer is not None and peer in neighbours else ()


@lru_cache(maxsize=CACHED_PAIR_ROUNDS)
def _draw_pairs(pairs: int, everyone: tuple[str, ...], round: int, seed: int) -> dict[str, str]:
    """Return the receiver for each sender."""
    order = make_generator(seed, "pairs", round).permutation(len(everyone)).tolist()
    names = [everyone[position] for position in order]
    return dict(zip(names[:pairs], names[pairs : 2 * pairs], strict=True))
