"""Image classification task.

This module imports no torch, so that reading a scenario is fast.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Interval

from p2pftl.core.metrics import ImageMetric, MetricSet
from p2pftl.data.bags import KEY_SHARE, Floats, Pooling
from p2pftl.learning.config import CLASSIFICATION_METRICS, ComputeSettings
from p2pftl.learning.tasks.interfaces import (
    DataKind,
    DataShape,
    TwinSetup,
    join_names,
)
from p2pftl.learning.tasks.network_task import NetworkTask

if TYPE_CHECKING:
    from torch import Tensor, nn

    from p2pftl.data.cohort import Cohort
    from p2pftl.learning.model_card import ModelCard
    from p2pftl.learning.networks.flat_module import FlatModule
    from p2pftl.learning.tasks.classification.task import ClassificationLearner


@dataclass(frozen=True)
class Classification(NetworkTask):
    """Classify images with the configured model.

    Attributes:
        key_slices: fraction of a series' slices used for its prediction when labels belong to a
            series, study or patient. The slices that look most like a finding are used. 1 averages
            all slices. `gossip_lda` uses key slices only if cross-validation favours them
    """

    key_slices: Annotated[float, Interval(gt=0, le=1)] = field(default=KEY_SHARE, kw_only=True)
    initial_settings: ClassVar[tuple[str, ...] | None] = ()
    metrics: ClassVar[MetricSet] = CLASSIFICATION_METRICS
    data_kinds: ClassVar[tuple[DataKind, ...]] = ("labels", "volume_labels", "items")
    has_class_logits: ClassVar[bool] = True
    is_classifier: ClassVar[bool] = True
    checks_inputs: ClassVar[bool] = True
    max_gradient_norm: ClassVar[float] = math.inf
    unsupported: ClassVar[Mapping[str, str]] = {}
    lazy_imports: ClassVar[tuple[str, ...]] = ("p2pftl.learning.tasks.classification.task",)

    def accepts_metric(self, metric: ImageMetric) -> bool:
        return True

    def choose_pooling(self, negative: int | None) -> Pooling:
        """Choose the slices to pool: the top-scoring ones, or all if no class is negative."""
        is_whole = negative is None or self.key_slices == 1
        return Pooling() if is_whole else Pooling(self.key_slices, negative)

    def describe_network(self) -> str:
        return ""

    def describe_goal(self, classes: tuple[str, ...]) -> str:
        return f"to tell apart {join_names(classes)}"

    def build_network(self, data: DataShape) -> nn.Module:
        from p2pftl.learning.tasks.image_network import build_image_network

        return build_image_network(data.model, len(data.classes))

    def build_flat_network(
        self, data: DataShape, seed: int, compute: ComputeSettings
    ) -> FlatModule:
        from p2pftl.learning.networks.build import build_model

        spec = replace(data.model, image_size=data.size)
        return build_model(spec, len(data.classes), seed, compute, data.transfer)

    def make_example_targets(self, outputs: Tensor) -> Tensor:
        import torch

        return torch.arange(len(outputs)) % outputs.shape[1]

    def compute_loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean cross-entropy."""
        from torch.nn.functional import cross_entropy

        return cross_entropy(outputs, targets)

    def score(self, network: Callable[[Tensor], Tensor], cohort: Cohort) -> Mapping[str, Any]:
        from p2pftl.learning.metrics import flatten_metrics, score_logits
        from p2pftl.learning.tasks.image_network import compute_case_predictions

        logits = compute_case_predictions(network, cohort)
        return flatten_metrics(score_logits(logits, cohort, with_predictions=False))

    def list_answers(
        self, network: Callable[[Tensor], Tensor], cohort: Cohort
    ) -> tuple[object, object]:
        """Return the true classes [N], and the probabilities [N, classes]."""
        from p2pftl.learning.tasks.image_network import compute_case_predictions

        logits = compute_case_predictions(network, cohort)
        return cohort.labels[cohort.case_rows], logits.double().softmax(1).numpy()

    def tabulate_outputs(self, outputs: Floats, card: ModelCard) -> dict[str, list[Any]]:
        """Convert logits to table columns with the predicted class and class probabilities."""
        import torch

        return self.tabulate_probabilities(torch.from_numpy(outputs).softmax(1).numpy(), card)

    def tabulate_probabilities(
        self, probabilities: npt.NDArray[np.float64], card: ModelCard
    ) -> dict[str, list[Any]]:
        """Convert probabilities [N, classes] to the table columns of `p2pftl predict`."""
        names = card["classes"]
        columns = {"prediction": [names[k] for k in choose_classes(probabilities, card)]}
        columns |= {f"p({name})": probabilities[:, k].tolist() for k, name in enumerate(names)}
        return columns

    def build_learner(self, setup: TwinSetup) -> ClassificationLearner:
        """Build one twin's learner, without a knowledge policy's extra parameters."""
        from p2pftl.learning.tasks.classification.task import ClassificationLearner
        from p2pftl.learning.tasks.network_learner import list_learner_fields

        return ClassificationLearner(
            **list_learner_fields(self, setup),
            classes=len(setup.data.classes),
            own_test_rows=setup.own_test_rows,
            is_plain=type(self) is Classification,
        )


def choose_classes(
    probabilities: npt.NDArray[np.float64], card: ModelCard
) -> npt.NDArray[np.int64]:
    """Convert probabilities to predicted classes, by the model card's threshold or by argmax."""
    if not (threshold := card.get("threshold")):
        return np.asarray(probabilities.argmax(1))
    positive = int(threshold["positive"])
    return np.where(probabilities[:, positive] > threshold["value"], positive, 1 - positive)
