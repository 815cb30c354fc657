"""Multi-label classification task, such as findings that may occur together.

This module imports no torch, so that reading a scenario is fast.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Interval

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.intervals import estimate_auroc, estimate_proportion
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.core.utils.terminal_text import join_names
from p2pftl.data.bags import KEY_SHARE, Pooling
from p2pftl.data.cohort import Catalogue, Cohort
from p2pftl.learning.tasks.estimates import (
    PredictedCases,
    Scores,
    add_macro_averages,
    resample_scores,
)
from p2pftl.learning.tasks.interfaces import AnswerKind
from p2pftl.learning.tasks.target_task import TargetTask

if TYPE_CHECKING:
    from torch import Tensor

    from p2pftl.learning.model_card import ModelCard

Values = npt.NDArray[np.float64]


@dataclass(frozen=True)
class Multilabel(TargetTask):
    """Predict several binary labels for each image (multi-label classification).

    The loss is the binary cross-entropy. A label that is unknown for an image is left out of loss
    and metrics.

    Attributes:
        key_slices: fraction of a series' slices used to predict each label when labels belong to a
            series, study or patient. The slices where the label is most probable are used. 1
            averages all slices
    """

    key_slices: Annotated[float, Interval(gt=0, le=1)] = field(default=KEY_SHARE, kw_only=True)
    answer_kind: ClassVar[AnswerKind | None] = "labels"
    needs_logits: ClassVar[bool] = True
    metrics: ClassVar[MetricSet] = MetricSet(
        (
            Metric("auroc", "AUROC", description="mean over the labels", chance=0.5),
            Metric("average_precision", description="mean over the labels"),
            Metric("f1", "F1", description="mean over the labels, at a probability of one half"),
        )
    )

    def check_data(self, catalogue: Catalogue) -> None:
        """Check that every label is 0, 1 or unknown.

        Raises:
            DataError: E333
        """
        if catalogue.amounts:
            raise DataError(
                codes.INVALID_LABEL,
                f"the table has values other than 0 and 1 for {join_names(catalogue.amounts)}",
                where="data.targets",
                fix="write 0, 1, or nothing if unknown; for other numbers use `task: regression`",
            )

    def choose_pooling(self, negative: int | None) -> Pooling:
        return Pooling(self.key_slices)

    def describe_goal(self, classes: tuple[str, ...]) -> str:
        return f"to tell which labels an image has ({', '.join(classes)})"

    def compute_loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean binary cross-entropy of the labels that are known."""
        from torch.nn.functional import binary_cross_entropy_with_logits

        known = targets.isfinite()
        losses = binary_cross_entropy_with_logits(
            outputs, targets.nan_to_num().float(), reduction="none"
        )
        return (losses * known).sum() / known.sum().clamp(min=1)

    def score(self, network: Callable[[Tensor], Tensor], cohort: Cohort) -> Mapping[str, object]:
        from p2pftl.learning.tasks.image_network import compute_case_predictions
        from p2pftl.learning.tasks.multilabel.metrics import compute_label_metrics

        logits = compute_case_predictions(network, cohort).numpy()
        return compute_label_metrics(logits, cohort.targets[cohort.case_rows], cohort.target_names)

    def estimate_scores(self, cases: PredictedCases) -> Scores:
        """Return the metrics with intervals, plus sensitivity and specificity at threshold 0.5."""
        from p2pftl.learning.tasks.multilabel.metrics import compute_label_metrics

        logits, truth, patients, names = cases
        scores = resample_scores(
            lambda k: compute_label_metrics(logits[k].astype(np.float32), truth[k], names), patients
        )
        for name, own, labels in zip(names, logits.T, truth.T, strict=True):
            known = np.isfinite(labels)
            has = (labels == 1).astype(np.float64)
            lacks = (labels == 0).astype(np.float64)
            scores["auroc", name] = estimate_auroc(
                own[None, known], has[known] > 0, patients[known]
            )
            scores["sensitivity", name] = estimate_proportion(has * (own > 0), has, patients)
            scores["specificity", name] = estimate_proportion(lacks * (own <= 0), lacks, patients)
        return add_macro_averages(scores, ("auroc", "sensitivity", "specificity"), names)

    def tabulate_outputs(self, outputs: Values, card: ModelCard) -> dict[str, list[Any]]:
        """Return the probability of each label."""
        import torch

        probabilities = torch.from_numpy(outputs).sigmoid()
        return {
            f"p({name})": probabilities[:, k].tolist() for k, name in enumerate(card["classes"])
        }

    def list_answers(
        self, network: Callable[[Tensor], Tensor], cohort: Cohort
    ) -> tuple[Values, Values]:
        """Return the labels, and their probabilities, [N, labels] each; NaN for unknown labels."""
        from p2pftl.learning.tasks.image_network import compute_case_predictions

        logits = compute_case_predictions(network, cohort)
        return cohort.targets[cohort.case_rows], logits.double().sigmoid().numpy()
