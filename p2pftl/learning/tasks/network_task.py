"""Base class of the tasks that train a network on batches."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar

from p2pftl.core.intervals import Floats
from p2pftl.core.metrics import ImageMetric
from p2pftl.core.params import ParameterLayout
from p2pftl.learning.config import Compute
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
    """A task that is a network, its batches, its loss and its metrics.

    Define `metrics`, `build_network`, `compute_loss` and `score`; for other data than images with
    a class also `make_batch`. Training, optimizer memory and exchange are the same for all of them.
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

    def accepts_metric(self, metric: ImageMetric) -> bool:
        lists_answers = type(self).list_answers is not NetworkPolicy.list_answers
        return lists_answers and not metric.for_classifiers

    @property
    def has_estimates(self) -> bool:
        """Whether `estimate_scores` fits `score`; a subclass may score in a way of its own."""
        owner = next(kind for kind in type(self).__mro__ if "score" in vars(kind))
        return "estimate_scores" in vars(owner)

    def estimate_scores(self, cases: PredictedCases) -> Scores:
        """Return the metrics of `score` with intervals; without this, `score` is resampled."""
        raise NotImplementedError

    def measure_cases(self, network: Callable[[Tensor], Tensor], cohort: Any) -> Floats:
        """Return what `estimate_scores` needs of each case, [N, ...], unless the task pools."""
        raise NotImplementedError

    def get_layout(self, data: DataShape) -> ParameterLayout:
        return self.build_inference_network(data, 0).layout

    def build_flat_network(self, data: DataShape, seed: int, compute: Compute) -> FlatModule:
        from p2pftl.learning.tasks.network_learner import build_flat_network

        return build_flat_network(self, data, seed, compute)

    def build_inference_network(self, data: DataShape, seed: int) -> FlatModule:
        return self.build_flat_network(data, seed, Compute(device="cpu"))

    def build_task(self, setup: TwinSetup) -> Task:
        from p2pftl.learning.tasks.network_learner import NetworkLearner, list_learner_fields

        return NetworkLearner(**list_learner_fields(self, setup))
