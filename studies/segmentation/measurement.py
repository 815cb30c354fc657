"""Run the starter of `p2pftl new` and its baselines, on organs, lung tumours and breast lesions."""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import timm
import torch
import yaml
from safetensors.torch import save_file

import p2pftl
from p2pftl.core.intervals import Estimate, average_estimates, estimate_mean
from p2pftl.data.cohort import number_patients
from p2pftl.data.tables import read_table
from p2pftl.experiments.comparison.analysis.statistics import SeedEstimate
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from studies.breast import read_breast_cases
from studies.grid import Grid, summarize_search
from studies.measure import compare_estimates
from studies.segmentation import HOSPITALS, ORGANS, SEEDS
from studies.segmentation.atlas import measure_atlas
from studies.study import Results, Variants
from studies.tables import read_manifest, write_table

Document = dict[str, Any]

TWINS = 4
RATES = Grid("training.lr", (0.0005, 0.0015, 0.005, 0.015, 0.045, 0.15), 0.005)
MONAI_STEPS = 1.5  # steps of MONAI's U-Net in the CPU time of one step of the starter's
SCANNERS = {"ct-02": {"hu_offset": 40}, "ct-03": {"dose": 0.25}, "ct-04": {"hu_offset": -40}}
NOT_CONTOURED = {"ct-01": (3, 4), "ct-02": (1, 2), "ct-03": (6, 7), "ct-04": (1, 7)}


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Return the results of the study. A single repeat is a trial, with one seed and one round."""
    seeds = SEEDS[:repeats]
    data = (out / "data").resolve()
    starters = write_starters(scenarios, data)
    if repeats == 1:
        for scenario in starters.values():
            scenario["rounds"] = 1
    weights = write_random_weights(out)
    sites = make_unlike_sites(starters["organs"], data / "volumes/openkbp", scenarios / "sites.csv")
    return {
        **measure_starters(starters, seeds, scenarios, out),
        **compare_hospitals(starters["breast"], weights, out / "breast"),
        **compare_on_tumours(starters["tumours"], weights, seeds, out / "tumours"),
        "sites": compare(list_methods(sites), SEEDS[:1], out / "sites"),
    }


def write_starters(scenarios: Path, data: Path) -> dict[str, Document]:
    table = write_breast_table(data / "breast_us", scenarios / "breast-masks.csv")
    masks = ImportOptions(task="segmentation", labels=table)
    return {
        "organs": write_starter(scenarios / "organs.yaml", data / "volumes/openkbp"),
        "tumours": write_starter(scenarios / "tumours.yaml", data / "volumes/msd_lung_patches"),
        "breast": write_starter(scenarios / "breast.yaml", data / "breast_us", masks),
    }


def write_breast_table(folder: Path, table: Path) -> Path:
    """Write the table of the breast lesions' masks, with one patient for near copies."""
    cases = {case["file"]: case for case in read_breast_cases(folder)}
    masks = (line for _, line in read_table(str(folder / "masks.csv")).lines)
    rows = ({**cases[one["image"]], "mask": one["mask"]} for one in masks if one["image"] in cases)
    write_table(table, ("file", "mask", "patient", "site"), rows)
    return table


def measure_starters(
    starters: Mapping[str, Document], seeds: Sequence[int], scenarios: Path, out: Path
) -> Results:
    runs = {name: compare({"gossip": own}, seeds, out / name) for name, own in starters.items()}
    return {
        "starter": {name: own["gossip"] for name, own in runs.items()},
        "atlas": {name: {"dice": measure_atlas(scenarios / f"{name}.yaml")} for name in starters},
    }


def compare_hospitals(starter: Document, weights: Path, out: Path) -> Results:
    """Compare the methods on the true hospitals, and test at each hospital without its data."""
    variants = list_methods(starter) | {"random": use_weights(starter, weights)}
    left_out = {}
    for site in HOSPITALS:
        scenario = deepcopy(starter)
        scenario["topology"]["names"].remove(site)
        scenario["data"]["left_out_sites"] = [site]
        scenario["evaluate"]["lead"] = "left_out"
        run = run_once(scenario, SEEDS[0], out / f"without-{site}")
        left_out[site] = {"dice": run["headline"][0], "bytes": run["bytes"]}
    return {
        "hospitals": compare(variants, SEEDS[:1], out, estimate_own_dice),
        "all_hospitals": compare(variants, SEEDS[:1], out),
        "left_out": left_out,
    }


