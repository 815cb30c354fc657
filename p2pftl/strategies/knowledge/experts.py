"""dFLMoE: a mixture of experts from other twins' heads, with a local gating network.

See Xie et al. 2025 (arXiv:2503.10412). This module imports no torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Literal

from annotated_types import Interval

from p2pftl.learning.config import ModelSpec
from p2pftl.learning.distillation.interfaces import Student
from p2pftl.learning.interfaces import Teacher
from p2pftl.learning.transfer import TrainingPlan
from p2pftl.params import ParameterLayout
from p2pftl.strategies.knowledge.policies import EXPERTS_PREFIX, strip_extra_layout

if TYPE_CHECKING:
    from p2pftl.learning.interfaces import DistillationLoss


@dataclass(frozen=True)
class Experts:
    """dFLMoE: share only heads, and predict with a mixture of them as experts.

    y = sum_j g_j(x) h_j(f(x)): f is the twin's own body, h_0 its own last layer, h_j the newest one
    of neighbour j, and g a softmax over the experts. After each training of its own model the twin
    trains the gate g on its own images, by Adam. The paper also learns maps between the embeddings
    of unlike bodies; here all bodies start the same, and there are none. Needs
    `aggregator: keep_own`.

    Attributes:
        neighbours: number of neighbours whose heads a twin keeps: the first ones that it receives
        steps: steps of the gate in each round, each on all training images
        lr: learning rate of the gate
        gate: attention: cross-attention as in the paper, with a linear map of f(x) as query and the
            logits of the experts as keys and values; linear: a linear map of f(x) scores each
            expert, whatever it answers
    """

    neighbours: Annotated[int, Interval(ge=1, le=1000)] = 16
    steps: Annotated[int, Interval(ge=1, le=100_000)] = 10
    lr: Annotated[float, Interval(gt=0, le=10)] = 0.001
    gate: Literal["attention", "linear"] = "attention"
    uses_embeddings = True

    def relative_cost(self, teachers: int) -> float:
        return 1.0

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        """Return a loss that learns nothing from the received heads: only the gate does."""
        from p2pftl.learning.distillation.losses import NoDistillation

        return NoDistillation(student.vector)

    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        """Return the layout of heads and gate, each with its bias as last column, and senders."""
        classes, width = layout.shapes[-2][:2]
        shapes = {
            "heads": (self.neighbours, classes, width + 1),
            "gate": (classes if self.gate == "attention" else 1 + self.neighbours, width + 1),
            "senders": (self.neighbours,),
        }
        return ParameterLayout(
            tuple(EXPERTS_PREFIX + name for name in shapes),
            tuple(shapes.values()),
            ("weight",) * 3,
            (layout.depth - 1,) * 3,
            layout.channels_last,
        )

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        """Share the last layer alone, and count heads and gate as trained."""
        model = strip_extra_layout(layout).names
        *first, last = plan.phases
        last = replace(last, trained=(*last.trained, *layout.names[len(model) :]))
        return TrainingPlan((*first, last), model[-2:])

    def equivalent_samples(self, seen: int, held: int) -> int:
        """Return the cost with one more forward pass over all images, a third of a step each."""
        return seen + -(-held // 3)
