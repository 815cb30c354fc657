"""The closed-form head under a method that averages: FedAvg's server, or a spanning tree.

These protocols carry only shared parameters. Here, and only here, the twin's record is therefore
appended to its parameter vector, and the twin gets back the mean of all records. Dividing the
penalty by the number of records gives the same head as their sum. There are no checks of single
sites, no calibration and no peer weights.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from p2pftl.core.params import MEMBER_COUNT, Vector, scatter_ranges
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

    `MEMBER_COUNT` is the number of records in `MEAN_RECORD`, or 0 if there is nothing new to fit.
    """

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Replace the mean by the twin's record.

        If that is unchanged and no mean arrives, the twin keeps its head. The head therefore
        survives an outage of the server.
        """
        result = super().train_locally(vector, round, data, optimizer_state)
        record = self.get_estimator(data).statistics.record
        state = {"record": record.digest}  # a learner has no other state that survives a crash
        count = np.array([state != optimizer_state], np.float32)
        vector = scatter_ranges(vector, self.layout.ranges([MEMBER_COUNT]), count)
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
        members = round(get_tensor(vector, self.layout, MEMBER_COUNT).item())
        if members < 1:
            return vector
        estimator = self.get_estimator(data)
        mean = self.record_format.decode(get_tensor(vector, self.layout, MEAN_RECORD))
        penalty = replace(estimator.penalty, factor=estimator.penalty.factor / members)
        heads = fit_heads(mean, penalty)
        vector = self.keep_shared_heads(vector, estimator, heads)
        return self.write_heads(vector, heads, [1.0] * len(heads))
