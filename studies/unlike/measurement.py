"""Tune each twin's learning rate under each method, cross-validate, and compare by patient."""

import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.core.intervals import estimate_auroc
from p2pftl.experiments.comparison.analysis.folds import join_folds
from p2pftl.experiments.comparison.analysis.run_results import TwinSelection, collect_run_result
from p2pftl.experiments.comparison.analysis.statistics import SeedEstimate
from p2pftl.reporting.results.finished_run import RunRecord, load_run
from studies.grid import summarize_search
from studies.measure import compare_estimates, run_variant
from studies.study import Results
from studies.tables import Row, read_manifest, write_table

NODULES = "lidc_nodules"
PUBLIC_SITE = "GE"
VARIANTS = ("local", "longer", "fedmd")
RATES = {
    "Philips": (0.001, 0.003, 0.01),
    "Siemens": (0.0001, 0.0003, 0.001),  # lower, because its network is pretrained
    "Toshiba": (0.001, 0.003, 0.01),
}
FOLDS = 2
SEEDS = 3
TUNING_SEED = 0


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Return each twin's results by variant, and the AUROC of the nodules' diameter."""
    nodules = _write_data(out)
    file = scenarios / "nodules.yaml"
    seeds = range(1, min(SEEDS, repeats) + 1)
    searches = {name: _tune(file, name, out / "tuning" / name) for name in VARIANTS}
    runs = {}
    for name, search in searches.items():
        rates = {twin: search[twin]["best"] for twin in RATES}
        runs[name] = {
            seed: [
                _run(file, name, rates, seed, fold, out / name / f"seed-{seed}-fold-{fold}")
                for fold in range(1, FOLDS + 1)
            ]
            for seed in seeds
        }
    results: dict[str, dict[str, dict[str, Any]]] = {}
    for twin in RATES:
        estimates = {name: _estimate_auroc(name, runs[name], twin) for name in VARIANTS}
        results[twin] = {
            name: {
                **searches[name][twin],
                "auroc": {"seeds": estimates[name].values.tolist(), **auroc},
                "bytes_sent": runs[name][1][0].summary["twins"][twin]["bytes_sent"],
            }
            for name, auroc in compare_estimates(estimates, "local").items()
        }
        results[twin]["fedmd"]["to_longer"] = compare_estimates(estimates, "longer")["fedmd"]
    return results | {"no image": {"diameter": {"auroc": _score_diameter(nodules)}}}


def _write_data(out: Path) -> list[Row]:
    """Write the twins' table and the public images, and return the twins' nodules."""
    folder = out / "data" / NODULES
    rows = read_manifest(folder)
    own = [row for row in rows if row["site"] != PUBLIC_SITE]
    patients = {row["patient"] for row in own}
    (out / "public").mkdir(exist_ok=True)
    for row in rows:
        if row["patient"] not in patients:
            shutil.copyfile(folder / row["file"], out / "public" / Path(row["file"]).name)
    lines = (row | {"file": f"{NODULES}/{row['file']}"} for row in own)
    write_table(out / "sites.csv", ("file", "label", "patient", "scanner"), lines)
    return own


def _run(
    file: Path, variant: str, rates: Mapping[str, float], seed: int, fold: int, out: Path
) -> RunRecord:
    keys = {f"twins.{twin}.training.lr": rate for twin, rate in rates.items()}
    run_variant(file, variant, seed, out, **keys, **{"data.fold": fold})
    return load_run(out)


def _tune(file: Path, variant: str, out: Path) -> dict[str, dict[str, Any]]:
    """Run one fold with every twin at its first rate, then at its second, and so on."""
    scores: dict[str, dict[float, float]] = {twin: {} for twin in RATES}
    for number, values in enumerate(zip(*RATES.values(), strict=True), 1):
        rates = dict(zip(RATES, values, strict=True))
        run = _run(file, variant, rates, TUNING_SEED, 1, out / str(number))
        for twin, rate in rates.items():
            scores[twin][rate] = run.summary["twins"][twin]["test"]["auroc"]
    return {twin: summarize_search(own) for twin, own in scores.items()}


def _estimate_auroc(
    variant: str, runs: Mapping[int, Sequence[RunRecord]], twin: str
) -> SeedEstimate:
    """Estimate a twin's AUROC on the patients of all sites from the folds of each seed."""
    estimates = []
    for seed, folds in runs.items():
        results = [collect_run_result(variant, seed, run, TwinSelection((twin,))) for run in folds]
        estimate = join_folds(results).estimate_metric("auroc")
        assert estimate is not None
        estimates.append(estimate)
    values = np.array([estimate.value for estimate in estimates])
    return SeedEstimate(values, by_patient=tuple(estimates), limits=(0, 1), has_folds=True)


def _score_diameter(nodules: Sequence[Row]) -> dict[str, Any]:
    diameters = np.array([[float(row["diameter_mm"]) for row in nodules]])
    is_malignant = np.array([row["label"] == "malignant" for row in nodules])
    _, patients = np.unique([row["patient"] for row in nodules], return_inverse=True)
    estimate = estimate_auroc(diameters, is_malignant, patients)
    assert estimate is not None
    return {"mean": list(estimate.interval)}
