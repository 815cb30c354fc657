"""Describe a twin's training and scoring as jobs, and take their results into its model."""

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from p2pftl.core import events
from p2pftl.core.metrics import count_scored_images
from p2pftl.core.params import Vector
from p2pftl.learning.interfaces import (
    OptimizerState,
    PostprocessingTask,
    RoundWorkload,
    TrainingDiverged,
)
from p2pftl.twin import io
from p2pftl.twin.absence import Cause, Role
from p2pftl.twin.checkpoint import ModelDelta
from p2pftl.twin.interfaces import WeightedUpdate
from p2pftl.twin.jobs import ScoringJob, TrainingJob, TrainingOutcome
from p2pftl.twin.merging import scale_training
from p2pftl.twin.messaging import StartedTraining

if TYPE_CHECKING:
    from p2pftl.twin.twin import Twin


class LocalWork:
    """The part of a twin that deals with its own data. It computes nothing long itself.

    Attributes:
        started: the inputs of the training in progress, or None
        teachers: the received models from which the next training distils
    """

    def __init__(self, twin: Twin) -> None:
        self._twin = twin
        self.started: StartedTraining | None = None
        self.teachers: list[WeightedUpdate] = []
        self.optimizer_state: OptimizerState | None = None

    @property
    def scored_model(self) -> ModelDelta:
        """The model that is scored and saved, which includes any personal weights."""
        return self._twin.algorithms.apply_personal_weights(self._twin.model.delta)

    def prepare_training(self, round: int) -> RoundWorkload:
        """Fix the inputs of a round's training, and return the work that they hold."""
        twin = self._twin
        data = twin.get_data()
        work = twin.task.workload(round, data)
        if not twin.settings.takes_part(twin.name, round):
            work = replace(work, samples=0, available_samples=0, receive_only=True)
        self.started = StartedTraining(round, data, (*self.teachers,), twin.model.shared_ranges)
        self.teachers = []
        samples = twin.algorithms.choose_merge_weight(work.available_samples)
        twin.model.share_ranges(twin.task.layout.ranges(work.shared), samples)
        return work

    def request_training(self, work: RoundWorkload) -> None:
        """Ask the driver for the prepared training, unless the twin's role needs none."""
        twin = self._twin
        current = twin.get_round()
        assert self.started is not None
        teachers = len({update.sender for update in self.started.teachers})
        if current.role is Role.RESENDS:
            work = replace(work, samples=0, available_samples=0)
        has_samples = work.available_samples > 0
        if not has_samples:
            self.started = None
        cost = twin.settings.relative_training_cost(teachers)
        samples = work.samples + (work.distilled_samples if teachers and has_samples else 0)
        twin.emit(io.StartTraining(current.number, has_samples, samples, cost, work.backbone))

    def describe_training(self) -> TrainingJob | None:
        """Return the job that `StartTraining` has asked for, or None if there is nothing to do."""
        twin = self._twin
        if (started := self.started) is None:
            return None
        return TrainingJob(
            twin.name,
            twin.task,
            twin.settings,
            twin.model.delta,
            started,
            self.optimizer_state,
            twin.privacy,
            twin.algorithms.describe_session(started.round, started.data),
        )

    def finish_training(self, t: float, result: TrainingOutcome) -> None:
        """Adopt and report the result of the training."""
        twin = self._twin
        current = twin.get_round()
        about: dict[str, Any] = {"t": t, "twin": twin.name, "round": current.number}
        self.started = None
        if twin.privacy and (spent := twin.privacy.charge_last_training(t, current.number)):
            twin.emit(spent)
        if isinstance(result, TrainingDiverged):
            twin.emit(events.TrainingRejected(**about, reason=result.problem))
            twin.absence.apply(Cause.DIVERGED)
        elif result is not None:
            factor = self._adopt_trained_vector(result.vector)
            self.optimizer_state = result.optimizer_state
            current.has_trained = result.steps > 0
            twin.algorithms.adopt_training_state(result, t)
            twin.emit(
                events.TrainingFinished(
                    **about,
                    loss=result.loss,
                    samples=result.samples,
                    steps=result.steps,
                    trained=result.trained_fraction,
                    metrics=result.metrics,
                    factor=factor,
                )
            )
            if result.is_harmful is not None:
                twin.emit(events.TrainingChecked(**about, is_harmful=result.is_harmful))

    def cancel_training(self) -> None:
        """Drop the training in progress, if there is one."""
        self.started = None

    def keep_teachers(self, updates: list[WeightedUpdate]) -> None:
        """Keep the merged models for the next training, if it distils from them."""
        if self._twin.settings.knowledge:
            self.teachers = updates

    def postprocess(self, t: float, round: int) -> None:
        """Let the task post-process the merged model, if the task supports that."""
        twin = self._twin
        # Skipped under DP-SGD, whose noise does not cover values computed from the images here.
        if twin.privacy or not isinstance(task := twin.task, PostprocessingTask):
            return
        is_last = twin.settings.ends_cycle(round)
        vector, problem = task.finish_round(twin.vector, round, twin.get_data(), is_last=is_last)
        twin.model.set_vector(vector)
        if problem:
            twin.emit(events.MergeRejected(t=t, twin=twin.name, round=round, reason=problem))

    def request_scoring(self, t: float, round: int, splits: tuple[str, ...] = ()) -> None:
        """Ask the driver to score the model on `splits`, by default on those due after `round`."""
        twin = self._twin
        if splits := splits or twin.settings.list_scored_splits(twin.name, round):
            model = self.scored_model
            data = twin.get_data()
            twin.emit(
                ScoringJob(twin.name, t, round, twin.task, twin.settings, model, data, splits)
            )

    def finish_scoring(self, ended: io.ScoringEnded) -> None:
        """Keep the scored model if it is the best on the validation data so far."""
        twin = self._twin
        metric = twin.settings.metrics.leading
        for event in ended.events:
            match event:
                case events.Scored(split="validation") if twin.settings.keep_best:
                    value: Any = event.metrics.get(metric.key)
                    listed = twin.description.get("validation", 0)
                    images = count_scored_images(event.metrics, listed)
                    twin.model.keep_if_best(ended.job.model, event.round, metric, value, images)

    def _adopt_trained_vector(self, vector: Vector) -> float:
        """Apply the change that training has made, and return the factor by which it counts."""
        twin = self._twin
        model = twin.model
        before = model.shared
        model.set_vector(vector)
        factor = twin.settings.aggregator.get_training_factor(
            replace(before, mass=self._find_usual_mass())
        )
        if factor == 1 or not twin.settings.has_exchange(twin.get_round().number):
            return 1.0
        after = model.shared.vector
        scaled = scale_training(before.vector, after, factor, model.layout, model.shared_ranges)
        model.set_shared(replace(before, vector=scaled))
        return float(factor)

    def _find_usual_mass(self) -> float:
        """Return the twin's push-sum mass without faults if that is known, else its actual mass.

        Mass drains to an absent twin. Making up for that would raise the others' learning rate.
        """
        twin = self._twin
        settings = twin.settings
        is_known = settings.pace.lockstep and settings.partners.chooses_all
        if is_known and settings.aggregator.requires_every_update:
            return twin.topology.predict_mass(twin.name, twin.get_round().number)
        return twin.shared_model.mass
