"""SCAFFOLD: control variates against client drift in local training.

See Karimireddy et al. 2020, algorithm 1. This module imports no torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from p2pftl.learning.config import ModelSpec, Recipe
from p2pftl.learning.distillation.interfaces import Student
from p2pftl.learning.interfaces import Teacher
from p2pftl.learning.transfer import TrainingPlan
from p2pftl.params import ParameterLayout, TensorKind
from p2pftl.strategies.knowledge.policies import CONTROL_PREFIX

if TYPE_CHECKING:
    from p2pftl.learning.interfaces import DistillationLoss

OWN_PREFIX, MEAN_PREFIX = f"{CONTROL_PREFIX}own.", f"{CONTROL_PREFIX}mean."


@dataclass(frozen=True)
class Scaffold:
    """SCAFFOLD: correct client drift in each local step with control variates.

    Steps go along g_i - c_i + c, where c_i is the mean gradient of the twin's last training and c
    the mean of all c_i. After K steps from x to y: c_i <- c_i - c + (x - y) / (K lr) (option II;
    with momentum, K counts how far a constant gradient would have moved the model). Twins send c_i
    beside their model, so messages are twice as large. With a cloud c is the mean over the twins
    that uploaded, without one that over the neighbourhood.
    """

    share_model = True

    def relative_cost(self, teachers: int) -> float:
        return 1.0

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        """Return the corrected loss; the only teacher is c - c_i, as long as the model."""
        from p2pftl.learning.distillation.losses import LinearCorrection

        return LinearCorrection(student.model, student.vector, teachers[0].vector)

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


def sum_step_lengths(recipe: Recipe, steps: int) -> float:
    """Return how far `steps` steps of SGD move along a constant gradient of length 1."""
    beta: float = recipe.optimizer_arguments["momentum"]
    return recipe.lr * sum((1 - beta**step) / (1 - beta) for step in range(1, steps + 1))
