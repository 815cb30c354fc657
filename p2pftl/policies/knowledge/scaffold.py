"""SCAFFOLD: correct client drift with control variates.

When twins have different data, local steps pull each model towards a different optimum. This is
*client drift*. Twin i keeps a *control variate* c_i, its mean gradient in the last round, and
receives their mean c. It adds c - c_i to every gradient. For example, three twins with c_i = 1, 2
and 6 have c = 3 and add 2, 1 and -3. If their gradients stay the same, all now step along 3. The
corrections sum to zero as long as c is the mean over all twins.

SCAFFOLD uses only gradients, so it serves all tasks: classification, multilabel, regression,
segmentation and detection. A custom task must apply parameter extensions, as `NetworkTask` does
(see `TaskPolicy.applies_extensions`).

c_i is inferred from how far the model moved, which assumes that steps are proportional to the
gradient. The policy therefore rejects `training.max_gradient_norm`. **A task's own
`max_gradient_norm` still clips each step**, after the correction has been added. Classification has
no limit, detection has 5, and the default for other tasks is 10. When a step is clipped, c_i only
approximates the mean gradient, and the method departs from the paper.

Reference: Karimireddy et al. 2020, algorithm 1, https://arxiv.org/abs/1910.06378
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pftl.core.params import (
    ParameterLayout,
    TensorKind,
    Vector,
    count_elements,
    gather_ranges,
    scatter_ranges,
)
from p2pftl.core.plugins.requirements import Requires
from p2pftl.learning.config import ModelSpec, TrainingConfig
from p2pftl.learning.distillation.extension import ParameterExtension
from p2pftl.learning.distillation.interfaces import (
    NoDistillation,
)
from p2pftl.learning.interfaces import (
    Batch,
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    Teacher,
)
from p2pftl.learning.tasks.extended import ExtendedLearner
from p2pftl.learning.tasks.interfaces import TwinSetup
from p2pftl.learning.transfer import (
    Phase,
    TrainingPlan,
)

if TYPE_CHECKING:
    from torch import Tensor

    from p2pftl.learning.networks.flat_module import FlatModule
    from p2pftl.learning.tasks.classification.task import ClassificationLearner

OWN_PREFIX = "control.own."
MEAN_PREFIX = "control.mean."


@dataclass(frozen=True)
class Scaffold(ParameterExtension):
    """SCAFFOLD: correct client drift in each local step with control variates.

    Each step follows g_i - c_i + c, where c_i is the mean gradient of the twin's last training and
    c is the mean of all c_i. After K steps from x to y, c_i <- c_i - c + (x - y) / (K lr), which is
    option II in the paper. With momentum, K lr is replaced by the distance that a constant unit
    gradient would have moved the model.

    Twins send c_i with their model, which doubles the message size. With a cloud, c is the mean
    over the twins that uploaded. Without a cloud, it is the mean over the neighbourhood.
    """

    prefix = "control."

    @property
    def requires(self) -> tuple[Requires, ...]:
        distance = "scaffold finds the mean gradient from how far SGD moved the model in a round"
        linear = "scaffold needs steps that are proportional to the gradient, as those of plain SGD"
        return (
            Requires("training.optimizer", "sgd", distance),
            Requires("training.reset_optimizer", True, distance),
            Requires("training.optimizer_args", {}, linear, "leave it out"),
            Requires("training.max_gradient_norm", None, linear, "leave it out"),
            Requires(
                "cloud.every",
                1,
                "scaffold needs the cloud's reply before the next round",
                "use every: 1",
            ),
            *super().requires,
        )

    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        kind: TensorKind = "sum"
        return ParameterLayout(
            tuple(prefix + name for prefix in (OWN_PREFIX, MEAN_PREFIX) for name in layout.names),
            layout.shapes * 2,
            (kind,) * (2 * len(layout.names)),
            layout.groups * 2,
            layout.channels_last,
        )

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        """Share the control variates of all parameters that are shared."""
        return replace(plan, shared=(*plan.shared, *(MEAN_PREFIX + name for name in plan.shared)))

    def equivalent_samples(self, seen: int, held: int) -> int:
        return seen

    def extend_task(
        self, task: ClassificationLearner, layout: ParameterLayout, setup: TwinSetup
    ) -> ScaffoldLearner:
        return ScaffoldLearner(task, self, layout)


@dataclass(frozen=True)
class ScaffoldLearner(ExtendedLearner[Scaffold]):
    """Learner that adds SCAFFOLD's gradient correction to the training of any task.

    The parameter vector is [model | c_i | c]. The last part holds a copy of c_i when it is sent, so
    that merging turns it into the mean c.
    """

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        """Return the task's metrics for the model, which the control variates do not affect."""
        model, _ = self.split_vector(vector)
        return self.base.score(model, split, data, round)

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Train with corrected gradients, and update the local control variate.

        `teachers` are ignored.

        Raises:
            TrainingDiverged: E340
        """
        from p2pftl.learning.distillation.losses import train_with_distillation  # imports torch

        task = self.base
        start, controls = self.split_vector(vector)
        own, mean = np.split(controls, 2)
        student = task.make_student(start, round, data, task.model)
        loss = LinearCorrection(student.model, student.vector, mean - own)
        plan = task.training_plan(round)
        result = train_with_distillation(student, loss, plan, task.transfer, optimizer_state)
        # Infer the mean corrected gradient from the distance moved, then remove the correction.
        trained = task.layout.ranges(set(result.trained) - task.model.statistics)
        gradient = (start - result.vector) / np.float32(
            sum_step_lengths(student.training_config, result.steps)
        )
        own = scatter_ranges(own, trained, gather_ranges(own - mean + gradient, trained))
        return replace(
            task.summarise_training(result),
            vector=np.concatenate((result.vector, own, own)),
            trained_fraction=count_elements(self.layout.ranges(result.trained)) / self.layout.size,
        )


class LinearCorrection(NoDistillation):
    """A linear loss term that adds a constant vector to the gradient."""

    def __init__(self, model: FlatModule, start: Vector, gradient: Vector) -> None:
        """Prepare the loss for local training.

        Args:
            gradient: the vector to add to the gradient, with one element per model parameter
        """
        import torch

        super().__init__(start)
        self.model = model
        self.gradients = model.split_into_tensors(torch.from_numpy(gradient).to(model.device))

    def begin_phase(self, phase: Phase) -> None:
        self.trained = [name for name in phase.trained if name in self.model.parameters]

    def loss(self, loss: Tensor, logits: Tensor, batch: Batch) -> Tensor:
        for name in self.trained:
            loss = loss + (self.gradients[name] * self.model.parameters[name]).sum()
        return loss


def sum_step_lengths(training_config: TrainingConfig, steps: int) -> float:
    """Return the sum of the effective learning rates over `steps` steps of SGD with momentum."""
    beta: float = training_config.optimizer_arguments["momentum"]
    return training_config.lr * sum((1 - beta**step) / (1 - beta) for step in range(1, steps + 1))
