"""A closed-form head (LDA) from all twins' class statistics (Fisher 1936; Guan et al. 2025)."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import numpy as np
from annotated_types import Ge, Interval

from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.distillation.class_statistics import (
    ShrinkageTarget,
    _last_weight_shape,
    compute_class_statistics,
    count_classes,
    get_statistics_shapes,
    set_head_from_statistics,
)
from p2pftl.learning.distillation.extension import ParameterExtension
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    Teacher,
)
from p2pftl.learning.transfer import (
    TrainingPlan,
)
from p2pftl.params import (
    ParameterLayout,
    Vector,
)
from p2pftl.registry import get_policy_name
from p2pftl.requirements import Requires
from p2pftl.strategies.codecs import Dense
from p2pftl.tasks.classification.extended import ExtendedParametersTask
from p2pftl.tasks.interfaces import TwinSetup

if TYPE_CHECKING:
    from torch import Tensor

    from p2pftl.tasks.classification.task import ClassificationTask


class StatisticsHead(ParameterExtension):
    """Base class of closed-form heads, which are computed from class statistics."""

    prefix = "lda."
    share_model = uses_embeddings = has_closed_form_head = True
    min_images_per_class: int

    @property
    def requires(self) -> tuple[Requires, ...]:
        name = get_policy_name(self)
        return (
            Requires(
                "codec",
                lambda codec: isinstance(codec, Dense),
                f"{name} inverts a matrix of the received values, which this codec rounds",
                "use codec: dense",
            ),
            *super().requires,
        )

    @abstractmethod
    def set_head(self, model: Vector, statistics: Vector, layout: ParameterLayout) -> Vector:
        """Return `model` with the head that follows from the statistics; unchanged without any."""

    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        classes, width = _last_weight_shape(layout)[:2]
        shapes = zip(
            ("sum", "product", "count"), get_statistics_shapes(classes, width), strict=True
        )
        return self.make_layout(layout, dict(shapes), "sum")

    def without_exchange(self) -> StatisticsHead:
        """Keep the head: what it gains is no gain of exchange. No class needs to be held back."""
        policy: Any = self
        kept: StatisticsHead = replace(policy, min_images_per_class=1)
        return kept


@dataclass(frozen=True)
class LdaHead(StatisticsHead):
    """Closed-form head (LDA): compute the classifier from all twins' embedding statistics.

    So no twin's head prefers the classes that it has many images of. Beside its model a twin sends
    the sum of its embeddings and the number of its images per class, and the sum of their outer
    products over all classes. These add up over twins, so after a few merges a twin has nearly the
    LDA classifier of all twins' images (see learning/distillation/class_statistics.py). The
    twin is scored with this head; it is trained with an ordinary one, by gradient, so that the
    embeddings improve. After Fed3R (Fani et al. 2024: ridge regression on fixed features) and
    FedCGS (Guan et al. 2025: class statistics, once); new here: in every round, without a server.

    Attributes:
        shrink: shrinkage of the covariance; 1 replaces it by what it is shrunk towards
        towards: what the covariance is shrunk towards: `identity`, a multiple of the identity, or
            `diagonal`, its own diagonal
        renew: fraction of the merged statistics that a twin replaces by its own after each local
            training; a smaller value reaches more distant twins and forgets more slowly
        min_images_per_class: classes with fewer images at a twin are left out of what it sends
        mirror: whether to count each image a second time, mirrored left to right
    """

    shrink: Annotated[float, Interval(gt=0, le=1)] = 0.1
    towards: ShrinkageTarget = "identity"
    renew: Annotated[float, Interval(gt=0, le=1)] = 0.5
    min_images_per_class: Annotated[int, Ge(1)] = 3
    mirror: bool = False

    def set_head(self, model: Vector, statistics: Vector, layout: ParameterLayout) -> Vector:
        return set_head_from_statistics(model, statistics, layout, self.shrink, self.towards)

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        return replace(plan, shared=(*plan.shared, *layout.extra_names))

    def equivalent_samples(self, seen: int, held: int) -> int:
        """Return the cost with one more forward pass over all images, a third of a step each."""
        return seen + -(-held * (2 if self.mirror else 1) // 3)

    def extend_task(
        self, task: ClassificationTask, layout: ParameterLayout, setup: TwinSetup
    ) -> LdaTask:
        return LdaTask(task, self, layout)


P = TypeVar("P", bound=StatisticsHead)


class StatisticsTask(ExtendedParametersTask[P]):
    """The vector is [model | class statistics of the embeddings], merged over the twins.

    The model is scored with the head that follows from the statistics.
    """

    def compute_own_statistics(
        self, model: Vector, images: Cohort, round: int, data: CurrentData
    ) -> Vector:
        """Return the class statistics of the twin's own images."""
        return compute_class_statistics(
            self.task.embed_images(model, images, round, data),
            images.labels,
            count_classes(self.task.layout),
            self.policy.min_images_per_class,
        )

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        """Return the metrics of the model with the head computed from the statistics."""
        return self.task.score(self._attach_head(vector), split, data, round)

    def compute_outputs(self, vector: Vector, images: Tensor) -> list[Tensor]:
        """Return the logits of the model with the head computed from the statistics."""
        return self.task.compute_outputs(self._attach_head(vector), images)

    def _attach_head(self, vector: Vector) -> Vector:
        return self.policy.set_head(*self.split_vector(vector), self.task.layout)


@dataclass(frozen=True)
class LdaTask(StatisticsTask[LdaHead]):
    """Train with an ordinary head, and update the class statistics after each round."""

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Train the model with an ordinary head, then mix the twin's statistics into the merged.

        `teachers` are ignored. While a twin adapts to a changed scanner, its statistics stay as
        they are.

        Raises:
            TrainingDiverged: E340
        """
        result = self.train_model_only(vector, round, data, optimizer_state)
        if data.adapt:
            return result
        cohort = self.task.cohort("train", data)
        model_vector, merged = self.split_vector(result.vector)
        cohorts = [cohort]
        if self.policy.mirror:
            cohorts.append(replace(cohort, pixels=cohort.pixels[..., ::-1]))
        statistics = sum(
            self.compute_own_statistics(model_vector, images, round, data) for images in cohorts
        )
        renew = self.policy.renew if merged.any() else 1.0
        merged = ((1 - renew) * merged + renew * statistics).astype(np.float32)
        return replace(result, vector=np.concatenate((model_vector, merged)))
