"""A closed-form head (LDA) from all twins' class statistics (Fisher 1936; Guan et al. 2025)."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Annotated

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Interval

from p2pftl.core.params import ParameterLayout, Vector, weighted_sum
from p2pftl.core.plugins.requirements import Requires
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.distillation.extension import ParameterExtension, strip_extra_layout
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    Teacher,
)
from p2pftl.learning.lda.class_statistics import (
    ABSENT_CLASS_BIAS,
    CALIBRATION_FOLDS,
    ShrinkageTarget,
    compute_class_statistics,
    fit_linear_discriminant,
    get_class_counts,
    get_last_weight_shape,
    get_statistics_shapes,
    set_head_from_statistics,
    sum_log_losses,
)
from p2pftl.learning.lda.statistics_checks import Checks
from p2pftl.learning.privacy.ledger import ReleaseLedger, SimulatedLedger
from p2pftl.learning.tasks.classification.extended import ExtendedParametersTask
from p2pftl.learning.tasks.interfaces import TwinSetup
from p2pftl.learning.transfer import Phase, TrainingPlan
from p2pftl.policies.codecs import Dense

if TYPE_CHECKING:
    from torch import Tensor

    from p2pftl.learning.tasks.classification.task import ClassificationTask


@dataclass(frozen=True)
class LdaHead(ParameterExtension):
    """Closed-form head (LDA): compute the classifier from all twins' embedding statistics.

    A twin sends the sum of its embeddings and the number of its images per class, and the sum of
    their outer products. These add up over twins, so no head prefers the classes that its twin has
    many images of. `method: gossip_lda` gives every twin the exact sum. Layers below the head are
    trained, if at all, with an ordinary head. After Fed3R (Fani et al. 2024) and FedCGS (Guan et
    al. 2025).

    Attributes:
        shrink: shrinkage of the covariance; 1 replaces it by what it is shrunk towards
        towards: what the covariance is shrunk towards: `identity`, a multiple of the identity, or
            `diagonal`, its own diagonal
        min_patients: fewest patients in a twin's statistics, and in the difference of two versions.
            Above 1, a class with only one or two patients is held back too
        min_images_per_class: classes with fewer images at a twin are left out of what it sends
    """

    shrink: Annotated[float, Interval(gt=0, le=1)] = 0.3
    towards: ShrinkageTarget = "diagonal"
    min_patients: Annotated[int, Ge(1)] = 1
    min_images_per_class: Annotated[int, Ge(1)] = 1

    prefix = "lda."
    uses_embeddings = has_closed_form_head = True
    disclosure = (
        "images per class, and sums of their embeddings and of the embeddings' outer products;"
        " with fewer images than features these reveal the span of the embeddings, and with one"
        " image of a class its embedding"
    )

    @property
    def requires(self) -> tuple[Requires, ...]:
        return (
            Requires(
                "codec",
                lambda codec: isinstance(codec, Dense),
                "lda inverts a matrix of the received values, which this codec rounds",
                "use codec: dense",
            ),
            *super().requires,
        )

    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        classes, width = get_last_weight_shape(layout)[:2]
        names = tuple(self.prefix + name for name in ("sum", "product", "count"))
        shapes, head = get_statistics_shapes(classes, width), layout.depth - 1
        return ParameterLayout(names, shapes, ("sum",) * 3, (head,) * 3, layout.channels_last)

    def without_exchange(self) -> LdaHead:
        """Keep the head: what it gains is no gain of exchange. Nothing needs to be held back."""
        return replace(self, min_patients=1, min_images_per_class=1)

    def set_head(self, model: Vector, statistics: Vector, layout: ParameterLayout) -> Vector:
        """Return `model` with the head that follows from the statistics; unchanged without any."""
        return set_head_from_statistics(model, statistics, layout, self.shrink, self.towards)

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        model = strip_extra_layout(layout)
        head = model.names_in_groups(model.depth - 1)
        if all({*phase.trained} <= {*head} for phase in plan.phases):  # the features are frozen
            return TrainingPlan((Phase(head, epochs=0),), layout.extra_names)
        return replace(plan, shared=(*plan.shared, *layout.extra_names))

    def extend_task(
        self, task: ClassificationTask, layout: ParameterLayout, setup: TwinSetup
    ) -> LdaTask:
        spec = setup.data.model  # a volume's embedding holds maxima over its slices
        is_normalised = spec.embedding == "all" and not spec.volume_slices
        return LdaTask(
            task,
            self,
            layout,
            is_normalised=is_normalised,
            exact_rounds=setup.exact_rounds,
            ledger=setup.ledger,
        )


@dataclass(frozen=True)
class LdaTask(ExtendedParametersTask[LdaHead]):
    """Compute the class statistics of a twin, and train the layers below the head if asked to.

    The vector is [model | class statistics of the embeddings], merged over the twins. The model is
    scored with the head that follows from the statistics.

    Attributes:
        is_normalised: whether the network scales each embedding to a mean square of 1
        exact_rounds: see `TwinSetup`
        ledger: knows the patients of the earlier versions of its statistics
    """

    is_normalised: bool = field(default=False, kw_only=True)
    exact_rounds: int = field(default=0, kw_only=True)
    ledger: ReleaseLedger = field(default_factory=SimulatedLedger, kw_only=True)
    _frozen_statistics: list[tuple[Cohort, Vector]] = field(default_factory=list, init=False)

    def select_rows(self, images: Cohort) -> npt.NDArray[np.bool_]:
        """Return which of the twin's training images its statistics may hold, [images]."""
        is_allowed = np.bincount(images.labels)[images.labels] >= self.policy.min_images_per_class
        return self.ledger.select_exact(images, is_allowed, self.policy.min_patients)

    def compute_own_statistics(self, model: Vector, images: Cohort, round: int) -> Vector:
        """Return the class statistics of the twin's own images."""
        rows, embeddings = (
            self.select_rows(images),
            self.task.embed_images(model, images, round),
        )
        return compute_class_statistics(embeddings[rows], images.labels[rows], self.task.classes)

    def compute_logits(
        self, vector: Vector, split: str, data: CurrentData, round: int
    ) -> tuple[Tensor, npt.NDArray[np.int64]]:
        """Return the logits of the model with the head computed from the statistics."""
        return self.task.compute_logits(self._attach_head(vector), split, data, round)

    def compute_outputs(self, vector: Vector, images: Tensor) -> list[Tensor]:
        """Return the logits of the model with the head computed from the statistics."""
        return self.task.compute_outputs(self._attach_head(vector), images)

    def _attach_head(self, vector: Vector) -> Vector:
        return self.policy.set_head(*self.split_vector(vector), self.task.layout)

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Replace the merged statistics by the twin's own if these have changed.

        Statistics of frozen features are thus averaged until all twins agree. An exact mean is
        taken anew in each round, since a twin that was absent from the first would else never be
        in it. `teachers` are ignored.

        Raises:
            TrainingDiverged: E340
        """
        if not self._is_frozen(round):
            result = self.train_model_only(vector, round, data, optimizer_state)
            model = self.split_vector(result.vector)[0]
            own = self._compute_statistics(model, round, data)
            return replace(result, vector=np.concatenate((model, own)))
        own = self.compute_frozen_statistics(vector, round, data)
        loss = float(self.score(vector, "train", data, round)["loss"])  # of the last merged head
        state = {"statistics": zlib.crc32(own.data)}
        has_changed = state["statistics"] != (optimizer_state or {}).get("statistics")
        if has_changed or round < self.exact_rounds:
            vector = np.concatenate((self.split_vector(vector)[0], own))
        return LocalTrainingResult(vector, loss, 0, 0, 0.0, state)

    def compute_frozen_statistics(self, vector: Vector, round: int, data: CurrentData) -> Vector:
        """Return the statistics of the twin's present images, computed once for each cohort."""
        cohort, known = self.task.cohort("train", data), self._frozen_statistics
        if not (known and known[0][0] is cohort):
            known[:] = [
                (cohort, self._compute_statistics(self.split_vector(vector)[0], round, data))
            ]
        return known[0][1]

    def measure_losses(
        self, vector: Vector, round: int, data: CurrentData, total: Vector, weight: float
    ) -> Vector:
        """Cross-validate the head on the twin's patients, in three folds; see `sum_log_losses`.

        Args:
            total: statistics of all twins, from which each fold is subtracted in turn
            weight: factor on the twin's own statistics in `total`
        """
        cohort, classes = self.task.cohort("train", data), self.task.classes
        model, rows = self.split_vector(vector)[0], self.select_rows(cohort)
        embeddings = self.task.embed_images(model, cohort, round)[rows]
        labels, patients = cohort.labels[rows], cohort.get_patients()[rows]
        # Ordered by class, so that each fold gets patients of each class.
        _, first, inverse = np.unique(patients, return_index=True, return_inverse=True)
        folds = labels[first].argsort(kind="stable").argsort()[inverse] % CALIBRATION_FOLDS
        logits = np.full((len(labels), classes), ABSENT_CLASS_BIAS)
        for fold in (folds == number for number in np.unique(folds)):
            part = compute_class_statistics(embeddings[fold], labels[fold], classes)
            rest = weighted_sum([total, part], [1.0, -weight])
            counts = get_class_counts(rest, classes)
            counts[counts < weight / 2] = 0  # rounding errors
            if counts.any():
                policy = self.policy
                head, bias = fit_linear_discriminant(rest, classes, policy.shrink, policy.towards)
                logits[fold] = np.where(counts > 0, embeddings[fold] @ head.T + bias, logits[fold])
        return (weight * sum_log_losses(logits, labels)).astype(np.float32)

    def make_checks(self, max_samples: Mapping[str, int]) -> Checks:
        """Return the checks of other twins' statistics, given the most images of each."""
        policy = self.policy
        return Checks(
            self.task.classes, policy.shrink, policy.towards, self.is_normalised, max_samples
        )

    def _is_frozen(self, round: int) -> bool:
        plan = self.policy.extend_plan(self.task.training_plan(round), self.layout, round)
        return plan.shared == self.layout.extra_names

    def _compute_statistics(self, model: Vector, round: int, data: CurrentData) -> Vector:
        cohort = self.task.cohort("train", data)
        if not len(cohort):
            return np.zeros(self.layout.size - len(model), np.float32)
        return self.compute_own_statistics(model, cohort, round)
