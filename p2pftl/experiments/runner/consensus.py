"""Measure how far the twins' models are from their mean."""

import numpy as np

from p2pftl.core.params import Ranges, Vector, gather_ranges
from p2pftl.scenario.plan import Plan


def find_compared_ranges(plan: Plan) -> Ranges:
    """Return the ranges of shared parameters on which the twins' models are compared."""
    last_round = plan.transfer.plan(plan.scenario.rounds - 1, plan.layout)
    kinds = dict(zip(plan.layout.names, plan.layout.kinds, strict=True))
    return plan.layout.ranges(name for name in last_round.shared if kinds[name] != "sum")


class ConsensusDistance:
    """An accumulator that measures in one pass how far the twins' models are from their mean.

    It sums differences from the first twin, which is near the mean, so that rounding errors stay
    small.
    """

    def __init__(self, shared: Ranges) -> None:
        self.shared = shared
        self.first: Vector = np.zeros(0, np.float32)
        self.total = np.zeros(0)
        self.squares = 0.0
        self.count = 0

    def add_model(self, vector: Vector) -> None:
        part = gather_ranges(vector, self.shared)
        if not self.count:
            self.first = part
            self.total = np.zeros(len(part))
        self.count += 1
        if not np.array_equal(part, self.first):
            difference = np.subtract(part, self.first, dtype=np.float64)
            self.total += difference
            self.squares += float(difference @ difference)

    @property
    def mean_squared_distance(self) -> float | None:
        if not self.count or not self.shared:
            return None
        return max(0.0, (self.squares - float(self.total @ self.total) / self.count) / self.count)
