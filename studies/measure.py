"""Run the experiments of a study with `p2pftl compare`, and keep what its page needs."""

import csv
import json
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

import p2pftl
from p2pftl.core.utils.terminal_text import print_text
from p2pftl.errors import UsageError, codes
from p2pftl.experiments.api.scenarios import resolve_scenario_arguments
from p2pftl.experiments.comparison.analysis.run_results import RunResult, collect_run_result
from p2pftl.experiments.comparison.analysis.statistics import (
    SeedEstimate,
    correct_p_values,
    decide_verdict,
)
from p2pftl.experiments.comparison.compare import (
    TUNING_CSV,
    ComparisonOptions,
    run_comparison,
)
from p2pftl.experiments.comparison.output.figures import combine_curves
from p2pftl.experiments.comparison.output.progress_view import ComparisonProgress
from p2pftl.experiments.comparison.output.result_files import SUMMARY_CSV
from p2pftl.experiments.runner.run_folder import SCENARIO_FILE
from p2pftl.reporting.results.finished_run import COMPARISON_FILE, load_run
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.pretraining import pin_pretrained_model
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario
from studies.grid import Grid, summarize_search
from studies.study import HOME, Experiment, Variants, get_folder

FINISHED = ("done", "degraded")


def copy_scenarios(name: str, data: Path, out: Path) -> Path:
    """Copy a study's scenarios to where their paths `../data` lead to `data`; return the folder."""
    folder = out / "scenarios"
    link = out / "data"
    others = shutil.ignore_patterns("__*", "results.json")
    shutil.copytree(get_folder(name), folder, ignore=others, dirs_exist_ok=True)
    shutil.copy(HOME / "lenet.py", folder)
    link.unlink(missing_ok=True)
    link.symlink_to(data.resolve(), target_is_directory=True)
    return folder


def run_experiment(experiment: Experiment, scenarios: Path, out: Path) -> Variants:
    """Run what is missing in the comparison folder `out`, and return its results."""
    compare_variants(experiment, scenarios, out)
    return summarize_experiment(experiment, out)


def compare_variants(experiment: Experiment, scenarios: Path, out: Path) -> None:
    """Run what is missing in the comparison folder `out`.

    Raises:
        P2pftlError: if data are missing or a run fails
        KeyboardInterrupt: after the runs were saved
    """
    options = ComparisonOptions(
        scenarios / experiment.file,
        experiment.settings,
        baseline=experiment.baseline,
        bounds=experiment.bounds,
        twins=experiment.twins,
        folds=experiment.folds,
        variants=experiment.variants,
        out=out,
        in_process=True,
    )
    # A baseline that stays at chance ends degraded, and that is a result.
    outcome = run_comparison(options, ComparisonProgress)
    print_text("\n".join(outcome.lines))
    if outcome.interrupted:
        raise KeyboardInterrupt


def run_variant(scenario: Path, variant: str, seed: int, out: Path, **keys: Any) -> None:
    """Run one variant with these `keys` changed, unless `out` holds a finished run of it."""
    settings = {f"variants.{variant}.{key}": value for key, value in keys.items()}
    settings["seed"] = seed
    with resolve_scenario_arguments(scenario, settings, "local") as provided:
        planned = load_scenario(*provided, variant=variant)
    if _has_finished(planned, out):
        return
    print(f"{scenario.stem}: {variant}, seed {seed}", flush=True)
    options: dict[str, Any] = {"out": out, "quiet": True, "force": True, "report": False}
    p2pftl.run(scenario, variant=variant, **options, **settings)


def tune_variant(
    scenario: Path,
    variant: str,
    grid: Grid,
    metric: str,
    seeds: Sequence[int],
    out: Path,
    **keys: Any,
) -> dict[str, Any]:
    """Search the grid for a variant's highest test score, averaged over the twins and `seeds`.

    The runs have these `keys` changed, and are kept in `out/VALUE/seed-SEED`.

    Returns:
        The `tried` values with their scores, and the `best` value.
    """

    def score(value: float) -> float:
        scores = []
        for seed in seeds:
            folder = out / str(value) / f"seed-{seed}"
            run_variant(scenario, variant, seed, folder, **keys, **{grid.key: value})
            run = p2pftl.open(folder)
            scores.append(
                ({run.headline.metric.key: run.headline.value} | run.summary["mean"])[metric]
            )
        return fmean(scores)

    return summarize_search(grid.search(score))


