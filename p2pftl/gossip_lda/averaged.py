"""The closed-form head under a method that averages: FedAvg's server, or a spanning tree.

These protocols carry only shared parameters. Here, and only here, the twin's record is therefore
appended to its parameter vector, and the twin gets back the mean of all records. Dividing the
penalty by the number of twins gives the same head as their sum. There are no checks of single
sites, no calibration and no peer weights.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from p2pftl.core.params import Vector, scatter_ranges
from p2pftl.gossip_lda.heads import fit_heads
from p2pftl.gossip_lda.learner import LdaLearner, get_tensor
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    PostprocessedModel,
    Teacher,
)

MEAN_RECORD = "lda.mean_record"


@dataclass(frozen=True)
class AveragedLdaLearner(LdaLearner):
    """A learner that shares its record as parameters, and fits its head to their mean.

    Attributes:
        senders: see `TwinSetup`, also for `exact_rounds`
    """

    senders: int
    exact_rounds: int

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Replace the mean by the twin's record, if that has changed or the next mean is exact.

        Otherwise the twin keeps the mean, which therefore survives an outage of the server.
        """
        result = super().train_locally(vector, round, data, optimizer_state)
        record = self.get_estimator(data).statistics.record
        state = {"record": record.digest}  # a learner has no other state that survives a crash
        if state != optimizer_state or round < self.exact_rounds:
            vector = scatter_ranges(vector, self.layout.ranges([MEAN_RECORD]), record.values)
        return replace(result, vector=vector, optimizer_state=state)

    def finish_round(
        self, vector: Vector, round: int, data: CurrentData, *, is_last: bool
    ) -> PostprocessedModel:
        """Fit the model's head to the merged mean."""
        return PostprocessedModel(self._fit_head(vector, data))

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        # The cloud scores its mean without finishing a round.
        return super().score(self._fit_head(vector, data), split, data, round)

    def _fit_head(self, vector: Vector, data: CurrentData) -> Vector:
        estimator = self.get_estimator(data)
        mean = self.record_format.decode(get_tensor(vector, self.layout, MEAN_RECORD))
        penalty = replace(estimator.penalty, factor=estimator.penalty.factor / self.senders)
        heads = fit_heads(mean, penalty)
        vector = self.keep_shared_heads(vector, estimator, heads)
        return self.write_heads(vector, heads, [1.0] * len(heads))
