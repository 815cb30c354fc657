"""Image classification task.

This module imports no torch, so that reading a scenario is fast.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar

from p2pftl.learning.config import CLASSIFICATION_METRICS, CustomModelSpec
from p2pftl.metrics import ImageMetric, MetricSet
from p2pftl.params import ParameterLayout
from p2pftl.rng import derive_seed
from p2pftl.strategies.knowledge.experts import Experts
from p2pftl.strategies.knowledge.policies import (
    Fed3R,
    LdaHead,
    Prototypes,
    Proxy,
    extend_layout,
    has_extra_parameters,
)
from p2pftl.strategies.knowledge.scaffold import Scaffold
from p2pftl.tasks.interfaces import (
    UNSUPPORTED_SETTINGS,
    DataKind,
    DataShape,
    TaskPolicy,
    TwinSetup,
    join_names,
)

if TYPE_CHECKING:
    from torch import Tensor

    from p2pftl.data.cohort import Cohort
    from p2pftl.learning.interfaces import Task
    from p2pftl.learning.networks.flat_module import FlatModule
    from p2pftl.tasks.classification.task import ClassificationTask


@dataclass(frozen=True)
class Classification(TaskPolicy):
    """Classify images with the configured model."""

    metrics: ClassVar[MetricSet] = CLASSIFICATION_METRICS
    data_kinds: ClassVar[tuple[DataKind, ...]] = ("labels", "volume_labels")
    has_class_logits: ClassVar[bool] = True
    unsupported: ClassVar[Mapping[str, str]] = {
        "cloud=universal": UNSUPPORTED_SETTINGS["cloud=universal"]
    }

    def accepts_metric(self, metric: ImageMetric) -> bool:
        return True

    def describe_network(self) -> str:
        return ""

    def describe_goal(self, classes: tuple[str, ...]) -> str:
        return f"to tell apart {join_names(classes)}"

    def get_layout(self, data: DataShape) -> ParameterLayout:
        from p2pftl.learning.networks.custom_model import build_model, find_layout

        classes = len(data.classes)
        if data.model.weights is None:
            return find_layout(data.model, classes)
        return build_model(data.model, classes, 0).layout  # checks that the weights fit

    def build_inference_network(self, data: DataShape, seed: int) -> FlatModule:
        from p2pftl.learning.networks.custom_model import build_model

        return build_model(data.model, len(data.classes), seed)

    def predict(
        self, network: Callable[[Tensor], Tensor], cohort: Cohort, card: Mapping[str, Any]
    ) -> Mapping[str, Sequence[Any]]:
        """Return the most likely class, and the probability of each."""
        from p2pftl.tasks.image_network import compute_answers

        return tabulate_classes(compute_answers(network, cohort), card["classes"])

    def build_task(self, setup: TwinSetup) -> Task:
        from p2pftl.learning.feature_cache import CachedFeatures
        from p2pftl.learning.networks.custom_model import build_model
        from p2pftl.tasks.classification.task import ClassificationTask

        spec, classes = setup.data.model, len(setup.data.classes)
        model = setup.make_once(
            "model", lambda: build_model(spec, classes, setup.seed, setup.compute)
        )
        knowledge, peer_model = setup.knowledge, None
        if knowledge is not None and not has_extra_parameters(knowledge):
            # The constants of a network of one's own may come from its weights.
            peer_spec = spec if isinstance(spec, CustomModelSpec) else replace(spec, weights=None)
            peer_model = setup.make_once(
                "peer model", lambda: build_model(peer_spec, classes, setup.seed, setup.compute)
            )
        task = ClassificationTask(
            setup.name,
            model,
            setup.make_once("start", model.to_vector),
            setup.cohorts,
            setup.recipe,
            setup.transfer,
            setup.seed,
            classes,
            setup.make_once("features", lambda: CachedFeatures(model, setup.feature_cache)),
            knowledge,
            peer_model,
            setup.extra_metrics,
            own_test_rows=setup.own_test_rows,
        )
        return _extend_task(task, setup)


def tabulate_classes(logits: Tensor, classes: Sequence[str]) -> dict[str, list[Any]]:
    """Return the columns `prediction` and `p(CLASS)` for logits [N, classes]."""
    shares = logits.double().softmax(1)
    columns = {f"p({name})": shares[:, k].tolist() for k, name in enumerate(classes)}
    return {"prediction": [classes[k] for k in shares.argmax(1)], **columns}


def _extend_task(task: ClassificationTask, setup: TwinSetup) -> Task:
    """Return the task with the extra parameters of the knowledge policy, if it has any."""
    policy, spec = setup.knowledge, setup.data.model
    if not has_extra_parameters(policy):
        return task
    layout = extend_layout(task.layout, spec, policy)
    if isinstance(policy, Proxy):
        from p2pftl.learning.networks.custom_model import build_model
        from p2pftl.tasks.classification.proxy import ProxyTask

        seed = derive_seed(setup.seed, "proxy")
        network = setup.make_once(
            "proxy",
            lambda: build_model(
                policy.proxy_spec(spec), len(setup.data.classes), seed, setup.compute
            ),
        )
        return ProxyTask(
            task, policy, layout, network, setup.make_once("first proxy", network.to_vector)
        )
    if isinstance(policy, Prototypes):
        from p2pftl.tasks.classification.prototypes import PrototypeTask

        return PrototypeTask(task, policy, layout)
    if isinstance(policy, Fed3R):
        from p2pftl.tasks.classification.fed3r import Fed3RTask

        return Fed3RTask(task, policy, layout)
    if isinstance(policy, Experts):
        from p2pftl.tasks.classification.experts import ExpertsTask

        return ExpertsTask(task, policy, layout)
    if isinstance(policy, Scaffold):
        from p2pftl.tasks.classification.scaffold import ScaffoldTask

        return ScaffoldTask(task, policy, layout)
    if isinstance(policy, LdaHead):
        from p2pftl.tasks.classification.lda import LdaTask

        return LdaTask(task, policy, layout)
    return task
