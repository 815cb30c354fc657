"""Estimate a metric over seeds and, where these share their test set, over its patients.

Seeds with test patients of their own need no bootstrap: their scatter has that of the patients.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache

import numpy as np

from p2pftl.core.utils.rng import make_generator
from p2pftl.experiments.comparison.analysis.predictions import PREDICTION_METRICS, Floats
from p2pftl.experiments.comparison.analysis.run_results import (
    OWN_METRICS,
    PATIENT_METRICS,
    RunResult,
)
from p2pftl.experiments.comparison.analysis.statistics import SeedEstimate

BOOTSTRAP_ROUNDS = 2_000
RESAMPLED_METRICS = (*PREDICTION_METRICS, *OWN_METRICS, *PATIENT_METRICS)
"""Metrics for which patients can be resampled."""


class Estimator:
    """Makes estimates from runs; all variants and seeds share the draws of patients.

    Args:
        test_train_ratio: see `SeedEstimate`
    """

    def __init__(self, test_train_ratio: float = 0.0) -> None:
        self.test_train_ratio = test_train_ratio
        self._metrics_cache: dict[tuple[str, int], dict[str, Floats]] = {}

    def estimate(
        self, metric: str, runs: Sequence[Sequence[RunResult]], part: str | None = None
    ) -> list[SeedEstimate]:
        """Return an estimate for each variant.

        Args:
            runs: runs of each variant, with the same seeds in the same order
            part: name of a part, such as a structure; None for the mean over all
        """
        test_sets = {_identify_test_set(run, metric) for row in runs for run in row}
        is_shared = len(test_sets) == 1 and None not in test_sets
        sites = _get_patient_sites(runs[0][0], metric) if is_shared else ()
        degrees = len(sites) - len(set(sites))
        estimates = []
        for row in runs:
            values = np.array([run.get_value(metric, part) for run in row], np.float64)
            resamples = None
            if degrees:
                # a bootstrap of k patients of a site has only (k - 1) / k of their variance
                resamples = np.array([self._resample(run, metric, part) for run in row])
                resamples *= math.sqrt(len(sites) / degrees)
            estimates.append(SeedEstimate(values, self.test_train_ratio, resamples, degrees))
        return estimates

    def _resample(self, run: RunResult, metric: str, part: str | None) -> Floats:
        """Return the metric of a run with resampled patients [resamples]."""
        weights = draw_patient_weights(_get_patient_sites(run, metric))
        if metric in run.partial_scores:
            return run.partial_scores[metric].average(weights, part)
        key = run.variant, run.seed
        if key not in self._metrics_cache:
            assert run.predictions is not None
            tests = {
                "": run.predictions.by_image.compute_metrics(weights),
                "own_": run.predictions.compute_own_metrics(weights),
                "patient_": run.predictions.by_patient.compute_metrics(weights),
            }
            self._metrics_cache[key] = {
                f"{prefix}{name}": values
                for prefix, metrics in tests.items()
                for name, values in metrics.items()
            }
        return self._metrics_cache[key][metric]


def _identify_test_set(run: RunResult, metric: str) -> object:
    """Return what is equal for runs with the same test patients; None if they are unknown.

    Other patients can look the same. That does no harm: their results do not covary.
    """
    if metric in run.partial_scores:
        scores = run.partial_scores[metric]
        return scores.parts, scores.values.shape
    if metric in RESAMPLED_METRICS and run.predictions:
        return run.predictions.test_set_key
    return None


def _get_patient_sites(run: RunResult, metric: str) -> tuple[int, ...]:
    if metric in run.partial_scores:  # sites are not recorded with these scores
        return (0,) * int(run.partial_scores[metric].values.shape[1])
    assert run.predictions is not None
    return run.predictions.patient_sites


@lru_cache(maxsize=64)
def draw_patient_weights(sites: tuple[int, ...]) -> Floats:
    """Return how often each patient is drawn in each resample [resamples, patients].

    Patients are drawn within their site, so that every site keeps its number of patients.
    """
    generator = make_generator(0, "patients", len(sites), 0)
    weights = np.zeros((BOOTSTRAP_ROUNDS, len(sites)))
    for site in sorted(set(sites)):
        patients = np.flatnonzero(np.array(sites) == site)
        weights[:, patients] = generator.multinomial(
            len(patients), np.full(len(patients), 1 / len(patients)), BOOTSTRAP_ROUNDS
        )
    return weights
