"""Cross-validate all methods, keep the best setting of each baseline, and compare by patient."""

import csv
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np

from p2pftl.core.intervals import average_models
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.whole_study import list_whole_study
from p2pftl.experiments.comparison.analysis.folds import join_folds
from p2pftl.experiments.comparison.analysis.run_results import (
    SITE_AUROC,
    RoundScore,
    RunResult,
    collect_run_result,
)
from p2pftl.experiments.comparison.analysis.statistics import SeedEstimate
from p2pftl.experiments.runner.evaluation import describe_test_set
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.scenario.pretraining import pin_pretrained_model
from studies import public_images
from studies.grid import LEARNING_RATES, SHRINKAGES, Grid, summarize_search
from studies.measure import compare_estimates, compare_variants, list_interval
from studies.study import Experiment, Results, Variants

FOLDS = 5
REPETITIONS = {"nodules": 3, "slices": 1}
BASELINE = "gossip"
WITH_DIAMETER = "with-diameter"
PRIVATE = "private"
WITHOUT_PRIVACY = ("privacy=null", "secure_aggregation=null", "data.per_patient=true")
CLASS_METRICS = ("accuracy", "precision", "recall", "f1")
CONVERGED_WITHIN = 0.01  # of the final AUROC
FIRST_SPLITS = (2, 6, 20, 60, 200)  # rounds before clustered FL may split; 200 means never
GRIDS = {
    "local": Grid("knowledge.shrink", SHRINKAGES, 0.9),
    "fedavg": Grid("training.lr", LEARNING_RATES, 0.01),
    "clustered": Grid("cloud.after", FIRST_SPLITS, 20),  # the value of Sattler et al. 2020
    "scratch": Grid("training.lr", LEARNING_RATES, 0.003),
}


@dataclass(frozen=True)
class CrossValidation:
    """The runs of one variant of the scenario `file`, in a subfolder of `out`.

    Attributes:
        settings: keys of the variant to override, each as KEY=VALUE
    """

    file: Path
    out: Path
    folds: int | Literal["sites"]
    variant: str
    settings: tuple[str, ...] = ()

    @property
    def folder(self) -> Path:
        return self.out / "-".join((self.variant, *self.settings))

    def run(self, repetitions: int) -> list[RunResult]:
        """Run what is missing, and return the joined folds of each repetition."""
        seeds = [*range(1, repetitions + 1)]
        settings = [
            f"seeds={seeds}",
            *(f"variants.{self.variant}.{text}" for text in self.settings),
        ]
        experiment = Experiment(
            self.file.name, [], self.variant, settings, folds=str(self.folds), variants=self.variant
        )
        compare_variants(experiment, self.file.parent, self.folder)
        return [self._read_repetition(seed) for seed in seeds]

    def with_setting(self, key: str, value: float | str) -> CrossValidation:
        """Return a copy that also overrides `key`."""
        return replace(self, settings=(*self.settings, f"{key}={value}"))

    def tune(self, grid: Grid) -> dict[float, float]:
        """Return the first repetition's AUROC within sites for each value that the search tries."""

        def score(value: float) -> float:
            (result,) = self.with_setting(grid.key, value).run(1)
            return estimate_repetitions([result], SITE_AUROC).mean

        return grid.search(score)

    def list_runs(self, seed: int) -> list[Path]:
        count = len(self._list_sites()) if self.folds == "sites" else self.folds
        return [self.folder / self.variant / f"seed-{seed}-fold-{k + 1}" for k in range(count)]

    def _list_sites(self) -> Sequence[str]:
        scenario = load_scenario(self.file)
        return scenario.topology.build(scenario.seed).names

    def _read_repetition(self, seed: int) -> RunResult:
        runs = map(load_run, self.list_runs(seed))
        return join_folds([collect_run_result(self.variant, seed, run) for run in runs])


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Return the results on nodules and slices. Few `repeats` reduce the folds and repetitions."""
    write_block_table(scenarios / "slices.yaml", out / "slices.csv")
    results = {}
    for name, repetitions in REPETITIONS.items():
        file = scenarios / f"{name}.yaml"
        projection = out / f"{name}.safetensors"
        if not projection.exists():  # once, instead of in every private run
            plan = compile_plan(pin_pretrained_model(load_scenario(file)))
            projection.write_bytes(public_images.project(plan, None).to_bytes())
        folds = min(FOLDS, repeats + 1)
        results[name] = _compare_methods(file, out / name, folds, min(repetitions, repeats))
    return results


def write_block_table(scenario: Path, table: Path) -> None:
    """Write a table in which each block of a scenario's slices stands for one patient."""
    source = load_scenario(scenario).data.source
    assert isinstance(source, Images)
    catalogue = list_whole_study(source, {}, 0)
    lines = [
        (os.path.relpath(one.file, source.path), catalogue.classes[one.label], one.patient)
        for one in catalogue.samples
    ]
    with table.open("w", newline="") as stream:
        csv.writer(stream).writerows([("file", "label", "patient"), *lines])


