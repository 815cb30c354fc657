"""Def-KT: mutual learning between the local model and a received model.

Averaging models that were trained on different data can degrade them. In Def-KT, when A sends its
model to B, B instead trains both models on its own batches. Each model learns from the labels and
from the other model's predictions. B then keeps one of the two.

Reference: Li, Li and Varshney, "Decentralized Federated Learning via Mutual Knowledge Transfer",
IEEE Internet of Things Journal 9(2), 2022.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Interval

from p2pftl.learning.distillation.interfaces import (
    DistillationPolicy,
    Student,
    choose_random_teacher,
)
from p2pftl.learning.interfaces import (
    DistillationLoss,
    Teacher,
)


@dataclass(frozen=True)
class Mutual(DistillationPolicy):
    """Def-KT: train the local and a received model together, each distilling from the other.

    With CE for the cross-entropy, the losses are:

        L_received = CE + kl_weight KL(p_own || p_received)
        L_own      = CE + kl_weight KL(p_received || p_own)

    No gradient flows to the first argument of KL, and both losses use the predictions from before
    the step. If several models were received, one is drawn at random. Use `partners: pairs` for the
    paper's disjoint pairs.

    Attributes:
        kl_weight: weight of the KL terms relative to the cross-entropy
        keep: which model the twin keeps after training. The paper keeps the received model.
    """

    kl_weight: Annotated[float, Interval(ge=0, le=100)] = 1.0
    keep: Literal["received", "own"] = "received"

    def relative_cost(self, teachers: int) -> float:
        return 2.0 if teachers else 1.0

    def build_loss(self, student: Student, teachers: Sequence[Teacher]) -> DistillationLoss:
        from p2pftl.learning.distillation.losses import PeerModel

        return PeerModel(
            student,
            choose_random_teacher(student, teachers).vector,
            self.kl_weight,
            keep_peer=self.keep == "received",
        )
