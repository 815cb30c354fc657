"""RegMean: merge models by a least-squares fit to each layer's outputs.

A plain mean of weights ignores which inputs each twin has seen. RegMean chooses the weights that
best reproduce every twin's layer outputs on that twin's inputs X. The solution needs only the *Gram
matrix* G = X^T X and the product of the weight change with G. This module calls these two arrays
the *sums*, because they add up over twins.

For example, let the Gram matrices be diagonal. Three twins change one weight by 1, 0 and 0, and
their Gram entries for its input are 1.6, 0.2 and 0.2. The merged change is 1.6 / 2 = 0.8 instead of
1/3, because that input is active mainly at the first twin.

Each Gram matrix is scaled to a mean diagonal of 1, so all twins have equal weight. A ridge term
keeps it invertible. If the solution is not finite or implausibly large, the plain mean is kept.

Reference: Jin et al. 2023, https://arxiv.org/abs/2212.09849
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any

import numpy as np
from annotated_types import Ge

from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.core.plugins.requirements import Conflict, Requires
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.distillation.extension import ParameterExtension
from p2pftl.learning.distillation.interfaces import require_task
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    PostprocessedModel,
    PostprocessingTask,
    Teacher,
)
from p2pftl.learning.tasks.extended import ExtendedLearner
from p2pftl.learning.tasks.interfaces import TwinSetup
from p2pftl.learning.transfer import TrainingPlan
from p2pftl.twin.security.update_filter import MAX_SIZE

if TYPE_CHECKING:
    from p2pftl.learning.tasks.classification.task import ClassificationLearner

GRAM = "regmean.gram."
PRODUCT = "regmean.product."
RIDGE = 0.1  # relative to the mean of a Gram matrix's diagonal
UNUSABLE_SUMS = "the sums of regmean give no plausible weights, so the plain mean was kept"


@dataclass(frozen=True)
class RegMean(ParameterExtension):
    """RegMean: fit each merged layer to reproduce every twin's outputs on that twin's inputs.

    For each shared linear or convolutional layer below the head, twin j sends the Gram matrix G_j
    of the inputs and (W_j - W_0) G_j beside its model. Tree, cloud or secure sum add these up, and
    every twin takes W = W_0 + (sum (W_j - W_0) G_j) (sum G_j)^-1 (Jin et al. 2023). Other tensors
    are averaged. Gram matrices reveal patients, and grow with the square of a layer's inputs.

    Attributes:
        min_patients: minimum number of patients in a twin's Gram matrices, and in the difference
            between two versions of them. A twin with fewer sends zeros, and does not contribute to
            a secure sum.
    """

    min_patients: Annotated[int, Ge(1)] = 1

    prefix = "regmean."
    needs_common_classes = False
    disclosure = (
        "Gram matrices: sums of the outer products of each shared layer's inputs over the training"
        " images, without noise; they can show whether an image was among these, and its features"
    )

    @property
    def requires(self) -> tuple[Requires, ...]:
        return (
            require_task(
                lambda task: task.is_classifier, "regmean is implemented only for classifiers"
            ),
            Requires(
                "codec",
                lambda codec: codec.exact,
                "regmean inverts a matrix of the received values, which this codec rounds",
                "use codec: dense",
            ),
            Requires(
                "cloud.coordinator",
                lambda coordinator: coordinator.is_mean,
                "regmean needs the plain mean of the twins' Gram matrices",
                "use cloud: fedavg",
            ),
            Requires(
                "transfer",
                lambda transfer: not transfer.trains_only_head,
                "regmean merges the layers below the head, and none of them is trained",
                "use transfer: shared_blocks",
                unless=lambda scenario: not scenario.exchanges_models,
            ),
            *super().requires,
        )

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        if not (scenario.secure_aggregation and scenario.exchanges_models):
            return
        # The inputs of the first trained layer are the same in every round.
        problem = (
            "regmean would reuse a Gram matrix in several sums whose difference reveals a site"
        )
        every = scenario.cloud.every if scenario.cloud else 1
        if (scenario.rounds - scenario.fine_tune) // every > 1:
            yield Conflict("rounds", problem, "use rounds: 1, with more training.steps")
        if scenario.live.new_studies:
            yield Conflict("live.new_studies", problem)

    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        """Return the layout of each layer's Gram matrix and weight-Gram product.

        Each channel group has its own pair. Only the upper triangle of a Gram matrix is stored.
        """
        channel_groups = dict(layout.linear_maps)
        shapes = dict[str, tuple[int, ...]]()
        depths = []
        for name, shape, depth in zip(layout.names, layout.shapes, layout.groups, strict=True):
            if name in channel_groups and depth < layout.depth - 1:
                groups = channel_groups[name]
                width = math.prod(shape[1:])
                shapes[GRAM + name] = groups, width * (width + 1) // 2
                shapes[PRODUCT + name] = groups, shape[0] // groups, width
                depths += [depth, depth]
        return ParameterLayout(
            tuple(shapes), tuple(shapes.values()), tuple("sum" for _ in shapes), tuple(depths)
        )

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        """Add the RegMean statistics of every shared layer to the shared tensors."""
        wanted = {prefix + name for prefix in (GRAM, PRODUCT) for name in plan.shared}
        sums = (name for name in layout.extra_names if name in wanted)
        return replace(plan, shared=(*plan.shared, *sums))

    def extend_task(
        self, task: ClassificationLearner, layout: ParameterLayout, setup: TwinSetup
    ) -> RegMeanLearner:
        return RegMeanLearner(task, self, layout)


@dataclass(frozen=True)
class RegMeanLearner(ExtendedLearner[RegMean]):
    """Learner that appends RegMean statistics to the model and uses them to merge layers.

    The parameter vector is [model | sums]. The sums are zero except between local training and the
    end of the round.
    """

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Train the model and compute its RegMean statistics. `teachers` are ignored.

        Raises:
            TrainingDiverged: E340
        """
        result = self.train_model_only(vector, round, data, optimizer_state)
        model = self.split_vector(result.vector)[0]
        return replace(result, vector=self.append_gram_matrices(model, round, data))

    def append_gram_matrices(self, model: Vector, round: int, data: CurrentData) -> Vector:
        """Return `model` with its Gram matrices and weight-Gram products appended."""
        tensors = self.layout.unflatten(self._pad(model))
        changes = self.base.layout.unflatten(model - self.base.start)
        if (grams := self._measure_grams(model, round, data)) is None:
            return self._pad(model)
        for name in self._list_layers(round):
            groups, _, width = shape = tensors[PRODUCT + name].shape
            gram = grams.pop(name, np.zeros((groups, width, width), np.float32))
            # Normalise, so that twins have equal weight and values fit a secure sum's fixed point.
            gram /= np.einsum("gii->gi", gram).mean() or 1.0
            gram += RIDGE * np.eye(width, dtype=np.float32)
            tensors[GRAM + name] = np.stack([part[_mask_upper(width)] for part in gram])
            tensors[PRODUCT + name] = changes[name].reshape(shape) @ gram
        return self.layout.flatten(tensors)

    def merge_layers(self, vector: Vector, round: int) -> PostprocessedModel:
        """Solve for the merged layer weights, given the mean of the twins' parameter vectors."""
        layout = self.base.layout
        tensors = self.layout.unflatten(vector)
        start = layout.unflatten(self.base.start)
        for name in self._list_layers(round):
            gram = tensors[GRAM + name]
            product = tensors[PRODUCT + name]
            mean = tensors[name]
            if not (gram.any() or product.any()):  # no twin has sent sums
                continue
            with np.errstate(all="ignore"):
                tensors[name] = start[name] + _solve(gram, product).reshape(mean.shape)
                # The update filter checked the received models, but not the weights solved for
                # here.
                if not np.linalg.norm(tensors[name]) <= MAX_SIZE["weight"] * np.linalg.norm(mean):
                    return PostprocessedModel(self.split_vector(vector)[0], UNUSABLE_SUMS)
        return PostprocessedModel(layout.flatten(tensors))

    def finish_round(
        self, vector: Vector, round: int, data: CurrentData, *, is_last: bool
    ) -> PostprocessedModel:
        """Store the merged weights in the model, and reset the RegMean statistics to zero."""
        model, problem = self.merge_layers(vector, round)
        if isinstance(self.base, PostprocessingTask):
            model = self.base.finish_round(model, round, data, is_last=is_last).vector
        return PostprocessedModel(self._pad(model), problem)

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Any:
        """Evaluate the model, first merging its layers if the vector still has Gram matrices."""
        return self.base.score(self.merge_layers(vector, round).vector, split, data, round)

    def _pad(self, model: Vector) -> Vector:
        return np.pad(model, (0, self.layout.size - len(model)))

    def _list_layers(self, round: int) -> list[str]:
        sums = {*self.layout.extra_names}
        return [name for name in self.base.training_plan(round).shared if GRAM + name in sums]

    def _measure_grams(
        self, model: Vector, round: int, data: CurrentData
    ) -> dict[str, Vector] | None:
        """Return each layer's Gram matrix [groups, d, d], or None if no image may be used."""
        from p2pftl.learning.networks.layer_inputs import GramMatrixRecorder  # imports torch

        task = self.base
        cohort = self.base.cohort("train", data)
        everyone = np.ones(len(cohort), np.bool_)
        rows = np.flatnonzero(
            task.ledger.select_images_for_noiseless_sharing(
                cohort, everyone, self.policy.min_patients
            )
        )
        if not len(rows):
            return None
        recorder = GramMatrixRecorder(
            {n: task.model.parameters[n] for n in self._list_layers(round)}
        )
        with recorder:
            task.compute_image_logits(model, cohort.select(rows), round)
        return {name: gram.cpu().numpy() for name, gram in recorder.grams.items()}


def _solve(triangles: Vector, products: Vector) -> Vector:
    """Solve RegMean's linear system for a layer's merged weights, [groups, outputs, d].

    The result is NaN unless every Gram matrix is positive definite.
    """
    from scipy.linalg import cho_factor, cho_solve  # slow to import

    width = products.shape[-1]
    solved = np.empty_like(products)
    gram = np.zeros((width, width))
    upper = _mask_upper(width)
    for group, triangle in enumerate(triangles):
        gram[upper] = triangle
        try:
            solved[group] = cho_solve(cho_factor(gram.T, lower=True), products[group].T).T
        except ValueError:  # LinAlgError is one
            return np.full_like(products, np.nan)
    return solved


def _mask_upper(width: int) -> np.ndarray:
    return ~np.tri(width, k=-1, dtype=np.bool_)
