"""Collect a run's metrics by test patient and by part, such as the anatomical structure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pftl.core.intervals import Estimate, Floats, Integers, average_estimates, estimate_mean

SUFFIX = "_by_patient"
"""Of the key of a score: METRIC_by_patient holds the values of the test patients by part."""


@dataclass(frozen=True)
class PartialScores:
    """A metric by part and patient, the mean over the twins of a run.

    Attributes:
        values: [parts, cases]; NaN where it is undefined
        patients: a number for the patient of each case, [cases]
    """

    parts: tuple[str, ...]
    values: Floats
    patients: Integers

    @classmethod
    def join(cls, folds: Sequence[PartialScores]) -> PartialScores:
        """Return the scores of the cases of several test sets."""
        values = np.concatenate([fold.values for fold in folds], 1)
        return cls(folds[0].parts, values, np.concatenate([fold.patients for fold in folds]))

    def estimate(self, part: str | None = None) -> Estimate | None:
        """Return the mean over the cases, and over the parts if `part` is None."""
        rows = self.values[[part in (None, name) for name in self.parts]]
        return average_estimates(
            [estimate_mean(row, self.patients, ~np.isnan(row)) for row in rows]
        )


def average_twins(
    test_scores: Mapping[str, Mapping[str, Any]], patients: Sequence[int] | Integers = ()
) -> dict[str, PartialScores]:
    """Return for each metric that all twins report by part and patient its mean over the twins.

    Args:
        patients: of the test cases; without them each case counts as a patient
    """
    scores = list(test_scores.values())
    averaged = {}
    for key in scores[0] if scores else ():
        if key.endswith(SUFFIX) and all(key in other for other in scores):
            parts = tuple(scores[0][key])
            values = np.array([[other[key][part] for part in parts] for other in scores], float)
            cases = values.shape[-1]
            owners = np.array(patients) if len(patients) == cases else np.arange(cases)
            averaged[key.removesuffix(SUFFIX)] = PartialScores(parts, values.mean(0), owners)
    return averaged
