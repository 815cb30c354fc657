"""Measure what members, small sites and unseen sites gain, on ultrasound from three countries."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from p2pftl.experiments.comparison.analysis.run_results import SITE_AUROC, collect_run_result
from p2pftl.experiments.comparison.analysis.statistics import SeedEstimate
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.parsing.yaml_text import parse_yaml
from p2pftl.scenario.plan import compile_plan
from p2pftl.scenario.pretraining import pin_pretrained_model
from studies import public_images
from studies.breast import read_breast_cases
from studies.grid import LEARNING_RATES, SHRINKAGES, Grid, summarize_search
from studies.measure import compare_estimates, list_interval, run_variant
from studies.scanner_twins.measurement import FIRST_SPLITS, CrossValidation, estimate_repetitions
from studies.study import Results, Variants
from studies.tables import write_table

FOLDS = 3
DRAWS = 2
SITES = ("cairo", "poland", "spain")
SITES_BY_SIZE = {10: SITES, 20: SITES, 50: SITES[:2]}  # Spain has 36 patients
LOCAL = "local"
PRIVATE = "private"
PRIVATE_LOCAL = "private-local"
GRIDS = {
    LOCAL: Grid("knowledge.shrink", SHRINKAGES, 0.9),
    "fedavg": Grid("training.lr", LEARNING_RATES, 0.1),
    "clustered": Grid("cloud.after", FIRST_SPLITS, 20),
    "private-fedavg": Grid("training.lr", LEARNING_RATES, 0.1),
    "private-clustered": Grid("cloud.after", (1, 2, 6, 10), 6),  # 10 means never
}

Methods = Mapping[str, CrossValidation]
Scores = dict[tuple[str, int], float]
"""The AUROC of a small site, by its name and the number of the draw."""


def measure(file: Path, out: Path, repeats: int) -> Results:
    """Return the results of members, of unseen sites, and of small sites by their size."""
    cases = read_breast_cases(out / "data" / "breast_us")
    write_table(out / "countries.csv", ("file", "label", "patient", "site"), cases)
    projection = out / "countries.safetensors"
    if not projection.exists():  # once, instead of in every private run
        plan = compile_plan(pin_pretrained_model(load_scenario(file)))
        projection.write_bytes(public_images.project(plan, None).to_bytes())
    methods, searches = tune_methods(file, out / "members", min(FOLDS, repeats + 1))
    members = _compare_with_local(methods)
    results = {
        "members": {name: {**searches.get(name, {}), **own} for name, own in members.items()},
        "unseen": _compare_with_local(leave_sites_out(methods, out / "unseen")),
    }
    for size in SITES_BY_SIZE:
        results[f"{size} patients"] = _compare_small_sites(methods, size, min(DRAWS, repeats), out)
    return results


def tune_methods(file: Path, out: Path, folds: int) -> tuple[Methods, dict[str, dict[str, Any]]]:
    """Return the methods with the settings that are best for the members, and the searches."""
    methods = {
        name: CrossValidation(file, out, folds, name) for name in load_scenario(file).variants
    }
    searches = {}
    for name, grid in GRIDS.items():
        if name.endswith("clustered"):  # the same as FedAvg until it splits, so it gets its rate
            fedavg = methods[name.replace("clustered", "fedavg")]
            methods[name] = replace(methods[name], settings=fedavg.settings)
        searches[name] = summarize_search(methods[name].tune(grid))
        methods[name] = methods[name].with_setting(grid.key, searches[name]["best"])
    methods[PRIVATE_LOCAL] = replace(methods[PRIVATE_LOCAL], settings=methods[LOCAL].settings)
    return methods, searches


def leave_sites_out(methods: Methods, out: Path) -> Methods:
    """Return the methods for a site that does not train, and therefore uses the shared head."""
    unseen = {name: replace(one, out=out, folds="sites") for name, one in methods.items()}
    for name in ("gossip", PRIVATE):
        unseen[name] = unseen[name].with_setting("exchange.head", "shared")
    # A secure sum needs three sites, so each of the two members adds all its noise itself.
    unseen[PRIVATE] = unseen[PRIVATE].with_setting("secure_aggregation", "null")
    return unseen


def _compare_with_local(methods: Methods) -> Variants:
    """Cross-validate the methods, and compare each with local training on the same folds."""
    estimates = {
        name: estimate_repetitions(one.run(1), SITE_AUROC) for name, one in methods.items()
    }
    private = {name: estimates.pop(name) for name in methods if name.startswith(PRIVATE)}
    compared = compare_estimates(estimates, LOCAL) | compare_estimates(private, PRIVATE_LOCAL)
    return {name: {SITE_AUROC: entry} for name, entry in compared.items()}


def _compare_small_sites(methods: Methods, size: int, draws: int, out: Path) -> Variants:
    """Return each method's AUROC at a site with `size` patients, and its gain over local."""
    scores = {name: score_small_sites(one, size, draws, out) for name, one in methods.items()}
    return {
        name: summarize_gains(own, scores[PRIVATE_LOCAL if name.startswith(PRIVATE) else LOCAL])
        for name, own in scores.items()
    }


def score_small_sites(method: CrossValidation, size: int, draws: int, out: Path) -> Scores:
    """Limit each site in turn to `size` patients, and score it on all its other patients."""
    keys = {
        key: parse_yaml(value, key).value
        for key, value in (setting.split("=") for setting in method.settings)
    }
    scores = {}
    for site, draw in product(SITES_BY_SIZE[size], range(1, draws + 1)):
        # Sites that train alone do not affect each other, so one run serves them all.
        limited: Sequence[str] = SITES_BY_SIZE[size] if method.variant.endswith(LOCAL) else [site]
        folder = out / "small" / method.folder.name / f"{'-'.join(limited)}-{size}-seed-{draw}"
        limits = {"data.labelled_patients": dict.fromkeys(limited, size)}
        run_variant(
            method.file, method.variant, draw, folder, save_predictions=True, **keys, **limits
        )
        result = collect_run_result(method.variant, draw, load_run(folder))
        score = result.get_value(SITE_AUROC, site)
        assert score is not None
        scores[site, draw] = score
    return scores


def summarize_gains(scores: Scores, local: Scores) -> dict[str, Any]:
    """Return the mean AUROC, the mean gain with its interval over all trials, and the worst gains.

    A trial is one draw of one site's patients.
    """
    gains = {trial: score - local[trial] for trial, score in scores.items()}
    by_site = {
        site: fmean(gain for (name, _), gain in gains.items() if name == site) for site, _ in gains
    }
    return {
        "auroc": fmean(scores.values()),
        "gain": list_interval(SeedEstimate(np.array([*gains.values()]))),
        "trials": [*gains.values()],
        "sites": by_site,
    }
