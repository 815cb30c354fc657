"""Run each method on fixed partitions, with and without rescans, and compare by patient."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.experiments.comparison.analysis.run_results import collect_run_result
from p2pftl.experiments.comparison.analysis.statistics import SeedEstimate
from p2pftl.reporting.results.evaluation.predictions import PredictionTable
from p2pftl.reporting.results.finished_run import load_run
from studies.grid import LEARNING_RATES, Grid, summarize_search
from studies.kernels import cohorts
from studies.measure import compare_estimates, run_variant
from studies.study import Results, Variants
from studies.tables import write_table

FOLDS = 4
BASELINE = "gossip-1"
RATES = Grid("training.lr", LEARNING_RATES, 0.01)
FIRST_SPLITS = Grid("cloud.after", (2, 6, 20, 60), 20)  # 60 means never


@dataclass(frozen=True)
class Setting:
    """A scenario `file`, and the partition table of each fold. Runs are kept beside the tables."""

    file: Path
    partitions: Sequence[Path]

    def predict(self, method: str, **keys: float) -> PredictionTable:
        """Score each test image with the model of its own site.

        Args:
            method: a variant and its value of `training.rescan`, such as gossip-1
        """
        variant, rescan = method.split("-")
        folds: list[PredictionTable] = []
        for partition in self.partitions:
            folder = partition.with_suffix("") / "-".join(map(str, (method, *keys.values())))
            split = {"use": "table", "path": str(partition)}
            settings = {"data.split": split, "training.rescan": float(rescan), **keys}
            run_variant(self.file, variant, 1, folder, **settings)
            table = collect_run_result(variant, 1, load_run(folder)).site_predictions
            assert table is not None
            earlier = sum(fold.patient_count for fold in folds)  # each run counts from 0
            folds.append(replace(table, patients=table.patients + earlier))
        return PredictionTable.concatenate(folds)

    def tune(self, method: str, grid: Grid, **keys: float) -> dict[str, Any]:
        """Search the grid for the highest test AUROC in the first fold."""
        first = replace(self, partitions=self.partitions[:1])

        def score(value: float) -> float:
            return _estimate(first.predict(method, **keys, **{grid.key: value}), "auroc").mean

        return summarize_search(grid.search(score))


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Return the results of the three settings. Few `repeats` reduce the folds."""
    rows = cohorts.list_nodules(out / "data")
    write_table(out / "nodules.csv", cohorts.MANIFEST, rows)
    folds = min(FOLDS, repeats + 1)
    file = scenarios / "nodules.yaml"
    confounded = Setting(
        file, cohorts.write_folds(rows, out / "confounded", folds, is_confounded=True)
    )
    plain = Setting(file, cohorts.write_folds(rows, out / "plain", folds, is_confounded=False))
    slices = Setting(scenarios / "slices.yaml", [cohorts.write_slices(out / "data", out)])
    return {
        "confounded": _compare_with_baselines(confounded),
        "plain": _compare({name: plain.predict(name) for name in (BASELINE, "gossip-0")}),
        "slices": _compare(
            {name: slices.predict(name) for name in (BASELINE, "gossip-0", "blur-0")}
        ),
    }


def _compare_with_baselines(setting: Setting) -> Variants:
    untuned = BASELINE, "gossip-0", "gossip-4", "shared-1"
    tables = {name: setting.predict(name) for name in untuned}
    searches = {}
    for rescan in (0, 1):
        for name in (f"fedavg-{rescan}", f"balanced-{rescan}"):
            searches[name] = setting.tune(name, RATES)
            tables[name] = setting.predict(name, **{RATES.key: searches[name]["best"]})
        # Clustered FL is the same as FedAvg until it splits, so it gets the same rate.
        name = f"clustered-{rescan}"
        rate = {RATES.key: searches[f"balanced-{rescan}"]["best"]}
        searches[name] = setting.tune(name, FIRST_SPLITS, **rate)
        tables[name] = setting.predict(name, **rate, **{FIRST_SPLITS.key: searches[name]["best"]})
    is_sharp = np.char.endswith(tables[BASELINE].sites, "sharp")
    tables["kernel"] = tables[BASELINE].with_model(np.eye(2)[is_sharp.astype(int)])
    return {name: {**searches.get(name, {}), **own} for name, own in _compare(tables).items()}


def _compare(tables: Mapping[str, PredictionTable]) -> Variants:
    scores: dict[str, dict[str, Any]] = {name: {} for name in tables}
    for metric in ("auroc", "site_auroc", "balanced_accuracy"):
        estimates = {name: _estimate(table, metric) for name, table in tables.items()}
        for name, entry in compare_estimates(estimates, BASELINE).items():
            scores[name][metric] = {"seeds": estimates[name].values.tolist(), **entry}
    return scores


def _estimate(table: PredictionTable, metric: str) -> SeedEstimate:
    table = replace(table, is_within_sites=metric == "site_auroc")
    estimate = table.estimate_metric(metric.removeprefix("site_"))
    assert estimate is not None
    values = np.array([estimate.value])
    return SeedEstimate(
        values, by_patient=(estimate,), limits=(0, 1), has_folds=bool(table.folds.any())
    )
