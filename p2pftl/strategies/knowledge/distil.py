"""Knowledge distillation from the received models (Hinton et al. 2015; Lin et al. 2020)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Literal

from annotated_types import Gt, Interval

from p2pftl.learning.distillation.interfaces import (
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
class Distil:
    """Knowledge distillation: learn from the received models' predictions on local images.

    Added to the loss: weight T^2 KL(received || own) + features (1 - cosine similarity of
    embeddings).

    Attributes:
        weight: weight of the distillation loss beside the cross-entropy
        temperature: temperature T, by which logits are divided
        teachers: how several received models are combined, weighted by mixing: `logits`: the mean
            of their logits (FedDF, Lin et al. 2020); `losses`: the mean of the losses
        features: weight of the distance between the embeddings (the inputs of the last layer) of
            the own and the received models
    """

    weight: Annotated[float, Interval(ge=0, le=100)] = 1.0
    temperature: Annotated[float, Gt(0)] = 2.0
    teachers: Literal["logits", "losses"] = "logits"
    features: Annotated[float, Interval(ge=0, le=100)] = 0.0

    @property
    def uses_embeddings(self) -> bool:
        return self.features > 0

    def relative_cost(self, teachers: int) -> float:
        return 1.0 + teachers / 3

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        return TeacherEnsemble(student, teachers, self)


class TeacherEnsemble(NoDistillation):
    """Teachers whose predictions the student learns from; they do not change.

    One network holds them in turn.
    """

    def __init__(self, student: Student, teachers: Sequence[Teacher], policy: Distil) -> None:
        from p2pftl.learning.distillation.losses import EmbeddingHook

        self.start, self.network = student.vector, student.peer_model
        self.objective = student.make_objective(self.network)
        total = sum(teacher.weight for teacher in teachers)
        self.vectors = [teacher.vector for teacher in teachers]
        self.teacher_weights = [
            teacher.weight / total if total > 0 else 1 / len(teachers) for teacher in teachers
        ]
        self.policy = policy
        self.student_hook, self.teacher_hook = (
            EmbeddingHook(model) if policy.features else None
            for model in (student.model, student.peer_model)
        )

    def common_depth(self, frozen: int) -> int:
        return count_equal_groups(self.network.layout, frozen, [self.start, *self.vectors])

    def begin_phase(self, phase: Phase) -> None:
        self.network.freeze()
        self.objective.begin_phase(Phase(()), 0)

    def loss(self, loss: Tensor, logits: Tensor, batch: Batch) -> Tensor:
        import torch
        from torch.nn.functional import cosine_similarity

        from p2pftl.learning.distillation.losses import compute_kl_loss

        teacher_logits, feature_loss = [], torch.zeros((), device=logits.device)
        for vector, weight in zip(self.vectors, self.teacher_weights, strict=True):
            self.network.load(vector)
            with torch.no_grad():
                teacher_logits.append(self.objective.compute_outputs(batch))
            if self.student_hook is not None and self.teacher_hook is not None:
                similarity = cosine_similarity(
                    self.student_hook.embeddings, self.teacher_hook.embeddings
                )
                feature_loss = feature_loss + weight * (1 - similarity).mean()
        weighted = list(zip(self.teacher_weights, teacher_logits, strict=True))
        if self.policy.teachers == "logits":
            mean = torch.stack([weight * teacher for weight, teacher in weighted]).sum(0)
            kl_loss = compute_kl_loss(mean, logits, self.policy.temperature)
        else:
            kl_losses = [
                weight * compute_kl_loss(teacher, logits, self.policy.temperature)
                for weight, teacher in weighted
            ]
            kl_loss = torch.stack(kl_losses).sum()
        return loss + self.policy.weight * kl_loss + self.policy.features * feature_loss

    def close(self) -> None:
        for hook in (self.student_hook, self.teacher_hook):
            if hook is not None:
                hook.close()
