"""Interfaces of the distillation policies, and their input. Imports no torch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from p2pftl.learning.config import ModelSpec
from p2pftl.learning.interfaces import Teacher
from p2pftl.learning.transfer import TrainingPlan
from p2pftl.params import ParameterLayout, Vector

if TYPE_CHECKING:
    from torch import Tensor

    from p2pftl.learning.config import Recipe
    from p2pftl.learning.interfaces import DistillationLoss
    from p2pftl.learning.networks.flat_module import FlatModule
    from p2pftl.learning.training_loop import Objective


@dataclass(frozen=True)
class Student:
    """The model that learns, and its data.

    Attributes:
        model: network for the twin's model; holds no values yet
        peer_model: second network, for another model
        key: seed, twin and round
        make_objective: returns the batches and the loss of the task for one of the two networks
        iterate_outputs: yields the output of `model` for all data in order, without augmentation
    """

    model: FlatModule
    peer_model: FlatModule
    vector: Vector
    cohort: Any
    recipe: Recipe
    key: tuple[int, str, int]
    make_objective: Callable[[FlatModule], Objective]
    iterate_outputs: Callable[[], Iterator[Tensor]]


class DistillationPolicy(Protocol):
    """Interface of knowledge distillation between twins (entry point `p2pftl.knowledge`)."""

    def relative_cost(self, teachers: int) -> float:
        """Return the training time with `teachers` teachers, relative to that with none.

        A forward pass is a third of a training step, a backward pass two thirds.
        """
        ...

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        """Return the loss of the next local training; call its `close` after local training.

        Args:
            teachers: at least one, sorted by name
        """
        ...


@runtime_checkable
class ParameterExtension(Protocol):
    """A knowledge policy with parameters of its own, behind those of the model in a twin's vector.

    Such a policy has its own task.
    """

    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        """Return the layout of its parameters, with positions counted from the end of the model."""
        ...

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        """Return the training plan of a round, with the policy's parameters added.

        Args:
            plan: training plan for the model alone
            layout: layout of the model and the policy's parameters
        """
        ...

    def equivalent_samples(self, seen: int, held: int) -> int:
        """Return the cost of local training, in images trained on without this policy.

        Args:
            seen: images that training sees, repeats counted
            held: training images of the twin
        """
        ...
