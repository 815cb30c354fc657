"""Run the starter of `p2pftl new` and its baselines, on OpenKBP and on lung tumour patches."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import yaml

import p2pftl
from p2pftl.core.intervals import Estimate, average_estimates, estimate_mean
from p2pftl.experiments.comparison.analysis.statistics import SeedEstimate
from p2pftl.importing.starter.template import write_starter_scenario
from studies.grid import Grid, summarize_search
from studies.measure import compare_estimates
from studies.segmentation import ORGANS, SEEDS
from studies.segmentation.atlas import measure_atlas
from studies.study import Results, Variants
from studies.tables import read_manifest, write_table

Document = dict[str, Any]

TWINS = 4
RATES = Grid("training.lr", (0.0005, 0.0015, 0.005, 0.015, 0.045, 0.15), 0.015)
MONAI_STEPS = 1.5  # steps of MONAI's U-Net in the CPU time of one step of the starter's
SCANNERS = {"ct-02": {"hu_offset": 40}, "ct-03": {"dose": 0.25}, "ct-04": {"hu_offset": -40}}
NOT_CONTOURED = {"ct-01": (3, 4), "ct-02": (1, 2), "ct-03": (6, 7), "ct-04": (1, 7)}


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Return the results of the study. A single repeat is a trial, with one seed and one round."""
    seeds = SEEDS[:repeats]
    data = (out / "data" / "volumes").resolve()
    organs = write_starter(scenarios / "organs.yaml", data / "openkbp")
    tumours = write_starter(scenarios / "tumours.yaml", data / "msd_lung_patches")
    if repeats == 1:
        organs["rounds"] = tumours["rounds"] = 1
    sites = make_unlike_sites(organs, data / "openkbp", scenarios / "sites.csv")
    results = {"starter": compare({"gossip": organs}, seeds, out / "organs")}
    tuning = {name: tune(tumours, name, out / "tumours") for name in ("random", "monai")}
    rates = {name: search["best"] for name, search in tuning.items()}
    results["tumours"] = compare(list_variants(tumours, rates), seeds, out / "tumours")
    results["sites"] = compare(list_variants(sites, rates), SEEDS[:1], out / "sites")
    results["atlas"] = {
        name: {"dice": measure_atlas(scenarios / f"{name}.yaml")} for name in ("organs", "tumours")
    }
    return {**results, "tuning": tuning}


def write_starter(file: Path, data: Path) -> Document:
    """Return the starter for some data, with one split for all seeds and only a final test."""
    table = write_starter_scenario(str(file), data=data, force=True).table
    starter: Document = yaml.safe_load(file.read_text("utf-8"))
    if table:
        starter["data"]["manifest"] = str(table.resolve())
    starter["data"]["seed"] = starter["seed"]
    if not starter["data"].get("pictures"):  # OpenKBP has one scan of each patient
        starter["data"]["one_image_per_patient"] = True
    return starter | {"local_baseline": False, "evaluate": {"every": starter["rounds"]}}


def make_unlike_sites(starter: Document, folder: Path, table: Path) -> Document:
    """Group the patients by their voxel size, rescan them, and hide two organs from each site."""
    patients = sorted(read_manifest(folder), key=lambda row: (row["mm2"], row["mm0"]))
    rows = []
    for index, patient in enumerate(patients):
        site = [*NOT_CONTOURED][TWINS * index // len(patients)]
        is_test = index % 5 == 2
        labels = [k for k in range(1, len(ORGANS) + 1) if is_test or k not in NOT_CONTOURED[site]]
        rows.append(
            {
                "image": f"ct/{patient['patient']}.nii.gz",
                "mask": f"mask/{patient['patient']}.nii.gz",
                "site": site,
                "split": "test" if is_test else "train",
                "structures": ";".join(f"label {k}" for k in labels),
            }
        )
    write_table(table, [*rows[0]], rows)
    data = starter["data"] | {"manifest": str(table.resolve()), "split": "site"}
    return starter | {"data": data, "twins": SCANNERS}


def list_variants(starter: Document, rates: Mapping[str, float]) -> dict[str, Document]:
    variants = {
        name: deepcopy(starter) for name in ("gossip", "local", "pooled", "random", "monai")
    }
    steps = starter["training"]["steps"]
    variants["local"]["method"] = "local"
    variants["pooled"]["method"] = "pooled"
    variants["pooled"]["training"]["steps"] = TWINS * steps
    variants["random"]["model"] = {"backbone": "resnet18", "weights": None}
    variants["monai"]["model"] = {
        "use": "monai.networks.nets:UNet",
        "spatial_dims": 2,
        "in_channels": 1 + 2 * starter["task"]["context"],
        "channels": [16, 32, 64, 128],
        "strides": [2, 2, 2],
        "num_res_units": 2,
    }
    variants["monai"]["training"]["steps"] = round(MONAI_STEPS * steps)
    for name, rate in rates.items():
        variants[name]["training"]["lr"] = rate
    return variants


def tune(starter: Document, name: str, out: Path) -> dict[str, Any]:
    """Search for a baseline's learning rate with the best test score on the first seed."""

    def score(rate: float) -> float:
        variant = list_variants(starter, {name: rate})[name]
        return estimate_dice(run_once(variant, SEEDS[0], out / name)).value

    return summarize_search(RATES.search(score))


def run_once(scenario: Document, seed: int, out: Path) -> dict[str, Any]:
    """Return CPU seconds, bytes and Dice [twins, structures, cases] of a run, which is kept."""
    folder = out / f"lr-{scenario['training']['lr']}-seed-{seed}"
    file = folder / "measured.json"
    kept: dict[str, Any] = json.loads(file.read_text("utf-8")) if file.exists() else {}
    if kept.get("scenario") == scenario:
        return kept
    print(folder, flush=True)
    start = time.process_time()
    options: dict[str, Any] = {"quiet": True, "force": True, "report": False, "executor": "local"}
    summary = p2pftl.run(scenario | {"seed": seed}, out=folder, **options).summary
    measured = {
        "scenario": scenario,
        "seconds": time.process_time() - start,
        "bytes": summary["bytes_sent"],
        "dice": [[*twin["test"]["dice_by_patient"].values()] for twin in summary["twins"].values()],
    }
    file.write_text(json.dumps(measured), "utf-8")
    return measured


def estimate_dice(run: Mapping[str, Any]) -> Estimate:
    """Average over the test cases, then over the structures and the twins."""
    dice = np.concatenate(np.array(run["dice"], float))
    cases = np.arange(dice.shape[1])
    mean = average_estimates([estimate_mean(own, cases, ~np.isnan(own)) for own in dice])
    assert mean is not None
    return mean


def compare(variants: Mapping[str, Document], seeds: Sequence[int], out: Path) -> Variants:
    runs = {
        name: [run_once(own, seed, out / name) for seed in seeds] for name, own in variants.items()
    }
    estimates = {}
    for name, own in runs.items():
        by_seed = tuple(map(estimate_dice, own))
        values = np.array([one.value for one in by_seed])
        estimates[name] = SeedEstimate(values, by_patient=by_seed, limits=(0, 1))
    compared = compare_estimates(estimates, "gossip")
    return {
        name: {
            "dice": {"seeds": estimates[name].values.tolist(), **compared[name]},
            "structures": [
                np.nanmean(np.array(run["dice"], float), (0, 2)).tolist() for run in own
            ],
            "seconds": fmean(run["seconds"] for run in own),
            "bytes": fmean(run["bytes"] for run in own),
        }
        for name, own in runs.items()
    }
