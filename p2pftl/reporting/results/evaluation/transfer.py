"""Measure what a source task and the exchange each gained, on the common test set."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from p2pftl.core.intervals import Estimate, average_models
from p2pftl.reporting.results.evaluation.summary import RunPredictionSet, estimate_leading_metric
from p2pftl.reporting.results.run_state import RunState

TRANSFER = "transfer"
EXCHANGE = "exchange"
Answered = tuple[RunPredictionSet, RunState]


def summarize_gains(run: Answered, without: Mapping[str, Answered]) -> dict[str, object]:
    """Return the entry `gains` of summary.json: the leading metric, and a classifier's AUROC.

    Args:
        without: the same run without TRANSFER, and maybe without EXCHANGE
    """
    metrics = [run[1].headline_metric.key, *["auroc"] * bool(run[0].twins)]
    return {metric: gains for metric in metrics if (gains := _compare(run, without, metric))}


def _compare(run: Answered, without: Mapping[str, Answered], metric: str) -> dict[str, object]:
    if (score := _estimate(*run, metric)) is None:
        return {}
    others = {name: _estimate(*other, metric) for name, other in without.items()}
    gains = {
        name: {"without": other.interval, "difference": (score - other).interval}
        for name, other in others.items()
        if other
    }
    return {"value": score.interval, **gains}


def _estimate(answers: RunPredictionSet, state: RunState, metric: str) -> Estimate | None:
    """Return the mean over the twins; without an interval if it is not known by patient."""
    if predictions := answers.join():
        return predictions.score().get(metric)
    if detectors := answers.join_detections():
        return average_models([detector.score().get(metric) for detector in detectors])
    if estimate := estimate_leading_metric(answers.test, state):
        return estimate
    scores = [row.metrics.get("test", {}).get(metric) for row in state.honest_rows]
    known = [score for score in scores if score is not None and np.isfinite(score)]
    return Estimate(float(np.mean(known)), np.zeros(1), 0) if known else None
