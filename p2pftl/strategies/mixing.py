"""Mixing policies: the weight of a neighbour's update.

It depends only on what both ends of the edge know, so a twin needs to know only its neighbours.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Annotated

from annotated_types import Ge, Gt, Interval

from p2pftl.protocol.interfaces import EdgeEnd

FingerprintScale = Annotated[float, Ge(0.01)]
"""At least 0.01: with a scale of 0, a scanner that does not use the others' 120 kV would be
infinitely far from them.
"""


@dataclass(frozen=True)
class Metropolis:
    """Metropolis-Hastings weights: W_ij = 1 / (1 + max(d_i, d_j)).

    It is symmetric, so the mean of all twins is conserved (Xiao, Boyd, Lall 2005).
    """

    def weight(self, mine: EdgeEnd, peer: EdgeEnd) -> float:
        return 1.0 / (1.0 + max(mine.degree, peer.degree))


@dataclass(frozen=True)
class Uniform:
    """Uniform weights, the mean of the neighbourhood: W_ij = 1 / (1 + d_i).

    Rows sum to one, columns only on regular graphs. On other graphs the common model that gossip
    converges to weights twin i by 1 + d_i.
    """

    def weight(self, mine: EdgeEnd, peer: EdgeEnd) -> float:
        return 1.0 / (1.0 + mine.degree)


@dataclass(frozen=True)
class Similarity:
    """Weight similar scanners more: W_ij = s_ij min(q_i, q_j) / (1 + max(d_i, d_j)).

    s_ij = floor + (1 - floor) exp(-|(f_i - f_j) / scale|^2 / (2 tau^2 6)) is the similarity of the
    fingerprints f, and q the quality of a device; a twin of quality 0 is isolated. The matrix is
    symmetric and doubly stochastic. An unknown fingerprint counts as similarity 1, because nothing
    shows that the scanners differ; doubts about the device are expressed by its quality.

    Attributes:
        tau: distance at which the similarity has fallen by 0.4
        floor: similarity of the most different scanners
        by_fingerprint: whether the similarity of the fingerprints counts
        by_quality: whether the quality of the devices counts
        scale: unit of distance for each number of the fingerprint, the same for all twins so that
            both ends of an edge get the same weight; the default is about the step between
            neighbouring kernel groups (ln HU, 1/mm, 1/mm), from 1.5 to 2.5 mm slices, 20 kV and
            1 HU of cupping
    """

    tau: Annotated[float, Gt(0)] = 1.0
    floor: Annotated[float, Interval(gt=0, le=1)] = 0.2
    by_fingerprint: bool = True
    by_quality: bool = True
    scale: tuple[
        FingerprintScale,
        FingerprintScale,
        FingerprintScale,
        FingerprintScale,
        FingerprintScale,
        FingerprintScale,
    ] = (0.4, 0.07, 0.15, 0.5, 1.0, 1.0)

    def weight(self, mine: EdgeEnd, peer: EdgeEnd) -> float:
        similarity = quality = 1.0
        if self.by_fingerprint:
            similarity = self.fingerprint_similarity(
                mine.device_status.fingerprint, peer.device_status.fingerprint
            )
        if self.by_quality:
            quality = min(mine.device_status.quality, peer.device_status.quality)
        return similarity * quality / (1.0 + max(mine.degree, peer.degree))

    def fingerprint_similarity(self, mine: tuple[float, ...], peer: tuple[float, ...]) -> float:
        """Return the similarity s_ij of two fingerprints, from `floor` to 1."""
        if not mine or not peer:
            return 1.0
        distance = math.fsum(
            ((a - b) / unit) ** 2 for a, b, unit in zip(mine, peer, self.scale, strict=True)
        )
        decay = math.exp(-distance / (2.0 * self.tau**2 * len(self.scale)))
        return self.floor + (1.0 - self.floor) * decay
