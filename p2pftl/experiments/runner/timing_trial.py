"""Time a training step and an evaluation on a few of one twin's images.

The trial uses the learner that a run would use, so it applies to every task. Its models are
discarded. This module imports torch.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from p2pftl.core.params import Vector
from p2pftl.data.cohort import Shard
from p2pftl.learning.batching import samples_seen
from p2pftl.learning.interfaces import CurrentData, LocalTrainingResult, Task
from p2pftl.learning.tasks.extended import ExtendedLearner
from p2pftl.learning.tasks.learner import Learner
from p2pftl.learning.tasks.network_learner import NetworkLearner
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.scenario.plan import Plan

SHORT_SECONDS = 0.5  # in a shorter call, fixed costs matter and are measured separately
MORE_STEPS = 5
TRIAL_IMAGES = 16  # a multiple of the batch sizes of the feature cache
LARGE_TRIAL_IMAGES = 3  # for detectors and classifiers of volumes


@dataclass(frozen=True)
class LinearTimeModel:
    """The wall time of a call in seconds, as a linear function of its number of images."""

    fixed: float
    per_image: float

    @classmethod
    def from_timings(cls, small: tuple[int, float], large: tuple[int, float]) -> LinearTimeModel:
        """Fit run time as a linear function of the number of images, from two measurements.

        Each measurement is a pair of images and seconds. Neither fitted cost is negative.
        """
        images, seconds = large
        per_image = seconds / images if images else 0.0
        if images > small[0]:
            slope = (seconds - small[1]) / (images - small[0])
            per_image = min(per_image, max(0.0, slope))
        return cls(seconds - per_image * images, per_image)

    def predict_seconds(self, images: int) -> float:
        """Return the wall time of a call with this many images."""
        return self.fixed + self.per_image * images


@dataclass(frozen=True)
class RoundCosts:
    """The measured time that one twin needs for training and evaluation in a round.

    The times apply once the features of frozen layers are cached.

    Attributes:
        feature_seconds: time to compute these features for one image, 0 if none are cached
    """

    training: LinearTimeModel
    evaluation: LinearTimeModel
    feature_seconds: float


class TimingTrial:
    """A short benchmark of training and evaluation, used to predict how long a run will take.

    The largest twin trains the plan's common network on one batch, and scores a few images.
    """

    def __init__(self, plan: Plan) -> None:
        prepare_torch()
        if plan.scenario.public_predictions:  # work on public images is counted as plain training
            plan = plan.without_exchange()
        scenario = plan.scenario
        trained = [name for name in plan.shards if name not in plan.held_out_twins]
        self._plan = plan
        self._name = max(trained, key=lambda name: len(plan.shards[name].train))
        self._factory = replace(
            plan.make_participant_factory(None),
            shards={self._name: _prepare_trial_shard(plan, self._name)},
            left_out_samples=(),
        )
        self._cohorts = self._factory.read_cohorts(self._name)
        memory_only = replace(scenario.feature_cache, disk=False)
        self._scenario = replace(self._factory.scenario, feature_cache=memory_only, twins={})

    def measure_round(self, round: int) -> RoundCosts:
        """Measure how long training and evaluation take in a given round.

        The trial trains the same layers as `round` does.
        """
        task = self._build_task(steps=1)
        # The first call also allocates memory and fills the feature cache, so it is not timed.
        vector = self._train(task, task.initial_parameters(), round).vector
        one_step = more_steps = self._time_training(vector, round, steps=1)
        if one_step[1] < SHORT_SECONDS:
            more_steps = self._time_training(vector, round, MORE_STEPS)
        training = LinearTimeModel.from_timings(one_step, more_steps)
        return RoundCosts(training, *self._measure_evaluation(task, vector, round))

    def _measure_evaluation(
        self, task: Task, vector: Vector, round: int
    ) -> tuple[LinearTimeModel, float]:
        """Measure how long evaluation and feature extraction take per image.

        Returns:
            The cost of scoring, and the seconds for the cached features of one image.
        """

        def time_scoring(split: str) -> tuple[int, float]:
            score = partial(task.score, vector, split, CurrentData(), round)
            return len(self._cohorts[split]), self._time_call(score)

        small = time_scoring("validation")  # also imports the metrics
        computed_before = _count_computed_features(task)
        first = large = time_scoring("test")
        computed = _count_computed_features(task) - computed_before
        # A detector would return its cached boxes.
        if (computed or first[1] < SHORT_SECONDS) and not self._scenario.task.is_detector:
            small = time_scoring("validation")
            large = time_scoring("test")
        else:
            small = large
        feature_seconds = max(0.0, first[1] - large[1]) / first[0] if computed else 0.0
        return LinearTimeModel.from_timings(small, large), feature_seconds

    def _time_training(self, vector: Vector, round: int, steps: int) -> tuple[int, float]:
        """Measure how long a given number of training steps takes.

        Returns:
            The number of images in these steps, and the seconds.
        """
        training = replace(self._scenario.training, steps=steps)
        training_plan = self._plan.transfer.plan(round, self._plan.layout)
        images = samples_seen(training, training_plan, len(self._cohorts["train"]))
        return images, self._time_call(partial(self._train, self._build_task(steps), vector, round))

    def _time_call(self, function: Callable[[], object]) -> float:
        # torch has one thread, so CPU time is the wall time on an idle core, whatever runs now.
        clock = time.process_time if self._plan.compute_device == "cpu" else time.perf_counter
        started_at = clock()
        function()
        return clock() - started_at

    def _build_task(self, steps: int) -> Task:
        scenario = replace(self._scenario, training=replace(self._scenario.training, steps=steps))
        return replace(self._factory, scenario=scenario).build_task(self._name, self._cohorts)

    def _train(self, task: Task, vector: Vector, round: int) -> LocalTrainingResult:
        privacy = self._plan.privacy.get(self._name)
        if privacy and isinstance(task, Learner):
            units = tuple((row,) for row in range(task.samples))
            mechanism = replace(privacy.mechanism, units=units, sampling_rate=1.0)
            return task.train_privately(vector, round, CurrentData(), None, mechanism, 0)
        return task.train_locally(vector, round, CurrentData(), None)


def _prepare_trial_shard(plan: Plan, name: str) -> Shard:
    """Choose a few of a twin's images for the timing benchmark.

    Synthetic images are also rendered.
    """
    scenario = plan.scenario
    source = scenario.data.source
    shard = plan.shards[name]
    count = TRIAL_IMAGES
    if source.has_masks:
        count = 1
    elif scenario.task.is_detector or source.volume_slices:
        count = LARGE_TRIAL_IMAGES
    test = (shard.test or shard.train)[-count:]
    small = Shard(shard.train[: scenario.training.batch], shard.validation[:1], test)
    # Sources of masks check `data.contours` against the names of all twins.
    shards = {twin: Shard((), (), ()) for twin in plan.acquired_shards if source.has_masks}
    scanners = {**plan.acquired_by, **plan.scanners}
    return source.prepare(shards | {name: small}, scanners, scenario.data_seed, lambda *_: None)[
        name
    ]


def _count_computed_features(task: object) -> int:
    learner = task.base if isinstance(task, ExtendedLearner) else task
    return learner.cache.stats.computed if isinstance(learner, NetworkLearner) else 0
