"""The rule of `method: gossip_robust`: nearest-neighbour mixing, then the trimmed mean.

Allouah, Farhadkhani, Guerraoui, Gupta, Pinot, Stephan: "Fixing by mixing: a recipe for optimal
Byzantine ML under heterogeneity", AISTATS 2023. Trimmed mean: Yin, Chen, Ramchandran, Bartlett,
ICML 2018. The papers aggregate gradients on a server; here each twin aggregates models.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pftl.params import Vector
from p2pftl.strategies.robust import (
    Combination,
    RobustAggregator,
    average_chosen,
    measure_all_distances,
    trim_coordinates,
)


@dataclass(frozen=True)
class NearestNeighbourMixing(RobustAggregator):
    """Replace each model by the mean of the n - f nearest, then take the trimmed mean (NNM).

    A model that is far from all others is in no mean but its own, and that one is trimmed. An
    honest model with other data stays in the means of those that are nearest to it.
    """

    def combine(self, models: Sequence[Vector]) -> Combination:
        order = np.argsort(measure_all_distances(models), kind="stable")
        nearest = order[:, : len(models) - self.attackers]
        mixed, mixing = zip(*(average_chosen(models, row) for row in nearest), strict=True)
        merged, shares = trim_coordinates(mixed, self.attackers)
        return merged, shares @ np.array(mixing)