def _has_finished(scenario: Scenario, out: Path) -> bool:
    """Return whether the folder `out` holds a finished run of exactly this scenario."""
    if not (out / "summary.json").exists():
        return False
    saved = (out / SCENARIO_FILE).read_text("utf-8")
    if saved != dump_scenario(pin_pretrained_model(scenario)):
        return False
    return p2pftl.open(out).summary["status"] in FINISHED


def summarize_experiment(experiment: Experiment, out: Path) -> Variants:
    """Return for each variant its metrics by name, `tuned`, and with a target its convergence.

    Raises:
        UsageError: E618 if a run failed, since the mean of the others would flatter its variant
    """
    plan = json.loads((out / COMPARISON_FILE).read_text("utf-8"))
    lines = {(line["variant"], line["metric"]): line for line in _read_csv(out / SUMMARY_CSV)}
    values = {
        (line["variant"], line["metric"], int(line["seed"])): line["value"]
        for line in _read_csv(out / "compare.csv")
    }
    variants: dict[str, dict[str, Any]] = {}
    for name in plan["variants"]:
        variants[name] = {"tuned": _read_tuned_settings(out, name)}
        for metric in experiment.metrics:
            by_seed = [values.get((name, metric, seed)) for seed in plan["seeds"]]
            if not all(by_seed):
                problem = f"a run has no {metric}"
                fix = "see the logs in this folder"
                raise UsageError(codes.ALL_RUNS_FAILED, problem, where=str(out / name), fix=fix)
            seeds = [float(value) for value in by_seed if value]
            variants[name][metric] = {"seeds": seeds, **_read_estimate(lines[name, metric])}
        if experiment.target is not None:
            runs = [
                collect_run_result(name, seed, load_run(out / name / f"seed-{seed}"))
                for seed in plan["seeds"]
            ]
            variants[name] |= _summarize_learning(runs, experiment.metrics[0], experiment.target)
    return variants


def compare_estimates(
    estimates: Mapping[str, SeedEstimate], baseline: str
) -> dict[str, dict[str, Any]]:
    """Return each variant's `mean`, and for all but the baseline a `difference` and a `verdict`.

    Means and paired differences are [value, low, high]. Verdicts follow Holm's correction.
    """
    results: dict[str, dict[str, Any]] = {
        name: {"mean": list_interval(estimate)} for name, estimate in estimates.items()
    }
    differences = {
        name: estimate - estimates[baseline]
        for name, estimate in estimates.items()
        if name != baseline
    }
    p_values = correct_p_values([difference.p_value for difference in differences.values()])
    for (name, difference), p_value in zip(differences.items(), p_values, strict=True):
        results[name]["difference"] = list_interval(difference)
        results[name]["verdict"] = decide_verdict(difference, p_value).claim
    return results


def list_interval(estimate: SeedEstimate) -> list[float]:
    """Return the mean and the limits of its 95 % confidence interval."""
    return [estimate.mean, *(estimate.interval or [estimate.mean] * 2)]


def _read_estimate(line: Mapping[str, str]) -> dict[str, Any]:
    """Return mean and difference of a line of summary.csv, each as [value, low, high]."""

    def read(*keys: str) -> list[float]:
        return [float(line[key] or line[keys[0]]) for key in keys]

    estimate: dict[str, Any] = {"mean": read("mean", "low", "high")}
    if line["difference"]:
        estimate["difference"] = read("difference", "low_difference", "high_difference")
        estimate["verdict"] = line["verdict"]
    return estimate


def _read_tuned_settings(out: Path, variant: str) -> dict[str, str]:
    trials = _read_csv(out / TUNING_CSV) if (out / TUNING_CSV).exists() else []
    chosen = [line for line in trials if line["variant"] == variant and line["chosen"] == "1"]
    return {key: value for line in chosen for key, value in line.items() if "." in key and value}


def _summarize_learning(runs: Sequence[RunResult], metric: str, target: float) -> dict[str, Any]:
    """Return the curve, the mean confusion matrix, and [round, s, bytes] at the target by seed."""
    reached = (run.find_target_round(metric, target) for run in runs)
    return {
        "reached": [point and [point.round, point.t, point.bytes] for point in reached],
        "curve": combine_curves(runs, metric, lambda point: point.round),
        "classes": runs[0].classes,
        "confusion": np.mean([run.confusion for run in runs], axis=0).tolist(),
    }


def _read_csv(file: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(file.read_text("utf-8").splitlines()))
