"""Collect a run's metrics by test patient and by part, such as the anatomical structure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float64]

SUFFIX = "_by_patient"
"""Of the key of a score: METRIC_by_patient holds the values of the test patients by part."""


@dataclass(frozen=True)
class PartialScores:
    """A metric by part and patient, the mean over the twins of a run.

    Attributes:
        values: [parts, patients]; NaN where it is undefined
    """

    parts: tuple[str, ...]
    values: Floats

    def average(self, weights: Floats | None = None, part: str | None = None) -> Floats:
        """Return the mean over the patients [resamples], and over the parts if `part` is None.

        Args:
            weights: how often each patient counts [resamples, patients]; if not given, once
        """
        values = self.values if part is None else self.values[[self.parts.index(part)]]
        if weights is None:
            weights = np.ones((1, values.shape[1]))
        counts = weights @ ~np.isnan(values).T
        sums = weights @ np.nan_to_num(values).T
        means = np.divide(sums, counts, out=np.full(sums.shape, np.nan), where=counts > 0)
        defined = ~np.isnan(means)
        total = np.where(defined, means, 0).sum(1)
        return np.asarray(
            np.divide(total, defined.sum(1), out=np.full(len(total), np.nan), where=defined.any(1))
        )


def average_twins(test_scores: Mapping[str, Mapping[str, Any]]) -> dict[str, PartialScores]:
    """Return for each metric that all twins report by part and patient its mean over the twins."""
    scores = list(test_scores.values())
    averaged = {}
    for key in scores[0] if scores else ():
        if key.endswith(SUFFIX) and all(key in other for other in scores):
            parts = tuple(scores[0][key])
            values = np.array([[other[key][part] for part in parts] for other in scores], float)
            averaged[key.removesuffix(SUFFIX)] = PartialScores(parts, values.mean(0))
    return averaged
