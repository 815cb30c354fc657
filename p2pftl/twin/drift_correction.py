"""Drift correction without extra messages, for gossip, a tree and FedAvg alike.

After ProxSkip (Mishchenko et al. 2022) and SCAFFOLD (Karimireddy et al. 2020). With learning rate
a, a twin's trained model x and its model m after the merge:

    d <- RETAINED d + gain (x - m) / a

and its next local training moves by -a d in addition, in equal parts after each step. So d is the
papers' control variate times the number of steps. The d of the twins in one mean change by amounts
whose weighted sum is 0, whatever their steps: the correction pulls twins together and leaves their
mean alone.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import ParameterLayout, Ranges, Vector, gather_ranges, scatter_ranges
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.interfaces import CurrentData, LocalTrainingResult
from p2pftl.twin.settings import ProtocolSettings

RETAINED = 0.95
"""Share of d that is left after a round, also after one that the twin missed.

A crash, a twin that leaves or a one-sided merge makes the sum of all d differ from 0. It would
bias every later step, and nobody knows it; so it has to fade.
"""


@dataclass(frozen=True)
class Trained:
    """The shared elements after local training, [P], with its round and the time of its end, s."""

    values: Vector
    round: int
    at: float


@dataclass(frozen=True)
class Drift:
    """How far a twin's training leads away from that of the others.

    Attributes:
        ranges: the P elements that the twin shares
        values: d, float32 [P]; 0 for norm statistics and sums, which no optimizer moves
        round: first round after the last change of d
        latest: the training that awaits its merge, else None
        previous: the training before it, if merges take older models; else None
        lagging: weight of the models in this merge that are as old as `previous`
    """

    ranges: Ranges
    values: Vector
    round: int = 0
    latest: Trained | None = None
    previous: Trained | None = None
    lagging: float = 0.0

    def realign(self, ranges: Ranges, size: int) -> Drift:
        """Return the drift of a twin that shares other elements of its `size` from now on."""
        return Drift(ranges, gather_ranges(self._expand(size), ranges), self.round)

    def compute_shift(self, training_config: TrainingConfig, round: int, size: int) -> Vector:
        """Return what the training of `round` adds to all parameters, float32 [size]."""
        return self._expand(size) * np.float32(
            -training_config.at_round(round).lr * self._fade(round)
        )

    def count_lagging(self, now: float, merged: Iterable[tuple[float, float]]) -> Drift:
        """Take note of the weight and the age, s, of each model in a merge that did not wait.

        A neighbour's older model lacks the progress of the last round, which is no drift. So it is
        compared with the own model that is nearest in time.
        """
        if self.previous is None:
            return self
        half = (now - self.previous.at) / 2
        return replace(self, lagging=sum(weight for weight, age in merged if age > half))

    def learn(
        self, merged: Vector, round: int, settings: ProtocolSettings, layout: ParameterLayout
    ) -> Drift:
        """Return the drift after the merge of `round` has turned `latest` into `merged`, [P]."""
        latest = self.latest
        previous = self.previous
        training_config = settings.corrected
        if latest is None or latest.round != round:  # not trained, or the twin has skipped rounds
            return Drift(self.ranges, self.values, self.round)
        assert training_config is not None
        gap = latest.values - merged
        if previous and self.lagging:
            gap -= np.float32(self.lagging) * (latest.values - previous.values)
        sizes = [stop - start for start, stop in layout.spans]
        is_trained = np.repeat([kind in ("weight", "norm") for kind in layout.kinds], sizes)
        gap *= gather_ranges(is_trained, self.ranges)
        gap *= np.float32(training_config.drift_correction / training_config.at_round(round).lr)
        values = gap + np.float32(self._fade(round + 1)) * self.values
        kept = None if settings.pace.lockstep else latest
        return Drift(self.ranges, values, round + 1, previous=kept)

    def _fade(self, round: int) -> float:
        return RETAINED ** max(0, round - self.round)

    def _expand(self, size: int) -> Vector:
        return scatter_ranges(np.zeros(size, np.float32), self.ranges, self.values)


def check_shifted(result: LocalTrainingResult, data: CurrentData) -> LocalTrainingResult:
    """Return the result of a training on `data`.

    Raises:
        ScenarioError: E128 if the task has ignored the drift correction
    """
    if data.shift is not None and result.steps and not result.is_shifted:
        raise ScenarioError(
            codes.CONFLICTING_SETTINGS,
            "the task or the knowledge policy trains in a way of its own, without this correction",
            where="training.drift_correction",
            fix="set it to 0, or derive the task from NetworkTask",
        )
    return result
