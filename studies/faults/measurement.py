"""Summarise the runs: scores with their intervals, curves over virtual time, and costs."""

import math
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from pathlib import Path
from statistics import fmean, median
from typing import Any

import numpy as np

from p2pftl.experiments.comparison.analysis.run_results import RunResult, collect_run_result
from p2pftl.experiments.comparison.analysis.table import estimate_variant_means
from p2pftl.learning.lda.class_statistics import compute_class_statistics
from p2pftl.learning.lda.ridge import fit_linear_discriminant
from p2pftl.reporting.results.evaluation.predictions import PredictionTable
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.reporting.results.history import Curves
from p2pftl.twin.settings import PANEL_SIZE
from studies.faults.choice import measure_choices
from studies.faults.cohorts import write_manifests
from studies.faults.conditions import BASELINE, CONDITIONS, VARIANTS, find_source
from studies.faults.runs import get_run_folder, run_seed, tune_rates
from studies.measure import compare_estimates
from studies.study import Results
from studies.tables import Row

METRICS = ("auroc", "accuracy", "precision", "recall", "f1")
SEEDS_PER_REPEAT = 2  # a draw from Dirichlet 0.1 varies much
CHANCE = 0.5
TARGET = 0.75
"""The AUROC that counts as converged. It is the same for all, or a poor method would be fast."""
TIMES = np.geomspace(0.2, 60, 41)
"""The virtual seconds at which curves are kept."""

Steps = Sequence[tuple[float, float]]
"""Virtual seconds in ascending order, each with the value that holds from then on."""


@dataclass(frozen=True)
class Outcome:
    """What the study keeps of one run.

    Attributes:
        curve: the mean AUROC of the twins
        convergence: the virtual seconds and the bytes until `TARGET`; None if it was not reached
        has_split: whether the server ended with several models
    """

    result: RunResult
    curve: Steps
    convergence: tuple[float, float] | None
    has_split: bool


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Tune, run one seed after the other, and return the results by condition and variant."""
    nodules = write_manifests(out / "data" / "lidc_nodules", out)
    scenario = scenarios / "nodules.yaml"
    searches = tune_rates(scenario, out)
    seeds = range(1, SEEDS_PER_REPEAT * repeats + 1)
    for seed in seeds:
        run_seed(scenario, searches, seed, out)
    outcomes = {
        (name, variant): [_read_outcome(out, name, variant, seed) for seed in seeds]
        for name, condition in CONDITIONS.items()
        for variant in condition.variants
    }
    results = {}
    for name, condition in CONDITIONS.items():
        runs = {variant: outcomes[find_source(name, variant), variant] for variant in VARIANTS}
        scores = _compare_scores(runs)
        results[name] = {variant: scores[variant] for variant in VARIANTS}
        for variant in condition.variants:
            results[name][variant] |= _summarize_runs(runs[variant])
            results[name][variant] |= searches.get(name, {}).get(variant, {})
    results["no image"] = {"diameter": score_diameter(nodules)}
    return {**results, **measure_choices(scenarios, out, seeds)}


def average_curves(curves: Curves, twins: int) -> Steps:
    """Return the mean of the latest scores of `twins` twins, at each time at which it changes.

    A twin counts with `CHANCE` until it has a score, and an absent twin with its last score.
    Otherwise a method would gain from leaving twins behind.
    """
    points = [(point.t, twin, point.value) for twin, own in curves.items() for point in own]
    latest = {}
    means = {0.0: CHANCE}
    for t, twin, value in sorted(points, key=itemgetter(0)):
        latest[twin] = value
        means[t] = (sum(latest.values()) + CHANCE * (twins - len(latest))) / twins
    return list(means.items())


def find_convergence(curve: Steps, target: float) -> float | None:
    """Return the time from which on a curve stays at or above `target`; None if it ends below."""
    since = None
    for t, value in reversed(curve):
        if value < target:
            break
        since = t
    return since


def find_median(values: Sequence[float | None]) -> float | None:
    """Return the median cost of convergence, where None is a run that never converged."""
    middle = median(math.inf if value is None else value for value in values)
    return middle if math.isfinite(middle) else None


def score_diameter(nodules: Sequence[Row]) -> dict[str, Any]:
    """Score an LDA that knows only the diameter, trained and tested on the twins' patients."""
    diameters = np.log([[float(row["diameter_mm"])] for row in nodules])
    classes, labels = np.unique([row["label"] for row in nodules], return_inverse=True)
    _, patients = np.unique([row["patient"] for row in nodules], return_inverse=True)
    is_test = np.array([row["part"] == "test" for row in nodules])
    statistics = compute_class_statistics(diameters[~is_test], labels[~is_test], len(classes))
    weight, bias = fit_linear_discriminant(statistics, len(classes), 1.0, "diagonal")
    logits = diameters[is_test] @ weight.T + bias
    table = PredictionTable.from_logits(logits[None], labels[is_test], patients[is_test])
    scores = {}
    for metric in METRICS:
        estimate = table.estimate_metric(metric)
        assert estimate is not None
        scores[metric] = {"mean": list(estimate.interval)}
    return scores


def _read_outcome(out: Path, condition: str, variant: str, seed: int) -> Outcome:
    run = load_run(get_run_folder(out, condition, variant, seed))
    scored_twins = min(len(run.summary["twins"]), PANEL_SIZE)
    curve = average_curves(run.history.test_scores["auroc"], scored_twins)
    seconds = find_convergence(curve, TARGET)
    traffic = [(0.0, 0), *run.history.bytes_over_time]
    convergence = None if seconds is None else (seconds, _get_value_at(traffic, seconds))
    groups = (run.summary["cloud"] or {}).get("groups", ())
    return Outcome(collect_run_result(variant, seed, run), curve, convergence, len(groups) > 1)


def _get_value_at(steps: Steps, t: float) -> float:
    return steps[bisect_right(steps, t, key=itemgetter(0)) - 1][1]


def _compare_scores(runs: Mapping[str, Sequence[Outcome]]) -> dict[str, dict[str, Any]]:
    """Return each variant's `METRICS`, with their paired differences to `BASELINE`."""
    results = [[outcome.result for outcome in own] for own in runs.values()]
    scores: dict[str, dict[str, Any]] = {variant: {} for variant in runs}
    for metric in METRICS:
        estimates = dict(zip(runs, estimate_variant_means(metric, results), strict=True))
        for variant, entry in compare_estimates(estimates, BASELINE).items():
            scores[variant][metric] = entry
    return scores


def _summarize_runs(runs: Sequence[Outcome]) -> dict[str, Any]:
    """Return the means over the seeds, and for each seed the AUROC and the cost of convergence."""
    results = [run.result for run in runs]
    return {
        "seeds": [result.values["auroc"] for result in results],
        "convergence": [run.convergence for run in runs],
        "curve": [fmean(_get_value_at(run.curve, t) for run in runs) for t in TIMES],
        "end": max(run.curve[-1][0] for run in runs),
        "classes": results[0].classes,
        "confusion": np.mean([result.confusion for result in results], axis=0).tolist(),
        "splits": sum(run.has_split for run in runs),
    }
