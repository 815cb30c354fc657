"""Calibration of a classifier, as an optional metric."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Interval

from p2pftl.core.metrics import ImageMetric


@dataclass(frozen=True)
class CalibrationError(ImageMetric):
    """Expected calibration error: mean gap between confidence and accuracy (Guo et al. 2017).

    Attributes:
        bins: intervals of equal width within which both are averaged
    """

    bins: Annotated[int, Interval(ge=1, le=1000)] = 15
    title: ClassVar[str] = "calibration error"
    higher_is_better: ClassVar[bool] = False

    def compute(
        self, labels: npt.NDArray[np.int64], probabilities: npt.NDArray[np.float64]
    ) -> float:
        """Return the mean over the images of |accuracy - probability| of their bin."""
        sure = probabilities.max(1)
        right = probabilities.argmax(1) == labels
        place = np.minimum((sure * self.bins).astype(np.int64), self.bins - 1)
        gaps = np.bincount(place, right - sure, self.bins)
        return float(np.abs(gaps).sum() / len(labels))
