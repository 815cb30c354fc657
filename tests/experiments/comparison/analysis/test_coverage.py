"""Test the coverage of confidence intervals and the false positive rate of comparisons."""

from pathlib import Path

import numpy as np
import pytest
from scipy import stats

from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.core.utils.rng import make_generator
from p2pftl.experiments.comparison.analysis.run_results import RunResult
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.run_matrix import Variant
from p2pftl.reporting.results.evaluation.partial_scores import PerCaseScores
from p2pftl.scenario.load import load_scenario
from tests.support.experiments.compared_predictions import judged

pytestmark = pytest.mark.slow

TRIALS, PATIENTS, TRUTH = 400, 30, 0.6
ACCURACY = MetricSet((Metric("accuracy"),))
NAMES = ("one", "other")
QUICKSTART = Path(__file__).parents[4] / "scenarios/quickstart.yaml"


def make_run(name: str, seed: int, value: float, **details) -> RunResult:
    values = {"accuracy": float(value)}
    return RunResult(name, seed, values, {}, (), (), True, "done", PATIENTS, ACCURACY, **details)


def simulate_scores(trial: int, seeds: int, is_shared: bool) -> list[RunResult]:
    """Score two equal methods. Patients differ in difficulty, also for one method only."""
    rng, runs = make_generator(trial, "coverage", seeds), []
    for seed in range(seeds):
        if not (seed and is_shared):
            patients = rng.normal(TRUTH, 0.1, PATIENTS) + rng.normal(0, 0.08, (2, PATIENTS))
        for name, expected in zip(NAMES, patients, strict=True):
            scores = expected + rng.normal(0, 0.02) + rng.normal(0, 0.08, PATIENTS)
            by_patient = (
                {"accuracy": PerCaseScores(("all",), scores[None], np.arange(PATIENTS))}
                if is_shared
                else {}
            )
            runs.append(make_run(name, seed, scores.mean(), partial_scores=by_patient))
    return runs


def simulate_answers(trial: int, seeds: int, is_shared: bool) -> list[RunResult]:
    """Let two equal classifiers answer."""
    rng, runs, index = make_generator(trial, "answers", seeds), [], np.arange(PATIENTS)
    for seed in range(seeds):
        if not (seed and is_shared):
            patients = rng.normal(0, 0.6, PATIENTS) + rng.normal(0, 0.6, (2, PATIENTS))
        for name, difficulty in zip(NAMES, patients, strict=True):
            # the variances add up to 1
            drawn = difficulty + rng.normal(0, 0.2) + rng.normal(0, 0.24**0.5, PATIENTS)
            right = drawn < stats.norm.ppf(TRUTH)
            predictions = judged(right, index) if is_shared else None
            runs.append(make_run(name, seed, right.mean(), predictions=predictions))
    return runs


def measure_rates(simulate, seeds: int, is_shared: bool, trials: int = TRIALS) -> np.ndarray:
    """Return the coverage of a mean, that of a difference, and the rate of false verdicts."""
    scenario = load_scenario(QUICKSTART)
    variants = [Variant(name, scenario) for name in NAMES]
    outcomes = []
    for trial in range(trials):
        runs = simulate(trial, seeds, is_shared)
        row = ComparisonResults(variants, runs, "one").tables["accuracy"][1]
        low, high = row.interval or (0.0, 1.0)  # no interval claims nothing
        lower, upper = row.difference.interval or (-1.0, 1.0)
        outcomes.append(
            (low <= TRUTH <= high, lower <= 0 <= upper, row.verdict.claim != "undecided")
        )
    return np.mean(outcomes, axis=0)


@pytest.mark.parametrize("is_shared", [True, False], ids=["shared test set", "new patients"])
@pytest.mark.parametrize("seeds", [3, 5, 10])
def test_comparison_confidence_intervals_have_95_percent_coverage(
    seeds: int, is_shared: bool
) -> None:
    mean, difference, false_verdicts = measure_rates(simulate_scores, seeds, is_shared)
    assert 0.92 <= mean <= 0.99
    assert 0.92 <= difference <= 0.99
    assert false_verdicts <= 0.075


def test_classifier_accuracy_confidence_intervals_have_nominal_coverage() -> None:
    mean, difference, false_verdicts = measure_rates(simulate_answers, 3, True, 200)
    assert min(mean, difference) >= 0.92
    assert false_verdicts <= 0.075
