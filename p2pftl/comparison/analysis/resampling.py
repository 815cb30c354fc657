"""Bootstrap over seeds and, within each seed and site, over test patients.

All variants share the draws.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import numpy as np

from p2pftl.comparison.analysis.predictions import PREDICTION_METRICS, Floats
from p2pftl.comparison.analysis.run_results import OWN_METRICS, PATIENT_METRICS, RunResult
from p2pftl.comparison.analysis.statistics import draw_resamples
from p2pftl.rng import make_generator

BOOTSTRAP_ROUNDS = 2_000
RESAMPLED_METRICS = (*PREDICTION_METRICS, *OWN_METRICS, *PATIENT_METRICS)
"""Metrics for which patients can be resampled."""


class TwoStageBootstrap:
    """Two-stage bootstrap (Davison and Hinkley 1997, 3.8).

    If all runs have the same test set, its patients are drawn once for all seeds, since the
    predictions for one patient with several seeds are not independent. Else they are drawn for
    every seed.

    Args:
        runs: all runs that may be resampled
    """

    def __init__(self, runs: Sequence[RunResult]) -> None:
        test_sets = {run.predictions.test_set_key for run in runs if run.predictions}
        # Without predictions it is not known; then patients of several seeds count as the same,
        # which never makes an interval too narrow.
        self._same_test_set = len(test_sets) <= 1
        self._metrics_cache: dict[tuple[str, int], dict[str, Floats]] = {}

    def resample_means(
        self, metric: str, runs: Sequence[Sequence[RunResult]], part: str | None = None
    ) -> Floats | None:
        """Return the means over the seeds in each resample [variants, resamples].

        None if the patients cannot be resampled: the metric is not reported by patient and cannot
        be computed from predictions for single images, a run has none, or the variants have
        different test images for a seed.

        Args:
            metric: key of the metric
            runs: runs of each variant, with the same seeds in the same order
            part: name of a part, such as a structure; None for the mean over all
        """
        count = len(runs[0]) if runs else 0
        if not count:
            return None
        for same_seed in zip(*runs, strict=True):
            test_sets = {_identify_test_set(run, metric) for run in same_seed}
            if len(test_sets) != 1 or None in test_sets:
                return None
        values = np.array([[self._resample(run, metric, part) for run in row] for row in runs])
        seeds, resamples = _draw_seed_positions(count)
        if self._same_test_set:
            resamples = np.arange(BOOTSTRAP_ROUNDS)[:, None]
        return np.asarray(values[:, seeds, resamples].mean(axis=2))

    def _resample(self, run: RunResult, metric: str, part: str | None) -> Floats:
        """Return the metric of a run with resampled patients [resamples]."""
        if metric not in run.partial_scores:
            return self._resample_metrics(run)[metric]
        scores = run.partial_scores[metric]
        sites = (0,) * scores.values.shape[1]  # they are not recorded with these scores
        weights = draw_patient_weights(sites, 0 if self._same_test_set else run.seed)
        return scores.average(weights, part)

    def _resample_metrics(self, run: RunResult) -> dict[str, Floats]:
        """Return each metric of a run with resampled patients [resamples]."""
        key = run.variant, run.seed
        if key not in self._metrics_cache:
            assert run.predictions is not None
            predictions = run.predictions
            weights = draw_patient_weights(
                predictions.patient_sites, 0 if self._same_test_set else run.seed
            )
            tests = {
                "": predictions.by_image.compute_metrics(weights),
                "own_": predictions.compute_own_metrics(weights),
                "patient_": predictions.by_patient.compute_metrics(weights),
            }
            self._metrics_cache[key] = {
                f"{prefix}{name}": values
                for prefix, metrics in tests.items()
                for name, values in metrics.items()
            }
        return self._metrics_cache[key]


def _identify_test_set(run: RunResult, metric: str) -> object:
    """Return what is equal for runs with the same test patients; None if they are unknown."""
    if metric in run.partial_scores:
        scores = run.partial_scores[metric]
        return scores.parts, np.isnan(scores.values).tobytes()
    if metric in RESAMPLED_METRICS and run.predictions:
        return run.predictions.test_set_key
    return None


def resample_seed_means(values: Sequence[Sequence[float]]) -> Floats | None:
    """Return the means in each resample of the seeds alone [variants, resamples].

    None for fewer than two seeds.

    Args:
        values: one value per variant and seed [variants][seeds]
    """
    rows = np.array(values, np.float64)
    if not rows.size or rows.shape[1] < 2:
        return None
    return np.asarray(rows[:, draw_resamples(rows.shape[1])].mean(axis=2))


@lru_cache(maxsize=64)
def draw_patient_weights(sites: tuple[int, ...], seed: int) -> Floats:
    """Return how often each patient is drawn in each resample [resamples, patients].

    Patients are drawn within their site, so that every site keeps its number of patients.

    Args:
        sites: site of each patient
    """
    generator = make_generator(0, "patients", len(sites), seed)
    weights = np.zeros((BOOTSTRAP_ROUNDS, len(sites)))
    for site in sorted(set(sites)):
        patients = np.flatnonzero(np.array(sites) == site)
        weights[:, patients] = generator.multinomial(
            len(patients), np.full(len(patients), 1 / len(patients)), BOOTSTRAP_ROUNDS
        )
    return weights


@lru_cache
def _draw_seed_positions(count: int) -> tuple[np.ndarray, np.ndarray]:
    """Draw seeds with replacement, and for each drawn seed one of its resamples of patients.

    A seed that is drawn twice comes with different patients.

    Returns:
        indices of the seeds and of their resamples, both [resamples, seeds]
    """
    rng = make_generator(0, "seeds", count)
    seeds = rng.integers(count, size=(BOOTSTRAP_ROUNDS, count))
    return seeds, np.stack([rng.permutation(BOOTSTRAP_ROUNDS) for _ in range(count)], axis=1)
