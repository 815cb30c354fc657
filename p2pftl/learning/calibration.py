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
    """Expected calibration error: the mean gap between confidence and accuracy.

    See Guo et al. 2017, https://arxiv.org/abs/1706.04599.

    Attributes:
        bins: number of equally wide ranges of confidence into which the predictions are grouped
    """

    bins: Annotated[int, Interval(ge=1, le=1000)] = 15
    title: ClassVar[str] = "calibration error"
    higher_is_better: ClassVar[bool] = False

    def compute(
        self, labels: npt.NDArray[np.int64], probabilities: npt.NDArray[np.float64]
    ) -> float:
        """Return |accuracy - confidence| per bin, averaged with the bin sizes as weights."""
        confidence = probabilities.max(1)
        is_correct = probabilities.argmax(1) == labels
        bin_index = np.minimum((confidence * self.bins).astype(np.int64), self.bins - 1)
        gaps = np.bincount(bin_index, is_correct - confidence, self.bins)
        return float(np.abs(gaps).sum() / len(labels))
