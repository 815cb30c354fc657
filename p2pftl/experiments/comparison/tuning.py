"""Tune each variant's hyperparameters on validation data, with equal numbers of trials."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.metrics import Metric
from p2pftl.core.plugins.policy_files import copy_policy_files, record_origins
from p2pftl.core.utils.rng import make_generator
from p2pftl.experiments.comparison.run_matrix import RunSpec, Variant
from p2pftl.reporting.results.table import Table
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.parsing.overrides import make_setting
from p2pftl.scenario.sections import TuningSection
from p2pftl.scenario.serialize import dump_scenario

Point = Mapping[str, Any]
"""One combination of hyperparameters: scenario key -> value."""


@dataclass(frozen=True)
class Trial:
    """One trial: a variant with some of its settings changed."""

    name: str
    point: Point
    variant: Variant
    metric: Metric


@dataclass(frozen=True)
class TrialResult:
    """The validation result of one tuning trial.

    Attributes:
        value: mean of the trial's metric over the twins, on their validation data; None if the run
            failed
        loss: mean loss on the same data, used to break ties
    """

    trial: Trial
    value: float | None
    loss: float | None = None
    chosen: bool = False


def make_trials(variant: Variant, tuning: TuningSection, folder: Path) -> list[Trial]:
    """Create the tuning trials of one variant.

    Raises:
        ScenarioError: E118 if there are fewer combinations than trials
        P2pftlError: if a combination gives an invalid scenario
    """
    file = folder / f"{variant.name}.yaml"
    folder.mkdir(parents=True, exist_ok=True)
    file.write_text(dump_scenario(variant.scenario), encoding="utf-8")
    copy_policy_files(variant.scenario.files, folder)
    record_origins(variant.scenario.files, folder)
    measured = variant.scenario.all_metrics
    trials = []
    metric = measured[tuning.metric] if tuning.metric else measured.leading
    for number, point in enumerate(_choose_points(variant.name, tuning), 1):
        settings = [make_setting(key, value, "tune") for key, value in point.items()]
        name = f"{variant.name}-{number}"
        changed = replace(variant, name=name, scenario=load_scenario(file, settings))
        trials.append(Trial(variant.name, point, changed, metric))
    return trials


def choose_settings(
    variants: Sequence[Variant], trials: Sequence[Trial], specs: Sequence[RunSpec]
) -> tuple[list[Variant], list[TrialResult]]:
    """Return the variants with the settings of their best trial, and the results of all trials.

    A variant without a finished trial keeps its settings.
    """
    results = [_read_result(trial, spec) for trial, spec in zip(trials, specs, strict=True)]
    tuned = []
    for variant in variants:
        own = [item for item in results if item.trial.name == variant.name]
        finished = [item for item in own if item.value is not None]
        if not finished:
            tuned.append(variant)
            continue
        sign = 1 if finished[0].trial.metric.higher_is_better else -1
        best = max(finished, key=lambda item: (sign * (item.value or 0.0), -(item.loss or 0.0)))
        results[results.index(best)] = replace(best, chosen=True)
        presets = variant.scenario.head_presets
        untuned = {key: value for key, value in presets.items() if key not in best.trial.point}
        scenario = replace(best.trial.variant.scenario, head_presets=untuned)
        tuned.append(replace(variant, scenario=scenario))
    return tuned, results


def format_trials_csv(results: Sequence[TrialResult]) -> str:
    """Return the CSV with one line per trial: settings, results, and whether it was chosen."""
    keys = list(dict.fromkeys(key for item in results for key in item.trial.point))
    lines = [
        [item.trial.name, *map(item.trial.point.get, keys), item.value, item.loss, int(item.chosen)]
        for item in results
    ]
    return Table(["variant", *keys, "validation", "loss", "chosen"], lines).to_csv()


def _choose_points(variant: str, tuning: TuningSection) -> list[Point]:
    """Sample `tuning.trials` distinct hyperparameter combinations for a variant."""
    values = {**tuning.values, **tuning.variants.get(variant, {})}
    points = [dict(zip(values, point, strict=True)) for point in product(*values.values())]
    if len(points) < tuning.trials:
        raise ScenarioError(
            codes.OUT_OF_RANGE,
            f"too few hyperparameter values to tune:"
            f" {variant} has {len(points)} combinations of values for {tuning.trials} trials",
            where="tune",
            fix="all variants need equally many trials: give more values, or lower tune.trials",
        )
    order = make_generator(tuning.seed, "tuning", variant).permutation(len(points))
    return [points[index] for index in sorted(order[: tuning.trials])]


def average_validation_scores(summary: Mapping[str, Any], key: str) -> float | None:
    """Return the mean of a metric over the honest twins' validation data; None if undefined."""
    twins = summary["twins"]
    attackers = summary.get("attackers", ())
    scores = [twins[name]["validation"].get(key) for name in twins if name not in attackers]
    known = [score for score in scores if score is not None]
    return fmean(known) if known else None


def _read_result(trial: Trial, spec: RunSpec) -> TrialResult:
    summary = spec.summary
    if summary is None:
        return TrialResult(trial, None)
    value = average_validation_scores(summary, trial.metric.key)
    return TrialResult(trial, value, average_validation_scores(summary, "loss"))
