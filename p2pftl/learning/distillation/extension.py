"""Knowledge policies that append parameters of their own to the model. Imports no torch."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, TypeGuard

from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.core.plugins.requirements import Requires
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.distillation.interfaces import DistillationPolicy, NoDistillation, Student
from p2pftl.learning.interfaces import DistillationLoss, Teacher
from p2pftl.learning.transfer import TrainingPlan, Transfer


class ParameterExtension(DistillationPolicy):
    """A knowledge policy whose own parameters follow those of the model in a twin's vector."""

    prefix: ClassVar[str]
    shares_sums: ClassVar[bool] = True

    @property
    def requires(self) -> tuple[Requires, ...]:
        """Conditions on the scenario; by default those for parameters that are merged."""
        name = get_policy_name(self)
        return (
            Requires(
                "aggregator",
                lambda aggregator: aggregator.merges,
                f"{name} needs merged updates, but keep_own merges nothing",
                "use weighted_mean",
            ),
        )

    def relative_cost(self, teachers: int) -> float:
        """Return 1; the cost is that of `equivalent_samples`."""
        return 1.0

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        """Return the loss of local training; by default it learns nothing from `teachers`."""
        return NoDistillation(student.vector)

    @abstractmethod
    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        """Return the layout of its parameters, with positions counted from the end of the model."""

    @abstractmethod
    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        """Return the training plan of a round, with the policy's parameters added.

        Args:
            layout: layout of the model and the policy's parameters
        """

    def equivalent_samples(self, seen: int, held: int) -> int:
        """Return the cost of local training, in images trained on without this policy.

        By default there is one more forward pass over all images, a third of a step each.

        Args:
            seen: images that training sees, repeats counted
        """
        return seen + -(-held // 3)

    @abstractmethod
    def extend_task(self, task: Any, layout: ParameterLayout, setup: Any) -> Any:
        """Return the `ExtendedLearner` of one twin.

        Args:
            task: `ClassificationLearner` of the model alone
            layout: layout of the model and the policy's parameters
            setup: `TwinSetup` of the twin
        """

    def set_head(self, model: Vector, statistics: Vector, layout: ParameterLayout) -> Vector:
        """Return `model` with the head that it is scored with, given the policy's parameters."""
        return model

    def without_exchange(self, *, is_pooled: bool) -> ParameterExtension | None:
        """Return what is left of the policy in a run in which nothing is sent."""
        return None


def has_extra_parameters(knowledge: DistillationPolicy | None) -> TypeGuard[ParameterExtension]:
    """Return whether a knowledge policy has parameters of its own; `knowledge` may be None."""
    return isinstance(knowledge, ParameterExtension)


def extend_layout(
    layout: ParameterLayout, spec: ModelSpec, knowledge: DistillationPolicy | None
) -> ParameterLayout:
    """Return the layout of a twin's vector: the model, then the knowledge policy's parameters."""
    if not has_extra_parameters(knowledge):
        return layout
    extra = knowledge.extra_layout(spec, layout)
    return ParameterLayout(
        layout.names + extra.names,
        layout.shapes + extra.shapes,
        layout.kinds + extra.kinds,
        layout.groups + extra.groups,
        layout.channels_last,
        layout.frozen,
        len(extra.names),
        layout.linear_maps,
    )


def strip_extra_layout(layout: ParameterLayout) -> ParameterLayout:
    """Return the part of an extended layout that belongs to the model."""
    model = layout.keep(layout.names[: -layout.extra]) if layout.extra else layout
    return replace(model, frozen=layout.frozen)


@dataclass(frozen=True)
class ExtendedTransfer(Transfer):
    """A transfer policy for the model, extended by a knowledge policy's own parameters."""

    transfer: Transfer
    extension: ParameterExtension

    def plan(self, round: int, layout: ParameterLayout) -> TrainingPlan:
        model_plan = self.transfer.plan(round, strip_extra_layout(layout))
        return self.extension.extend_plan(model_plan, layout, round)


def extend_transfer(transfer: Transfer, knowledge: DistillationPolicy | None) -> Transfer:
    """Return the transfer policy for the model and the knowledge policy's parameters.

    It is `transfer` itself if the knowledge policy has none.
    """
    return ExtendedTransfer(transfer, knowledge) if has_extra_parameters(knowledge) else transfer
