"""Tune the learning rates on the validation patients, and run every method under each condition."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from studies.faults.conditions import CLOSED_FORM, CONDITIONS
from studies.grid import LEARNING_RATES, Grid
from studies.measure import run_variant, tune_variant

GRID = Grid("training.lr", LEARNING_RATES, 0.3)
TUNING_KEYS = {"data.manifest": "../tuning.csv", "evaluate.every": 1000, "save_predictions": False}

Searches = Mapping[str, Mapping[str, Mapping[str, Any]]]
"""The result of `tune_variant` by condition and variant."""


def tune_rates(scenario: Path, out: Path) -> Searches:
    """Search the same grid for each trained method, by its AUROC on the validation patients."""
    searches: dict[str, dict[str, dict[str, Any]]] = {}
    for name, condition in CONDITIONS.items():
        seeds = condition.tuning_seeds
        if not seeds:
            continue
        searches[name] = {}
        for variant in condition.variants:
            if variant == CLOSED_FORM:
                continue
            keys = condition.list_keys(variant) | TUNING_KEYS
            folder = out / "tuning" / name / variant
            search = tune_variant(scenario, variant, GRID, "auroc", seeds, folder, **keys)
            searches[name][variant] = search
    return searches


def run_seed(scenario: Path, searches: Searches, seed: int, out: Path) -> None:
    """Run what is missing of one seed, under all conditions."""
    for name, condition in CONDITIONS.items():
        tuned = searches[name if condition.tuning_seeds else condition.parent]
        for variant in condition.variants:
            keys = condition.list_keys(variant)
            if variant != CLOSED_FORM:
                keys[GRID.key] = tuned[variant]["best"]
            run_variant(scenario, variant, seed, get_run_folder(out, name, variant, seed), **keys)


def get_run_folder(out: Path, condition: str, variant: str, seed: int) -> Path:
    return out / condition / variant / f"seed-{seed}"
