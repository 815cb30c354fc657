"""Decide which twins train in a round.

Every participant computes the server's sample from the seed and the round. The choice therefore
needs no message and no saved state, and a server cannot pick the members of a secure sum.

Reference for client sampling: McMahan et al. 2017, https://arxiv.org/abs/1602.05629
"""

import math
from dataclasses import dataclass, replace
from functools import lru_cache

from p2pftl.core.utils.rng import make_generator


def count_sampled_twins(fraction: float, twins: int) -> int:
    """Compute how many twins client sampling selects in a round.

    This is `fraction` of the twins, rounded to the nearest whole number but at least 1.
    """
    return max(1, math.floor(fraction * twins + 0.5))


@dataclass(frozen=True)
class ClientSampling:
    """Random client sampling, which selects the twins that train for each server aggregation.

    The sample is uniform, without replacement, and drawn anew for each upload.

    Attributes:
        candidates: names of the twins that can train, sorted
        count: number of twins in a sample
        every: number of rounds for which a sample trains before it uploads
    """

    candidates: tuple[str, ...]
    count: int
    every: int
    seed: int

    def draw_twins(self, round: int) -> frozenset[str]:
        """Return the names of the twins that train in `round`."""
        return _draw_sample(self, round // self.every)

    def draw_subsample(self, round: int, count: int) -> frozenset[str]:
        """Return up to `count` of the twins that train in `round`, chosen at random."""
        return replace(self, count=min(count, self.count)).draw_twins(round)

    def find_needed_twins(self, round: int) -> frozenset[str]:
        """Return the twins that train in `round`, and those that need its mean to train next."""
        return self.draw_twins(round) | self.draw_twins(round + self.every)


@lru_cache(maxsize=16)
def _draw_sample(sampling: ClientSampling, upload: int) -> frozenset[str]:
    generator = make_generator(sampling.seed, "client sampling", upload)
    return frozenset(generator.permutation(sampling.candidates)[: sampling.count].tolist())
