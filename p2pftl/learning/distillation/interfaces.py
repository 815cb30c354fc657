"""Interfaces of the distillation policies, and their input. Imports no torch."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.core.plugins.requirements import LEAVE_OUT, Component, Requires
from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.interfaces import Batch, Teacher
from p2pftl.learning.transfer import Phase

if TYPE_CHECKING:
    from torch import Tensor

    from p2pftl.learning.config import TrainingConfig
    from p2pftl.learning.interfaces import DistillationLoss
    from p2pftl.learning.networks.flat_module import FlatModule
    from p2pftl.learning.training_loop import Objective

PUBLIC_SPLIT = "public"
"""The key of the public images among a twin's cohorts, if the twin sends predictions."""


@dataclass(frozen=True)
class Student:
    """The student in knowledge distillation: a twin's model, data and training settings.

    Attributes:
        model: network for the twin's model. Its parameters are not loaded yet.
        peer_model: a second network, for a teacher's or peer's parameters
        key: seed, twin and round
        make_objective: returns the batches and the loss of the task for one of the two networks
    """

    model: FlatModule
    peer_model: FlatModule
    vector: Vector
    cohort: Any
    training_config: TrainingConfig
    key: tuple[int, str, int]
    make_objective: Callable[[FlatModule], Objective]


def require_task(
    is_suitable: Callable[[Any], bool], because: str, fix: str = LEAVE_OUT
) -> Requires:
    """Build a scenario check that allows a knowledge policy only with suitable tasks."""
    return Requires(
        "knowledge", None, because, fix, unless=lambda scenario: is_suitable(scenario.task)
    )


class DistillationPolicy(Component, ABC):
    """Base class of knowledge transfer methods, with which a twin learns from received models.

    Entry-point group: `p2pftl.knowledge`.

    Attributes:
        shares_sums: whether the policy sends sums over images, which can be added across twins
        sends_predictions: whether the policy is a `PublicPredictions`, which sends no parameters
        has_closed_form_head: whether the policy solves for the head instead of training it
        compares_pooling: whether that head may use key slices instead of the mean over a study
        uses_embeddings: whether the network must provide embeddings
        needs_common_classes: whether all twins must have the same classes
        disclosure: a description of what the policy's messages reveal, shown to a live site's
            operator for consent
        min_patients: minimum number of training patients that a twin needs to send statistics, or
            None if the policy sends no statistics. Override it with a dataclass field, so that a
            live site can raise it to the site's limit.

    Examples:
        >>> from dataclasses import dataclass
        >>> import numpy as np
        >>> from p2pftl.policies import DistillationPolicy, NoDistillation, Teacher
        >>> @dataclass(frozen=True)
        ... class StartFromLargest(DistillationPolicy):
        ...     def relative_cost(self, teachers):
        ...         return 1.0
        ...     def build_loss(self, student, teachers):
        ...         largest = max(teachers, key=lambda teacher: teacher.samples)
        ...         return NoDistillation(start=largest.vector)  # override `loss` to add a term
        >>> small = Teacher("a", np.float32([1, 1]), weight=0.3, samples=10)
        >>> large = Teacher("b", np.float32([2, 2]), weight=0.3, samples=90)
        >>> StartFromLargest().build_loss(None, [small, large]).start.tolist()
        [2.0, 2.0]
    """

    shares_sums: ClassVar[bool] = False
    sends_predictions: ClassVar[bool] = False
    has_closed_form_head: ClassVar[bool] = False
    compares_pooling: bool = False
    uses_embeddings: ClassVar[bool] = False
    needs_common_classes: ClassVar[bool] = True
    disclosure: ClassVar[str] = ""
    min_patients: int | None = None

    @property
    def requires(self) -> tuple[Requires, ...]:
        """Conditions on the scenario. By default, the task must output class logits."""
        problem = f"{get_policy_name(self)} compares class logits, which this task does not output"
        fix = (
            "remove knowledge. A custom task with logits declares has_class_logits: ClassVar = True"
        )
        return (require_task(lambda task: task.has_class_logits, problem, fix),)

    def adapt_to_scenario(self, scenario: Any) -> DistillationPolicy:
        """Return this policy adapted to a scenario's task, model and privacy (default: as is)."""
        return self

    def get_message_layout(self, layout: ParameterLayout) -> ParameterLayout:
        """Return the last tensors of a twin's vector, to which messages refer; by default all.

        Twins can exchange messages only if this layout is the same for both.
        """
        return layout

    def count_sent_values(self, shared: int, layout: ParameterLayout) -> int:
        """Count the values in a twin's largest message, by default the `shared` parameters."""
        return shared

    def count_sent_bytes(self, layout: ParameterLayout, rows: int | None) -> int | None:
        """Return the size of a twin's payload, or None if the scenario's codec decides it.

        Args:
            rows: the twin's number of training samples, or None for the largest possible size
        """
        return None

    @abstractmethod
    def relative_cost(self, teachers: int) -> float:
        """Return the training time with `teachers` teachers, relative to plain training.

        A forward pass is a third of a training step, a backward pass two thirds.
        """
        ...

    @abstractmethod
    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        """Build the loss for the next local training. Call its `close` method afterwards.

        Args:
            teachers: at least one, sorted by name
        """
        ...


class NoDistillation:
    """A distillation loss that leaves the task's loss unchanged. Other losses subclass it."""

    def __init__(self, start: Vector) -> None:
        self.start = start

    def common_depth(self, frozen: int) -> int:
        return frozen

    def begin_phase(self, phase: Phase) -> None:
        pass

    def loss(self, loss: Tensor, logits: Tensor, batch: Batch) -> Tensor:
        return loss

    def final_vector(self, vector: Vector) -> Vector:
        return vector

    def close(self) -> None:
        pass


def choose_random_teacher(student: Student, teachers: Sequence[Teacher]) -> Teacher:
    """Choose one of the received models at random as the teacher for distillation."""
    seed, twin, round = student.key
    # The stream name "tutor" seeds the generator. Renaming it would change the trained models.
    return teachers[int(make_generator(seed, "tutor", twin, round).integers(len(teachers)))]


def count_equal_groups(layout: ParameterLayout, frozen: int, vectors: Sequence[Vector]) -> int:
    """Count the leading frozen layer groups that are identical in all the given models."""
    first, *others = vectors
    for group in range(frozen):
        for start, stop in layout.ranges(layout.names_in_groups(group, group)):
            own = first[start:stop].view(np.uint32)
            if not all(np.array_equal(own, other[start:stop].view(np.uint32)) for other in others):
                return group
    return frozen
