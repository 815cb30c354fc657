"""Def-KT: mutual learning of the own and a received model (Li, Li, Varshney 2021)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Interval

from p2pftl.learning.distillation.interfaces import (
    DistillationPolicy,
    Student,
    draw_teacher,
)
from p2pftl.learning.interfaces import (
    DistillationLoss,
    Teacher,
)


@dataclass(frozen=True)
class Mutual(DistillationPolicy):
    """Def-KT: train the received and the own model together; each learns from the other's output.

    L_received = CE + kl_weight KL(p_own || p_received), L_own = CE +
    kl_weight KL(p_received || p_own). No gradient flows to the first argument of KL, and both use
    the predictions from before the step. Of several received models one is drawn; the paper's
    rounds of disjoint pairs are `partners: pairs`.

    Attributes:
        kl_weight: weight of the KL terms beside the cross-entropy
        keep: which of the two the twin keeps after training; in the paper the received one
    """

    kl_weight: Annotated[float, Interval(ge=0, le=100)] = 1.0
    keep: Literal["received", "own"] = "received"

    def relative_cost(self, teachers: int) -> float:
        return 2.0 if teachers else 1.0

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        from p2pftl.learning.distillation.losses import PeerModel

        return PeerModel(
            student,
            draw_teacher(student, teachers).vector,
            self.kl_weight,
            keep_peer=self.keep == "received",
        )
