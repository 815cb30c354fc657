"""Base class of the tasks that train a network on batches."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, ClassVar

from p2pftl.core.intervals import Floats
from p2pftl.core.metrics import ImageMetric
from p2pftl.core.params import ParameterLayout
from p2pftl.learning.config import ComputeSettings
from p2pftl.learning.distillation.extension import extend_layout, has_extra_parameters
from p2pftl.learning.tasks.estimates import PredictedCases, Scores
from p2pftl.learning.tasks.interfaces import (
    UNSUPPORTED_SETTINGS,
    DataKind,
    DataShape,
    NetworkPolicy,
    TaskPolicy,
    TwinSetup,
)

if TYPE_CHECKING:
    from torch import Tensor

    from p2pftl.learning.interfaces import Task
    from p2pftl.learning.networks.flat_module import FlatModule


class NetworkTask(TaskPolicy, NetworkPolicy):
    """Base class of tasks defined by a network, its batches, its loss and its metrics.

    Define `metrics`, `build_network`, `compute_loss` and `score`. For data other than labelled
    images, also define `make_batch`. The training loop, optimizer state and model exchange are
    provided.
    """

    data_kinds: ClassVar[tuple[DataKind, ...]] = (
        "labels",
        "targets",
        "volume_labels",
        "volume_targets",
    )
    unsupported: ClassVar[Mapping[str, str]] = {
        key: reason for key, reason in UNSUPPORTED_SETTINGS.items() if key != "feature_cache.memory"
    }
    supports_bf16: ClassVar[bool] = True

    @property
    def applies_extensions(self) -> bool:
        return type(self).build_task is NetworkTask.build_task

    def accepts_metric(self, metric: ImageMetric) -> bool:
        lists_predictions = type(self).list_answers is not NetworkPolicy.list_answers
        return lists_predictions and not metric.for_classifiers

    @property
    def has_estimates(self) -> bool:
        """Whether this task can compute confidence intervals for its metrics."""
        owner = next(kind for kind in type(self).__mro__ if "score" in vars(kind))
        return "estimate_scores" in vars(owner)

    def estimate_scores(self, cases: PredictedCases) -> Scores:
        """Return the metrics with confidence intervals.

        If a task does not override this, the intervals come from resampling `score`.
        """
        raise NotImplementedError

    def measure_cases(self, network: Callable[[Tensor], Tensor], cohort: Any) -> Floats:
        """Return the per-case measurements [N, ...] that `estimate_scores` aggregates.

        Tasks that pool their outputs do not need this.
        """
        raise NotImplementedError

    def get_layout(self, data: DataShape) -> ParameterLayout:
        return self.build_inference_network(data, 0).layout

    def build_flat_network(
        self, data: DataShape, seed: int, compute: ComputeSettings
    ) -> FlatModule:
        from p2pftl.learning.tasks.network_learner import build_flat_network

        return build_flat_network(self, data, seed, compute)

    def build_inference_network(self, data: DataShape, seed: int) -> FlatModule:
        return self.build_flat_network(data, seed, ComputeSettings(device="cpu"))

    def build_task(self, setup: TwinSetup) -> Task:
        """Build the learner, and extend it by the knowledge policy's parameters, if any."""
        learner: Any = self.build_learner(setup)
        if has_extra_parameters(setup.knowledge):
            layout = extend_layout(learner.layout, setup.data.model, setup.knowledge)
            extended = setup.knowledge.extend_task(learner, layout, setup)
            start = setup.make_once("extended start", extended.initial_parameters)
            learner = replace(extended, start=start)
        task: Task = learner
        return task

    def build_learner(self, setup: TwinSetup) -> Task:
        """Build the learner that trains and scores one twin's network."""
        from p2pftl.learning.tasks.network_learner import NetworkLearner, list_learner_fields

        return NetworkLearner(**list_learner_fields(self, setup))
