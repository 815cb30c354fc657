"""Knowledge distillation from the models that a twin has received.

The models received in the previous round are the *teachers*, and the local model is the *student*.
On each local batch, the teachers' logits are averaged with their normalised mixing weights. For
example, two equally weighted teachers with logits (4, 0) and (0, 2) give (2, 1). At temperature 2
the student's target is softmax(1, 0.5) = (0.62, 0.38). Teachers are never updated.

References:

- Distillation: Hinton, Vinyals and Dean 2015, https://arxiv.org/abs/1503.02531
- Averaged logits (FedDF): Lin et al. 2020, https://arxiv.org/abs/2006.07242
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

from annotated_types import Gt, Interval

from p2pftl.learning.distillation.interfaces import (
    DistillationPolicy,
    NoDistillation,
    Student,
    count_equal_groups,
)
from p2pftl.learning.interfaces import (
    Batch,
    DistillationLoss,
    Teacher,
)
from p2pftl.learning.transfer import (
    Phase,
)

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class Distil(DistillationPolicy):
    """Knowledge distillation: learn from the received models' predictions on local images.

    Added to the loss: weight T^2 KL(received || own). The logits of several received models are
    averaged with their mixing weights (FedDF, Lin et al. 2020).

    Attributes:
        weight: weight of the distillation loss relative to the cross-entropy
        temperature: temperature T, by which logits are divided
    """

    weight: Annotated[float, Interval(ge=0, le=100)] = 1.0
    temperature: Annotated[float, Gt(0)] = 2.0

    def relative_cost(self, teachers: int) -> float:
        return 1.0 + teachers / 3

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        return TeacherEnsemble(student, teachers, self)


class TeacherEnsemble(NoDistillation):
    """Distillation loss against the averaged logits of frozen teacher models.

    The teachers are loaded one after another into a single network.
    """

    def __init__(self, student: Student, teachers: Sequence[Teacher], policy: Distil) -> None:
        self.start = student.vector
        self.network = student.peer_model
        self.objective = student.make_objective(self.network)
        total = sum(teacher.weight for teacher in teachers)
        self.vectors = [teacher.vector for teacher in teachers]
        self.teacher_weights = [
            teacher.weight / total if total > 0 else 1 / len(teachers) for teacher in teachers
        ]
        self.policy = policy

    def common_depth(self, frozen: int) -> int:
        return count_equal_groups(self.network.layout, frozen, [self.start, *self.vectors])

    def begin_phase(self, phase: Phase) -> None:
        self.network.freeze()
        self.objective.begin_phase(Phase(()), 0)

    def loss(self, loss: Tensor, logits: Tensor, batch: Batch) -> Tensor:
        import torch

        from p2pftl.learning.distillation.losses import compute_kl_loss

        weighted = []
        for vector, weight in zip(self.vectors, self.teacher_weights, strict=True):
            self.network.load(vector)
            with torch.no_grad():
                weighted.append(weight * self.objective.compute_outputs(batch))
        kl_loss = compute_kl_loss(torch.stack(weighted).sum(0), logits, self.policy.temperature)
        return loss + self.policy.weight * kl_loss
