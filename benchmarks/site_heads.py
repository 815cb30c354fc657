"""Measure the gain and the CPU time of a site's head on real images, beside another revision.

python -m benchmarks.site_heads --base REVISION_OR_FOLDER [--features FILE.npz]

The data are read from $P2PFTL_DATA. Gains are over training alone, in points of AUROC or R^2.
Balanced accuracies are those of the heads themselves, in percent. The cases named "private" have
epsilon 3 and a secure sum.
"""

import argparse
import json
import os
import subprocess
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

import numpy as np
import yaml

from benchmarks.guard import ROOT, install_checkout

SIZES = {"lidc_nodules": 64, "breast_us": 112, "covid_xray": 112}
Results = dict[str, dict[str, list[float]]]
"""The figures of the trials, by case and name."""


def write_features(file: Path, folder: Path) -> None:
    """Save each image's default ResNet-18 embedding with the columns of its table.

    Each data set also gets the projection that a private run fits to synthetic CT.
    """
    from p2pftl.core.utils.resources import tune_own_process
    from p2pftl.learning.torch_setup import prepare_torch

    tune_own_process()
    prepare_torch()  # before anything imports torch
    from p2pftl.scenario.load import load_scenario
    from p2pftl.scenario.plan import compile_plan
    from p2pftl.scenario.pretraining import pin_pretrained_model
    from studies.privacy.measurement import embed_nodules
    from studies.public_images import project
    from studies.tables import read_manifest

    arrays: dict[str, Any] = {}
    for name, size in SIZES.items():
        data = Path(os.environ["P2PFTL_DATA"], name).absolute()
        source = {"use": "images", "manifest": str(data / "manifest.csv"), "size": size}
        scenario = {
            "rounds": 1,
            "method": "gossip_lda",
            "topology": {"use": "ring", "twins": 3},
            "data": source | {"broken": "skip"},  # one ultrasound image occurs twice
            "model": {"use": "timm/resnet18.a1_in1k", "size": 112},
        }
        (folder / "scenario.yaml").write_text(yaml.safe_dump(scenario))
        plan = compile_plan(pin_pretrained_model(load_scenario(folder / "scenario.yaml")))
        images = embed_nodules(plan)
        by_file = {Path(line["file"]).name: line for line in read_manifest(data)}
        lines = [by_file[Path(sample.file).name] for sample in plan.catalogue.samples]
        columns: dict[str, Any] = {key: [line[key] for line in lines] for key in lines[0]}
        columns |= {"x": images.embeddings, "label": images.labels, "patient": images.patients}
        projection = project(plan, None)
        columns |= {"public_mean": projection.mean, "public_axes": projection.matrix}
        arrays |= {f"{name}.{key}": values for key, values in columns.items()}
    np.savez(file, **arrays)


def run_trials(features: Path, packages: Path) -> Results:
    """Return the figures of all trials, for the p2pftl in `packages`."""
    command = [sys.executable, "-P", str(ROOT / "benchmarks/site_head_trials.py"), str(features)]
    environment = os.environ | {"PYTHONPATH": str(packages), "OMP_NUM_THREADS": "1"}
    results: Results = defaultdict(lambda: defaultdict(list))
    for line in subprocess.check_output(command, env=environment).splitlines():
        case, figures = json.loads(line)
        for name, value in figures.items():
            results[case][name].append(value)
    return results


def print_gains(this: Results, base: Results) -> None:
    """Print the gains and the CPU times of all cases."""
    print("| case | trials | gain | gain of the base | worst trial | of the base | CPU ratio |")
    print("|---|---:|---:|---:|---:|---:|---:|")
    for case in this:
        gains = this[case]["gain"]
        base_gains = base[case]["gain"]
        points = fmean(gains), fmean(base_gains), min(gains), min(base_gains)
        cells = " | ".join(f"{value:+.1f}" for value in points)
        ratio = sum(this[case]["seconds"]) / sum(base[case]["seconds"])
        print(f"| {case} | {len(gains)} | {cells} | {ratio:.2f} |")


def print_accuracies(this: Results, base: Results) -> None:
    """Print the balanced accuracies of the classifiers, and the log losses of the private ones."""
    print("| case | balanced accuracy | of the base | shared head | log loss | of the base |")
    print("|---|---:|---:|---:|---:|---:|")
    for case, own in this.items():
        if np.isfinite(own["accuracy"]).all():
            accuracies = own["accuracy"], base[case]["accuracy"], own["shared_accuracy"]
            cells = [f"{fmean(values):.1f}" for values in accuracies]
            cells += [
                f"{fmean(one['loss']):.2f}" if "loss" in one else "-" for one in (own, base[case])
            ]
            print(f"| {case} | {' | '.join(cells)} |")


def main() -> None:
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("--base", required=True, help="git revision, or folder of a checkout")
    options.add_argument("--features", type=Path, help="keep the embeddings in this file")
    given = options.parse_args()
    with TemporaryDirectory() as name, ThreadPoolExecutor(2) as pool:
        features = given.features or Path(name, "features.npz")
        if not features.exists():
            write_features(features, Path(name))
        sources = [str(ROOT), given.base]
        packages = [install_checkout(one, Path(mkdtemp(dir=name)))[1] for one in sources]
        this, base = pool.map(partial(run_trials, features), packages)
    print_gains(this, base)
    print()
    print_accuracies(this, base)


if __name__ == "__main__":
    main()
