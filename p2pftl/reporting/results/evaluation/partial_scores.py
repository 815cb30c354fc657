"""Collect a run's metrics by test patient and by part, such as the anatomical structure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pftl.core.intervals import Estimate, Floats, Integers, average_estimates, estimate_mean

SUFFIX = "_by_patient"
"""Suffix of the score keys, such as dice_by_patient, that hold per-patient values by part."""


@dataclass(frozen=True)
class PerCaseScores:
    """Values of a metric per test case and part (such as an organ), averaged over the twins.

    Attributes:
        values: [parts, cases]; NaN where it is undefined
        patients: patient index of each case, [cases]
    """

    parts: tuple[str, ...]
    values: Floats
    patients: Integers

    @classmethod
    def join(cls, folds: Sequence[PerCaseScores]) -> PerCaseScores:
        """Concatenate the scores of several test sets."""
        values = np.concatenate([fold.values for fold in folds], 1)
        return cls(folds[0].parts, values, np.concatenate([fold.patients for fold in folds]))

    def estimate(self, part: str | None = None) -> Estimate | None:
        """Estimate the mean test score for one part, such as an organ, or for all parts."""
        rows = self.values[[part in (None, name) for name in self.parts]]
        return average_estimates(
            [estimate_mean(row, self.patients, ~np.isnan(row)) for row in rows]
        )


def average_scores_over_twins(
    test_scores: Mapping[str, Mapping[str, Any]],
    patients: Sequence[int] | Integers = (),
    sites: Sequence[str] = (),
) -> dict[str, PerCaseScores]:
    """Average the per-patient scores over the twins, for each metric that all twins report.

    Args:
        patients: patient index of each test case. By default, each case is a separate patient.
        sites: site of each test case. If these sites have twins, a case gets the score of its
            site's twin instead of the mean, and no score if that twin is not in `test_scores`.
    """
    scores = list(test_scores.values())
    if not scores:
        return {}
    averaged = {}
    for key in scores[0]:
        if key.endswith(SUFFIX) and all(key in other for other in scores):
            parts = tuple(scores[0][key])
            values = np.array([[other[key][part] for part in parts] for other in scores], float)
            cases = values.shape[-1]
            owners = np.array(patients) if len(patients) == cases else np.arange(cases)
            by_case = _average_twins(values)
            if len(sites) == cases and test_scores.keys() & {*sites}:
                is_own = [np.array(sites) == twin for twin in test_scores]
                by_case = np.select(is_own, list(values), np.nan)
            averaged[key.removesuffix(SUFFIX)] = PerCaseScores(parts, by_case, owners)
    return averaged


def _average_twins(values: Floats) -> Floats:
    """Reduce [twins, parts, cases] to values whose mean is the mean of the twins' own means.

    A case without the structure has a Dice only for the twins that wrongly predict it. Dropping
    that case would forgive them. Instead, each twin's deviations from its mean are spread over all
    cases that any twin has scored, which also keeps each patient's influence.
    """
    is_scored = ~np.isnan(values)
    by_any = is_scored.any(0)
    if (is_scored == by_any).all():
        return np.asarray(values.mean(0))
    counts = is_scored.sum(2, keepdims=True)
    means = np.nansum(values, 2, keepdims=True) / counts.clip(1)
    deviations = np.nan_to_num(values - means) * by_any.sum(1, keepdims=True) / counts.clip(1)
    twins = np.count_nonzero(counts, axis=0).clip(1)
    return np.where(by_any, (means + deviations).sum(0) / twins, np.nan)
