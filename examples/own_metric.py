"""Custom metric: sensitivity at a fixed specificity."""

from dataclasses import dataclass
from typing import Annotated

import numpy as np
from annotated_types import Gt, Lt

from p2pftl.policies import ImageMetric


@dataclass(frozen=True)
class SensitivityAt(ImageMetric):
    """Share of the images of any class but the first that are found at `specificity`."""

    specificity: Annotated[float, Gt(0), Lt(1)] = 0.9

    @property
    def title(self) -> str:
        return f"sensitivity at {100 * self.specificity:g} % specificity"

    def compute(self, labels, probabilities) -> float | None:
        ill, score = labels > 0, 1 - probabilities[:, 0]
        if ill.all() or not ill.any():
            return None  # undefined: it needs both
        threshold = np.quantile(score[~ill], self.specificity, method="higher")
        return float((score[ill] > threshold).mean())
