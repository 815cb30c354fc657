"""Join the folds of a cross-validation into one result, in which each patient is tested once."""

import math
from collections.abc import Sequence
from dataclasses import astuple, replace
from statistics import fmean

import numpy as np

from p2pftl.core.intervals import Floats
from p2pftl.experiments.comparison.analysis.run_results import SITE_AUROC, RoundScore, RunResult
from p2pftl.reporting.results.evaluation.confounding import (
    MIN_PATIENTS,
    SiteConfounding,
    compute_site_effect_fraction,
)
from p2pftl.reporting.results.evaluation.headline import (
    AUROC,
    make_within_site_metric,
)
from p2pftl.reporting.results.evaluation.partial_scores import PerCaseScores
from p2pftl.reporting.results.evaluation.predictions import PredictionTable

SITE_METRIC = make_within_site_metric(AUROC)
MAX_REPEATED_LOGITS = 1 << 25


def join_folds(folds: Sequence[RunResult]) -> RunResult:
    """Combine the folds of one variant and seed into a single result.

    Costs, and metrics without per-patient results, are averaged over the folds.
    """
    first = folds[0]
    by_fold = {
        key: [fold.values.get(key) for fold in folds]
        for key in first.values
        if all(key in fold.values for fold in folds)
    }
    predictions = None
    site_predictions = None
    if _can_join_predictions(folds):
        predictions = _concatenate([fold.predictions for fold in folds])
        site_predictions = _concatenate([fold.site_predictions for fold in folds])
    # A small fold may have too few patients for a score within sites, unlike all folds together.
    within_sites = [fold.headline for fold in folds if fold.values.get(SITE_AUROC) is not None]
    matrices = [fold.confusion for fold in folds]
    joined = replace(
        first,
        fold_values=by_fold,
        evaluations={key: _average_curves(folds, key) for key in first.evaluations},
        confusion=np.sum(matrices, 0).tolist() if all(matrices) else [],
        status=next((fold.status for fold in folds if fold.status != "done"), "done"),
        test_images=sum(fold.test_images for fold in folds),
        metrics=first.metrics.extend(
            [SITE_METRIC] if predictions and SITE_AUROC not in first.metrics else []
        ),
        headline=next(filter(None, within_sites), first.headline),
        predictions=predictions,
        site_predictions=site_predictions,
        has_site_models=any(fold.has_site_models for fold in folds),
        test_scores={},
        test_train_ratio=1 / (len(folds) - 1),
        partial_scores={
            key: PerCaseScores.join([fold.partial_scores[key] for fold in folds])
            for key in first.partial_scores
            if all(key in fold.partial_scores for fold in folds)
        },
        suspects=frozenset().union(*(fold.suspects for fold in folds)),
        findings=[found for fold in folds for found in fold.findings],
        confounding=_join_confounding(folds, predictions),
        epsilon=max(fold.epsilon for fold in folds),
    )
    values: dict[str, float | None] = {}
    for key in (*by_fold, SITE_AUROC):
        known = [value for value in by_fold.get(key, ()) if value is not None]
        estimate = joined.estimate_metric(key)
        if estimate:
            values[key] = estimate.value
        elif known:
            values[key] = fmean(known)
        else:
            values[key] = None
    return replace(joined, values=values)


def _can_join_predictions(folds: Sequence[RunResult]) -> bool:
    """Return whether the folds have equally many twins, or their twins can be repeated to match."""
    logits = [fold.predictions.logits for fold in folds if fold.predictions]
    counts = {len(one) for one in logits}
    fits = math.lcm(*counts) * sum(one[0].size for one in logits) <= MAX_REPEATED_LOGITS
    return len(counts) == 1 or (fits and not any(fold.has_site_models for fold in folds))


def _concatenate(tables: Sequence[PredictionTable | None]) -> PredictionTable | None:
    return PredictionTable.concatenate([*filter(None, tables)]) if all(tables) else None


def _join_confounding(
    folds: Sequence[RunResult], predictions: PredictionTable | None
) -> SiteConfounding | None:
    """Measure the class separation due to site differences, over the test patients of all folds."""
    found = [fold.confounding for fold in folds if fold.confounding]
    if not found:
        return None
    # The folds have the same labels by site, unless each leaves out another site.
    worst = max(found, key=lambda one: (one.is_inseparable, one.site_alone, one.site_share or 0.0))
    totals: dict[str, Floats] = {}
    for fold in folds:
        for site, sums in fold.site_score_sums.items():
            totals[site] = totals.get(site, 0.0) + np.asarray(sums, np.float64)
    if not totals or (predictions and predictions.patient_count < MIN_PATIENTS):
        return worst
    return replace(worst, site_share=compute_site_effect_fraction(np.array(list(totals.values()))))


def _average_curves(folds: Sequence[RunResult], metric: str) -> list[RoundScore]:
    """Average a metric's curve over the folds.

    A fold that stopped early contributes its last evaluation to the later rounds.
    """
    curves = [curve for fold in folds if (curve := fold.evaluations.get(metric))]
    means = []
    for number in sorted({point.round for curve in curves for point in curve}):
        reached = [[point for point in curve if point.round <= number] for curve in curves]
        if all(reached):
            _, *values = np.mean([astuple(points[-1]) for points in reached], 0).tolist()
            means.append(RoundScore(number, *values))
    return means