def write_random_weights(folder: Path) -> Path:
    """Save an untrained ResNet-18. The built-in one has no `levels`, so it would be shallower."""
    file = (folder / "random.safetensors").resolve()
    folder.mkdir(parents=True, exist_ok=True)
    torch.manual_seed(SEEDS[0])
    save_file(timm.create_model("resnet18").state_dict(), file)
    return file


def compare_on_tumours(
    starter: Document, weights: Path, seeds: Sequence[int], out: Path
) -> Results:
    """Compare the methods, and two other networks with their best learning rates."""
    networks = {"random": use_weights(starter, weights), "monai": use_monai(starter)}
    tuning = {name: tune(scenario, out / name) for name, scenario in networks.items()}
    tuned = {name: use_rate(networks[name], search["best"]) for name, search in tuning.items()}
    return {"tumours": compare(list_methods(starter) | tuned, seeds, out), "tuning": tuning}


def write_starter(file: Path, data: Path, options: ImportOptions | None = None) -> Document:
    """Return the starter for some data, with one split for all seeds and only a final test."""
    table = write_starter_scenario(str(file), data, options or ImportOptions(), force=True).table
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


def list_methods(starter: Document) -> dict[str, Document]:
    topology = starter["topology"]
    twins = topology.get("twins") or len(topology["names"])
    all_steps = starter["training"] | {"steps": twins * starter["training"]["steps"]}
    return {
        "gossip": starter,
        "local": starter | {"method": "local"},
        "pooled": starter | {"method": "pooled", "training": all_steps},
    }


def use_weights(starter: Document, weights: Path) -> Document:
    return starter | {"model": starter["model"] | {"weights": str(weights)}}


def use_monai(starter: Document) -> Document:
    model = {
        "use": "monai.networks.nets:UNet",
        "spatial_dims": 2,
        "in_channels": 1 + 2 * starter["task"]["context"],
        "channels": [16, 32, 64, 128],
        "strides": [2, 2, 2],
        "num_res_units": 2,
    }
    steps = round(MONAI_STEPS * starter["training"]["steps"])
    return starter | {"model": model, "training": starter["training"] | {"steps": steps}}


def use_rate(scenario: Document, rate: float) -> Document:
    return scenario | {"training": scenario["training"] | {"lr": rate}}


def tune(scenario: Document, out: Path) -> dict[str, Any]:
    """Search for a baseline's learning rate with the best test score on the first seed."""

    def score(rate: float) -> float:
        return estimate_dice(run_once(use_rate(scenario, rate), SEEDS[0], out)).value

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
    run = p2pftl.run(scenario | {"seed": seed}, out=folder, **options)
    seconds = time.process_time() - start
    summary = run.summary
    federation = build_federation(load_scenario(folder / "scenario.yaml"))
    shards = federation.acquired_shards.values()
    sites = {sample: k for k, shard in enumerate(shards) for sample in shard.own_test}
    measured = {
        "scenario": scenario,
        "seconds": seconds,
        "headline": run.headline.score,
        "patients": number_patients(federation.test_samples).tolist(),
        "sites": [sites.get(sample, 0) for sample in federation.test_samples],
        "bytes": summary["bytes_sent"],
        "dice": [[*twin["test"]["dice_by_patient"].values()] for twin in summary["twins"].values()],
    }
    file.write_text(json.dumps(measured), "utf-8")
    return measured


def estimate_dice(run: Mapping[str, Any]) -> Estimate:
    """Average over the test cases, then over the structures and the twins."""
    dice = np.concatenate(np.array(run["dice"], float))
    patients = np.array(run["patients"])
    mean = average_estimates([estimate_mean(own, patients, ~np.isnan(own)) for own in dice])
    assert mean is not None
    return mean


def estimate_own_dice(run: Mapping[str, Any]) -> Estimate:
    """Average the first structure over the test cases, each with the model of its own site."""
    by_twin = np.array(run["dice"], float)[:, 0]
    # A pooled run has one model for all sites.
    dice = np.choose(run["sites"], by_twin, mode="clip")
    mean = estimate_mean(dice, np.array(run["patients"]), ~np.isnan(dice))
    assert mean is not None
    return mean


def compare(
    variants: Mapping[str, Document],
    seeds: Sequence[int],
    out: Path,
    estimate: Callable[[Mapping[str, Any]], Estimate] = estimate_dice,
) -> Variants:
    runs = {
        name: [run_once(own, seed, out / name) for seed in seeds] for name, own in variants.items()
    }
    estimates = {}
    for name, own in runs.items():
        by_seed = tuple(map(estimate, own))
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
