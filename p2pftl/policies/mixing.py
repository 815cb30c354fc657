"""Mixing policies, which set the weight of each neighbour's model in a gossip average.

W_ij is the weight that twin i gives to twin j, and the degree d_i is the number of i's partners. A
weight depends only on the two ends of its edge, so no twin needs to know the whole graph. The
remaining weight, 1 - sum_j W_ij, stays with the local model.

In a line A - B - C, Metropolis weights are 1/3 in both directions of both edges. Such symmetric
weights conserve the mean over all twins. With uniform weights, A gives B 1/2 but B gives A 1/3, so
the consensus leans towards B.

Reference: Xiao, Boyd and Lall 2005, https://doi.org/10.1109/IPSN.2005.1440896
"""

import math
from dataclasses import dataclass
from typing import Annotated, ClassVar

from annotated_types import Interval

from p2pftl.twin.interfaces import EdgeEnd, Mixing

FINGERPRINT_SCALE = (0.4, 0.07, 0.15, 0.5, 1.0, 1.0)
"""Unit of distance for each component of a scanner fingerprint.

The first three are roughly the difference between adjacent kernel groups (ln HU, 1/mm, 1/mm). The
others correspond to 1.5 versus 2.5 mm slices, 20 kV, and 1 HU of cupping.
"""


@dataclass(frozen=True)
class Metropolis(Mixing):
    """Metropolis-Hastings weights: W_ij = 1 / (1 + max(d_i, d_j)), where d is the degree.

    The weights are symmetric, so the mean of all twins is conserved (Xiao, Boyd and Lall 2005).
    """

    def weight(self, mine: EdgeEnd, peer: EdgeEnd) -> float:
        return 1.0 / (1.0 + max(mine.degree, peer.degree))


@dataclass(frozen=True)
class Uniform(Mixing):
    """Give equal weight to the local model and to each neighbour's model.

    Rows sum to one, columns only on regular graphs. On other graphs the common model that gossip
    converges to weights twin i by 1 + d_i.
    """

    def weight(self, mine: EdgeEnd, peer: EdgeEnd) -> float:
        return 1.0 / (1.0 + mine.degree)


@dataclass(frozen=True)
class Similarity(Mixing):
    """Give more weight to neighbours whose scanners are similar and in good condition.

    With degrees d, scanner qualities q and scanner fingerprints f:

        W_ij = s_ij min(q_i, q_j) / (1 + max(d_i, d_j))
        s_ij = floor + (1 - floor) exp(-|(f_i - f_j) / scale|^2 / (2 * 6))

    The matrix is symmetric and doubly stochastic. A twin of quality 0 is isolated. An unknown
    fingerprint has similarity 1, because nothing shows that the scanners differ.

    Attributes:
        floor: minimum similarity of two scanners. With 1, fingerprints are ignored.
        by_quality: whether to multiply the weight by the lower quality score of the two scanners
    """

    floor: Annotated[float, Interval(gt=0, le=1)] = 0.2
    by_quality: bool = True
    needs_device: ClassVar[bool] = True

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
        decay = math.exp(-distance / (2.0 * len(FINGERPRINT_SCALE)))
        return self.floor + (1.0 - self.floor) * decay
