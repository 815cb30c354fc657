"""Custom partner policy: send to `k` neighbours a round, round-robin."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar

from annotated_types import Ge

from p2pftl.policies import Partners


@dataclass(frozen=True)
class InTurn(Partners):
    """`k` neighbours a round, in turn: after enough rounds each was chosen equally often."""

    k: Annotated[int, Ge(1)] = 1

    # a chosen edge carries messages both ways, so that the mixing stays symmetric
    directed: ClassVar[bool] = False

    def choose(
        self, me: str, neighbours: Sequence[str], everyone: Sequence[str], round: int, seed: int
    ) -> tuple[str, ...]:
        turns = range(round * self.k, round * self.k + min(self.k, len(neighbours)))
        return tuple(sorted(neighbours[turn % len(neighbours)] for turn in turns))
