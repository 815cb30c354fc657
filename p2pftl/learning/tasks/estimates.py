"""Task metrics with patient-level confidence intervals, for `p2pftl evaluate`."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from p2pftl.core.intervals import (
    Bools,
    Estimate,
    Floats,
    Integers,
    average_estimates,
    estimate_by_jackknife,
)

Scores = dict[tuple[str, str], Estimate | None]
"""(metric, label or structure) -> estimate. The second item is "" for the overall score."""


class PredictedCases(NamedTuple):
    """A model's predictions and the true targets for N images, series or volumes.

    Attributes:
        results: the pooled outputs [N, K] of a task that pools, else from its `measure_cases`
        targets: [N, T], NaN for an unknown one
        patients: a number for each patient, [N]
    """

    results: Floats
    targets: Floats
    patients: Integers
    classes: Sequence[str]


def resample_scores(score: Callable[[Bools], Mapping[str, Any]], patients: Integers) -> Scores:
    """Estimate a task's metrics and their uncertainty by jackknife resampling of patients."""
    return estimate_by_jackknife(lambda kept: _flatten_scores(score(kept)), patients)


def add_macro_averages(scores: Scores, keys: Iterable[str], parts: Sequence[str]) -> Scores:
    """Add an overall score for each metric in `keys`: its mean over labels or structures."""
    return scores | {(key, ""): average_estimates([scores[key, p] for p in parts]) for key in keys}


def _flatten_scores(scores: Mapping[str, Any]) -> dict[tuple[str, str], float]:
    """Flatten a task's finite scores into a mapping keyed by (metric, label or structure)."""
    return {
        (key.partition("_by_")[0] if part else key, part): float(value)
        for key, entry in scores.items()
        for part, value in (entry if isinstance(entry, Mapping) else {"": entry}).items()
        if isinstance(value, int | float | np.number) and np.isfinite(value)
    }
