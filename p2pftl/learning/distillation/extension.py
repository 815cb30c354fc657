"""Knowledge policies that append extra parameters to the model. Imports no torch."""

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
    """A knowledge policy that appends extra parameters to the model's parameter vector."""

    prefix: ClassVar[str]
    shares_sums: ClassVar[bool] = True

    @property
    def requires(self) -> tuple[Requires, ...]:
        """Requirements on the scenario. By default, the aggregator must merge updates."""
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
        """Return a training-time factor of 1. Extra time is counted in `equivalent_samples`."""
        return 1.0

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        """Build the loss for local training, by default without any distillation term."""
        return NoDistillation(student.vector)

    @abstractmethod
    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        """Return the layout of the extra parameters, with offsets from the end of the model."""

    @abstractmethod
    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        """Return the training plan of a round, with the policy's parameters added.

        Args:
            layout: layout of the model and the policy's parameters
        """

    def equivalent_samples(self, seen: int, held: int) -> int:
        """Return the cost of local training as an equivalent number of plain training images.

        The default adds one forward pass over all `held` images, at a third of the cost of a
        training step.

        Args:
            seen: number of images processed in training, including repeats
        """
        return seen + -(-held // 3)

    @abstractmethod
    def extend_task(self, task: Any, layout: ParameterLayout, setup: Any) -> Any:
        """Wrap one twin's learner in an `ExtendedLearner` that handles the extra parameters.

        Args:
            task: `ClassificationLearner` of the model alone
            layout: layout of the model and the policy's parameters
            setup: `TwinSetup` of the twin
        """

    def read_pooling_choices(self, vector: Vector, layout: ParameterLayout) -> tuple[bool, ...]:
        """Return whether each closed-form head in a twin's vector was fitted to key slices."""
        return ()

    def without_exchange(self) -> ParameterExtension | None:
        """Return the policy to use in a run without communication, or None to drop it."""
        return None


def has_extra_parameters(knowledge: DistillationPolicy | None) -> TypeGuard[ParameterExtension]:
    """Return whether a knowledge policy appends parameters to the model (False for None)."""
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
        layout.integer_buffers,
    )


def strip_extra_layout(layout: ParameterLayout) -> ParameterLayout:
    """Return a parameter layout without the tensors that a knowledge policy appended."""
    model = layout.keep(layout.names[: -layout.extra]) if layout.extra else layout
    return replace(model, frozen=layout.frozen)


@dataclass(frozen=True)
class ExtendedTransfer(Transfer):
    """A transfer policy whose plans also cover a knowledge policy's extra parameters."""

    transfer: Transfer
    extension: ParameterExtension

    def plan(self, round: int, layout: ParameterLayout) -> TrainingPlan:
        model_plan = self.transfer.plan(round, strip_extra_layout(layout))
        return self.extension.extend_plan(model_plan, layout, round)


def extend_transfer(transfer: Transfer, knowledge: DistillationPolicy | None) -> Transfer:
    """Extend a transfer policy to the knowledge policy's extra parameters, if there are any."""
    return ExtendedTransfer(transfer, knowledge) if has_extra_parameters(knowledge) else transfer
