"""GCML: gossip contrastive mutual learning (Chen, Yuan 2025)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

from annotated_types import Interval

from p2pftl.learning.distillation.interfaces import (
    Student,
    draw_teacher,
)
from p2pftl.learning.interfaces import (
    DistillationLoss,
    Teacher,
)

if TYPE_CHECKING:
    from torch import Tensor


PROBABILITY_MARGIN = 1e-7  # of probabilities to 0 and 1, as in GCML's code


@dataclass(frozen=True)
class GCML:
    """GCML: learn from a received model where it is right, and do the opposite where it is wrong.

    See Chen, Yuan 2025. Loss: (1 - share) task + share KL(p_received || p_own), with a negative
    sign where the received model is wrong; in a segmentation voxel by voxel, and near the
    structures (`compute_contrastive_loss`). Where a structure
    was not contoured, the received model is taken to be right. Of several received models one is
    drawn. In the paper nothing is merged, which is `aggregator: keep_own`.

    Attributes:
        share: weight of the KL term; the loss of the task gets the rest
        mutual: whether the received model learns from the own one at the same time, as in the
            paper; it then forgets structures that the twin has not contoured
    """

    share: Annotated[float, Interval(ge=0, lt=1)] = 0.5
    mutual: bool = False

    def relative_cost(self, teachers: int) -> float:
        if not teachers:
            return 1.0
        return 2.0 if self.mutual else 4 / 3

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        from p2pftl.learning.distillation.losses import PeerModel

        return PeerModel(
            student,
            draw_teacher(student, teachers).vector,
            (self.share,) * 2,
            keep_peer=False,
            ce_weights=(1 - self.share,) * 2,
            train_peer=self.mutual,
            contrast=compute_contrastive_loss,
        )


def compute_contrastive_loss(teacher: Tensor, student: Tensor, possible: Tensor) -> Tensor:
    """Return GCML's loss: approach the teacher where it is right, and leave it where it is wrong.

    See Chen, Yuan 2025 and their code (regional loss). Each class k has two outcomes, with the
    probabilities p of the teacher and q of the student. The loss is the mean over the classes of

        sum(r s KL(p || q)) / (sum(r) + 1)

    over all images or voxels: s is 1 where the teacher is right (p > 1/2 for the true class, else p
    <= 1/2) and -1 where it is wrong; r = y + q without gradient, with y = 1 for the true class and
    0 for others. New here: where the truth is unknown, s is 1 and y is p.

    Args:
        teacher: logits [B, classes, ...]
        student: logits [B, classes, ...]
        possible: which classes may be the true ones, bool of the same shape
    """
    import torch

    p, q = (
        logits.softmax(1).clamp(PROBABILITY_MARGIN, 1 - PROBABILITY_MARGIN)
        for logits in (teacher.detach(), student)
    )
    divergence = p * (p / q).log() + (1 - p) * ((1 - p) / (1 - q)).log()
    unknown = possible & (possible.sum(1, keepdim=True) > 1)
    sign = torch.where((p > 0.5) == possible, 1.0, -1.0).masked_fill(unknown, 1.0)
    region = torch.where(unknown, p, possible.to(p)) + q.detach()
    places = (0, *range(2, student.dim()))
    sums = (region * sign * divergence).sum(places)
    return (sums / (region.sum(places) + 1)).mean()
