"""Mixing policies: the weight of a neighbour's update.

It depends only on what both ends of the edge know, so a twin needs to know only its neighbours.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Annotated

from annotated_types import Gt, Interval

from p2pftl.twin.interfaces import EdgeEnd, Mixing

FINGERPRINT_SCALE = (0.4, 0.07, 0.15, 0.5, 1.0, 1.0)
"""Unit of distance for each number of a fingerprint: about the step between neighbouring kernel
groups (ln HU, 1/mm, 1/mm), from 1.5 to 2.5 mm slices, 20 kV and 1 HU of cupping.
"""


@dataclass(frozen=True)
class Metropolis(Mixing):
    """Metropolis-Hastings weights: W_ij = 1 / (1 + max(d_i, d_j)).

    It is symmetric, so the mean of all twins is conserved (Xiao, Boyd, Lall 2005).
    """

    def weight(self, mine: EdgeEnd, peer: EdgeEnd) -> float:
        return 1.0 / (1.0 + max(mine.degree, peer.degree))


@dataclass(frozen=True)
class Uniform(Mixing):
    """Uniform weights, the mean of the neighbourhood: W_ij = 1 / (1 + d_i).

    Rows sum to one, columns only on regular graphs. On other graphs the common model that gossip
    converges to weights twin i by 1 + d_i.
    """

    def weight(self, mine: EdgeEnd, peer: EdgeEnd) -> float:
        return 1.0 / (1.0 + mine.degree)


@dataclass(frozen=True)
class Similarity(Mixing):
    """Weight similar scanners more: W_ij = s_ij min(q_i, q_j) / (1 + max(d_i, d_j)).

    s_ij = floor + (1 - floor) exp(-|(f_i - f_j) / scale|^2 / (2 tau^2 6)) is the similarity of the
    fingerprints f, and q the quality of a device; a twin of quality 0 is isolated. The matrix is
    symmetric and doubly stochastic. An unknown fingerprint counts as similarity 1, because nothing
    shows that the scanners differ; doubts about the device are expressed by its quality.

    Attributes:
        tau: distance at which the similarity has fallen by 0.4
        floor: similarity of the most different scanners; 1 ignores the fingerprints
        by_quality: whether the quality of the devices counts
    """

    tau: Annotated[float, Gt(0)] = 1.0
    floor: Annotated[float, Interval(gt=0, le=1)] = 0.2
    by_quality: bool = True

    def weight(self, mine: EdgeEnd, peer: EdgeEnd) -> float:
        similarity = self.fingerprint_similarity(
            mine.device_status.fingerprint, peer.device_status.fingerprint
        )
        quality = 1.0
        if self.by_quality:
            quality = min(mine.device_status.quality, peer.device_status.quality)
        return similarity * quality / (1.0 + max(mine.degree, peer.degree))

    def fingerprint_similarity(self, mine: tuple[float, ...], peer: tuple[float, ...]) -> float:
        """Return the similarity s_ij of two fingerprints, from `floor` to 1."""
        if not mine or not peer:
            return 1.0
        distance = math.fsum(
            ((a - b) / unit) ** 2 for a, b, unit in zip(mine, peer, FINGERPRINT_SCALE, strict=True)
        )
        decay = math.exp(-distance / (2.0 * self.tau**2 * len(FINGERPRINT_SCALE)))
        return self.floor + (1.0 - self.floor) * decay
