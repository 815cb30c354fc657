"""Calibration of a classifier, as an optional metric."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from p2pftl.core.metrics import ImageMetric

BINS = 15


@dataclass(frozen=True)
class CalibrationError(ImageMetric):
    """Expected calibration error: the mean gap between confidence and accuracy.

    The predictions are grouped into 15 equally wide ranges of confidence, as in Guo et al. 2017,
    https://arxiv.org/abs/1706.04599.
    """

    title: ClassVar[str] = "calibration error"
    higher_is_better: ClassVar[bool] = False

    def compute(
        self, labels: npt.NDArray[np.int64], probabilities: npt.NDArray[np.float64]
    ) -> float:
        """Return |accuracy - confidence| per bin, averaged with the bin sizes as weights."""
        confidence = probabilities.max(1)
        is_correct = probabilities.argmax(1) == labels
        bin_index = np.minimum((confidence * BINS).astype(np.int64), BINS - 1)
        gaps = np.bincount(bin_index, is_correct - confidence, BINS)
        return float(np.abs(gaps).sum() / len(labels))
