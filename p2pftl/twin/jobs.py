"""The computations that a twin describes and its host carries out: training and scoring.

A job holds all its inputs and changes nothing in its twin. Its host may therefore run it in any
thread, and together with the jobs of other twins.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from p2pftl.core.events import (
    Event,
    ModelObserved,
    PredictionsRecorded,
    Scored,
    fits_prediction_limit,
)
from p2pftl.core.params import Vector
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    StackingTask,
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

    @property
    def can_stack(self) -> bool:
        """Whether the job is quick, and quicker still together with others; see `run_stacked`."""
        started = self.started
        is_plain = not (self.privacy or self.open_session or started.teachers)
        task = self.task
        return (
            is_plain
            and isinstance(task, StackingTask)
            and task.can_stack(started.round, started.data)
        )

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
        except TrainingDiverged as error:
            return error
        return self.check(vector, result)

    def check(self, before: Vector, outcome: TrainingOutcome) -> TrainingOutcome:
        """Return the outcome of a training that began with `before`, as the twin judges it."""
        settings = self.settings
        started = self.started
        if not isinstance(outcome, LocalTrainingResult) or self.twin not in settings.checked_twins:
            return outcome
        try:
            with use_threads(settings.threads):
                return check_training(
                    self.task,
                    before,
                    outcome,
                    started.round,
                    started.data,
                    settings.metrics.leading,
                )
        except TrainingDiverged as error:
            return error


def run_stacked(jobs: Sequence[TrainingJob]) -> list[TrainingOutcome]:
    """Run jobs of one run that `can_stack`. Each has the outcome that its own `run` would give."""
    first = jobs[0]
    assert isinstance(first.task, StackingTask)
    trainings = [
        (job.task, job.model.vector, job.started.round, job.started.data, job.optimizer_state)
        for job in jobs
    ]
    with use_threads(first.settings.threads):
        outcomes = first.task.train_stacked(trainings)
    return [
        job.check(vector, outcome)
        for job, (_, vector, *_), outcome in zip(jobs, trainings, outcomes, strict=True)
    ]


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
            found = [event for split in self.splits for event in self._score(vector, split)]
        if self.settings.observes_models:
            values = vector.tobytes()
            found.append(ModelObserved(t=self.t, twin=self.twin, round=self.round, values=values))
        return found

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
