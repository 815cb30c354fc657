"""Scores of a task with intervals over patients, for `p2pftl evaluate`."""

from __future__ import annotations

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
"""(Key of a metric, label or structure) -> its estimate; the part "" is the whole."""


class PredictedCases(NamedTuple):
    """N images, bags or volumes that a model has answered.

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
    """Return jackknife estimates; `score` returns a task's scores for the selected cases."""
    return estimate_by_jackknife(lambda kept: _flatten_scores(score(kept)), patients)


def average_parts(scores: Scores, keys: Iterable[str], parts: Sequence[str]) -> Scores:
    """Return the scores, with the mean over the `parts` as the whole of each of these metrics."""
    return scores | {(key, ""): average_estimates([scores[key, p] for p in parts]) for key in keys}


def _flatten_scores(scores: Mapping[str, Any]) -> dict[tuple[str, str], float]:
    """Return the numbers among a task's scores, with the keys of `Scores`."""
    return {
        (key.partition("_by_")[0] if part else key, part): float(value)
        for key, entry in scores.items()
        for part, value in (entry if isinstance(entry, Mapping) else {"": entry}).items()
        if isinstance(value, int | float | np.number) and np.isfinite(value)
    }
