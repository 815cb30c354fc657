"""Image regression task, such as an emphysema index or a dose.

This module imports no torch, so that reading a scenario is fast.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Gt

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.intervals import Bools
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.data.bags import Pooling
from p2pftl.data.cohort import Catalogue, Cohort
from p2pftl.learning.tasks.estimates import PredictedCases, Scores, resample_scores
from p2pftl.learning.tasks.interfaces import AnswerKind, RowIndices, TwinSetup
from p2pftl.learning.tasks.target_task import TargetTask

if TYPE_CHECKING:
    from torch import Tensor

    from p2pftl.learning.interfaces import Task
    from p2pftl.learning.model_card import ModelCard

Values = npt.NDArray[np.float64]


@dataclass(frozen=True)
class Regression(TargetTask):
    """Predict a continuous value for each image.

    The network learns (value - mean) / deviation. All twins use the same mean and deviation, so
    that their models can be merged.

    Attributes:
        mean: mean of the target values. null computes it from the training images of all twins
        deviation: standard deviation of the target values. null computes it from the training
            images of all twins
        huber: threshold of the Huber loss, in standard deviations. Larger errors count linearly,
            which limits the effect of outliers (Huber 1964). null uses the squared error
    """

    mean: float | None = None
    deviation: Annotated[float, Gt(0)] | None = None
    huber: Annotated[float, Gt(0)] | None = None
    answer_kind: ClassVar[AnswerKind | None] = "values"
    metrics: ClassVar[MetricSet] = MetricSet(
        (
            Metric("mae", "absolute error", higher_is_better=False, is_share=False),
            Metric("rmse", "RMSE", higher_is_better=False, is_share=False),
            Metric("r2", "R2", is_share=False, description="share of the variance explained"),
        )
    )

    @property
    def needs_target_scale(self) -> bool:
        return self.mean is None or self.deviation is None

    def check_data(self, catalogue: Catalogue) -> None:
        """Check that the data have a single target column.

        Raises:
            DataError: E333
        """
        if len(catalogue.classes) > 1:
            raise DataError(
                codes.INVALID_LABEL,
                f"the data have {len(catalogue.classes)} values for each image, but regression"
                " predicts only one",
                where="data.targets",
                fix=f"for example targets: [{catalogue.classes[0]}]",
            )

    def choose_pooling(self, negative: int | None) -> Pooling:
        """Return mean pooling over all slices."""
        return Pooling()

    def describe_goal(self, classes: tuple[str, ...]) -> str:
        return f"to estimate {classes[0]}"

    def describe_outputs(self, target_scale: tuple[float, float]) -> Mapping[str, float]:
        """Return the constants for prediction = output * `deviation` + `mean`."""
        mean, deviation = target_scale
        return {
            "mean": mean if self.mean is None else self.mean,
            "deviation": self.deviation or deviation,
        }

    def build_learner(self, setup: TwinSetup) -> Task:
        chosen = replace(self, **self.describe_outputs(setup.target_scale))
        return super(Regression, chosen).build_learner(setup)

    def get_targets(self, cohort: Cohort, rows: RowIndices) -> Tensor:
        """Return the standardised target values of the images at `rows`."""
        assert self.mean is not None
        assert self.deviation is not None
        return (super().get_targets(cohort, rows) - self.mean) / self.deviation

    def compute_loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean error of the images whose value is known."""
        from torch.nn.functional import huber_loss, mse_loss

        known = targets.isfinite()
        wanted = targets[known].float()
        if not len(wanted):
            return outputs.sum() * 0
        if self.huber is None:
            return mse_loss(outputs[known], wanted)
        return huber_loss(outputs[known], wanted, delta=self.huber)

    def score(
        self, network: Callable[[Tensor], Tensor], cohort: Cohort
    ) -> Mapping[str, float | None]:
        return compute_errors(*self.list_answers(network, cohort))

    def estimate_scores(self, cases: PredictedCases) -> Scores:
        """Return the metrics with intervals, plus the bias (mean of prediction minus truth)."""
        assert self.mean is not None
        assert self.deviation is not None
        known = np.isfinite(cases.targets[:, 0])
        values = cases.targets[known, 0]
        predictions = cases.results[known, 0] * self.deviation + self.mean

        def score(kept: Bools) -> Mapping[str, float | None]:
            bias = (predictions - values)[kept].mean() if kept.any() else None
            return compute_errors(values[kept], predictions[kept]) | {"bias": bias}

        return resample_scores(score, cases.patients[known])

    def tabulate_outputs(self, outputs: Values, card: ModelCard) -> dict[str, list[Any]]:
        """Return a table column of predictions, in the unit of the training values."""
        scale = card["outputs"]
        return {card["classes"][0]: (outputs[:, 0] * scale["deviation"] + scale["mean"]).tolist()}

    def list_answers(
        self, network: Callable[[Tensor], Tensor], cohort: Cohort
    ) -> tuple[Values, Values]:
        """Return the known target values and their predictions, [N] each."""
        from p2pftl.learning.tasks.image_network import compute_case_predictions

        assert self.mean is not None
        assert self.deviation is not None
        outputs = compute_case_predictions(network, cohort).double().numpy()
        values = cohort.targets[cohort.case_rows]
        known = np.isfinite(values)
        return values[known], (outputs * self.deviation + self.mean)[known]


def compute_errors(values: Values, predictions: Values) -> dict[str, float | None]:
    """Return mean absolute error, RMSE and R2; None where they are undefined.

    Args:
        values: true values, [N]
        predictions: predicted values, [N]
    """
    if not len(values):
        return {"mae": None, "rmse": None, "r2": None}
    errors = predictions - values
    spread = float(np.var(values - values[0]))  # the shift makes it exactly 0 for equal values
    squared = float(np.mean(errors**2))
    return {
        "mae": round(float(np.abs(errors).mean()), 7),
        "rmse": round(squared**0.5, 7),
        "r2": round(1 - squared / spread, 7) if spread else None,
    }