def _compare_methods(file: Path, out: Path, folds: int, repetitions: int) -> Variants:
    methods = {
        name: CrossValidation(file, out, folds, name) for name in load_scenario(file).variants
    }
    details: dict[str, dict[str, Any]] = {name: {} for name in methods}

    # Tune the baselines.
    for name, grid in GRIDS.items():
        if name == "clustered":  # the same as FedAvg until it splits, so it gets the same rate
            methods[name] = replace(methods[name], settings=methods["fedavg"].settings)
        details[name] = summarize_search(methods[name].tune(grid))
        methods[name] = methods[name].with_setting(grid.key, details[name]["best"])

    # Run all repetitions, and compare the predictions.
    predictions = {}
    for name, validation in methods.items():
        results = validation.run(repetitions)
        predictions[name] = results
        points = [find_convergence(result.evaluations["auroc"]) for result in results]
        costs = [(point.round, point.t, point.bytes) for point in points]
        details[name]["converged"] = np.median(costs, 0).tolist()
    if WITH_DIAMETER in methods:
        predictions["diameter"] = [
            _predict_by_diameter(like, methods[WITH_DIAMETER].list_runs(seed))
            for seed, like in enumerate(predictions[WITH_DIAMETER], 1)
        ]
    # A private run has folds of its own, so its difference is to the baseline on these folds.
    paired = {
        BASELINE: replace(methods[PRIVATE], settings=WITHOUT_PRIVACY).run(repetitions),
        PRIVATE: predictions.pop(PRIVATE),
    }
    compared = compare_predictions(paired) | compare_predictions(predictions)
    return {name: details.get(name, {}) | own for name, own in compared.items()}


def find_convergence(curve: Sequence[RoundScore]) -> RoundScore:
    """Return the evaluation from which on the score is never far below its last value."""
    below = [k for k, one in enumerate(curve) if one.value < curve[-1].value - CONVERGED_WITHIN]
    return curve[max(below, default=-1) + 1]


def _predict_by_diameter(like: RunResult, folders: Sequence[Path]) -> RunResult:
    """Return the predictions of the baseline that a run's report shows for its covariate."""
    tests = [describe_test_set(restore_plan(folder)) for folder in folders]
    logits = np.concatenate([test.covariate_baselines["diameter_mm"] for test in tests])
    assert like.predictions is not None
    table = like.predictions.with_model(logits)
    return replace(like, predictions=table, site_predictions=replace(table, is_within_sites=True))


def compare_predictions(
    methods: Mapping[str, Sequence[RunResult]],
) -> dict[str, dict[str, Any]]:
    """Return each method's scores, and for both AUROCs its paired difference to `BASELINE`.

    Args:
        methods: the predictions of each method in each repetition of the cross-validation
    """
    scores = {name: _score_at_sites(own) for name, own in methods.items()}
    for metric in (SITE_AUROC, "auroc"):
        estimates = {name: estimate_repetitions(own, metric) for name, own in methods.items()}
        for name, entry in compare_estimates(estimates, BASELINE).items():
            scores[name][metric] = {"seeds": estimates[name].values.tolist(), **entry}
    return scores


def _score_at_sites(repetitions: Sequence[RunResult]) -> dict[str, Any]:
    """Score each image with the model of its own site, and average over the repetitions."""
    used = [
        replace(repetition, predictions=repetition.site_predictions) for repetition in repetitions
    ]
    first = used[0].predictions
    assert first is not None
    sites = {}
    for site in np.unique(first.sites).tolist():
        if auroc := average_models(
            [repetition.estimate_metric(SITE_AUROC, site) for repetition in used]
        ):
            sites[site] = [auroc.value, len({*first.patients[first.sites == site]})]
    means = {
        metric: {"mean": list_interval(estimate_repetitions(used, metric))}
        for metric in CLASS_METRICS
    }
    return {**means, "sites": sites}


def estimate_repetitions(repetitions: Sequence[RunResult], metric: str) -> SeedEstimate:
    """Return the mean of a metric over the repetitions, with its uncertainty over patients."""
    estimates = tuple(
        filter(None, (repetition.estimate_metric(metric) for repetition in repetitions))
    )
    assert len(estimates) == len(repetitions)
    values = np.array([estimate.value for estimate in estimates])
    return SeedEstimate(values, by_patient=estimates, limits=(0, 1), has_folds=True)
