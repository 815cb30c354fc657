"""The computations that a twin describes and its host carries out: training and scoring.

A job holds all its inputs and changes nothing in its twin. Its host may therefore run it in any
thread, and together with the jobs of other twins.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from p2pftl.core.events import Event, PredictionsRecorded, Scored, fits_prediction_limit
from p2pftl.core.params import Vector
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    Task,
    TrainingDiverged,
)
from p2pftl.learning.torch_setup import use_threads
from p2pftl.twin.checkpoint import ModelDelta
from p2pftl.twin.messaging import StartedTraining, collect_teachers
from p2pftl.twin.privacy_budget import PrivacyBudget
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.training_check import check_training

if TYPE_CHECKING:
    from p2pftl.learning.tasks.algorithm_session import AlgorithmSession

TrainingOutcome = LocalTrainingResult | TrainingDiverged | None
"""Result of local training; None without training samples or privacy budget."""


@dataclass(frozen=True)
class TrainingJob:
    """One round of a twin's local training.

    Attributes:
        model: the parameters to start from
        privacy: trains by DP-SGD in place of `task`, or None
        open_session: prepares the hooks of the twin's algorithms, or None if it has none
    """

    twin: str
    task: Task
    settings: ProtocolSettings
    model: ModelDelta
    started: StartedTraining
    optimizer_state: OptimizerState | None
    privacy: PrivacyBudget | None
    open_session: Callable[[], AlgorithmSession] | None

    def run(self) -> TrainingOutcome:
        """Train, and check the result; see `p2pftl.twin.training_check`."""
        vector = self.model.vector
        started = self.started
        teachers = collect_teachers(started.teachers, started.shared_ranges, vector)
        options = {"teachers": teachers} if teachers else {}
        trainer = self.privacy or self.task
        state = self.optimizer_state
        try:
            session = self.open_session() if self.open_session else None
            data = replace(started.data, hooks=session.hooks) if session else started.data
            with use_threads(self.settings.threads):
                result = trainer.train_locally(vector, started.round, data, state, **options)
            if result and session:
                result = session.finish_training(result)
            return result and self._check(vector, result)
        except TrainingDiverged as error:
            return error

    def _check(self, before: Vector, result: LocalTrainingResult) -> LocalTrainingResult:
        if self.twin not in self.settings.checked_twins:
            return result
        started = self.started
        leading = self.settings.metrics.leading
        with use_threads(self.settings.threads):
            return check_training(self.task, before, result, started.round, started.data, leading)


@dataclass(frozen=True)
class ScoringJob:
    """The scoring of a twin's model on some splits of its data, at the time `t`."""

    twin: str
    t: float
    round: int
    task: Task
    settings: ProtocolSettings
    model: ModelDelta
    data: CurrentData
    splits: Sequence[str]

    def run(self) -> list[Event]:
        """Return the events that report the scores; see `Scored`.

        The scores on test images also hold the metrics of the other test sets. After the last
        round, the predictions for each test image follow if the settings ask for them.
        """
        vector = self.model.vector
        with use_threads(self.settings.threads):
            return [event for split in self.splits for event in self._score(vector, split)]

    def _score(self, vector: Vector, split: str) -> Iterator[Event]:
        settings = self.settings
        metrics = drop_non_finite_scores(self.task.score(vector, split, self.data, self.round))
        predictions = metrics.pop("answers", None)
        known = {"own": metrics.pop("own_test", None)}
        # Add the metrics that are defined on other test sets, unless this split has no scores.
        wanted_metrics = list(settings.metrics) if metrics else []
        for metric in wanted_metrics:
            if metric.test and split != "validation":
                scores = known.get(metric.test) or self.task.score(
                    vector, f"{metric.test}_test", self.data, self.round
                )
                metrics[metric.key] = drop_non_finite_scores(scores).get(metric.tested_key)
            elif metric.test and metric is settings.metrics.leading:
                metrics[metric.key] = metrics.get(metric.tested_key)  # it chooses the best model
        if metrics:
            yield Scored(t=self.t, twin=self.twin, round=self.round, split=split, metrics=metrics)
        is_wanted = settings.save_predictions and self.round + 1 >= settings.rounds
        if is_wanted and predictions and fits_prediction_limit(predictions, len(settings.everyone)):
            yield PredictionsRecorded(t=self.t, twin=self.twin, round=self.round, **predictions)


def drop_non_finite_scores(scores: Mapping[str, Any]) -> dict[str, Any]:
    """Replace non-finite scores, which can occur under attack, by None."""
    return {
        key: None if isinstance(value, float) and not math.isfinite(value) else value
        for key, value in scores.items()
    }
