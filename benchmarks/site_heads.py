"""Measure the gain and the CPU time of a site's head on real images, beside another revision.

python -m benchmarks.site_heads --base REVISION_OR_FOLDER [--features FILE.npz]

The data are read from $P2PFTL_DATA. Gains are over training alone, in points of AUROC or R^2.
Balanced accuracies are those of the heads themselves, in percent.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

import numpy as np
import yaml

from benchmarks.guard import ROOT, install_checkout

SIZES = {"lidc_nodules": 64, "breast_us": 112, "covid_xray": 112}
Results = dict[str, list[list[float]]]


def write_features(file: Path, folder: Path) -> None:
    """Save each image's default ResNet-18 embedding with the columns of its table."""
    from p2pftl.learning.torch_setup import prepare_torch

    prepare_torch()  # before anything imports torch
    from p2pftl.scenario.load import load_scenario
    from p2pftl.scenario.plan import compile_plan
    from p2pftl.scenario.pretraining import pin_pretrained_model
    from studies.privacy.measurement import embed_nodules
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
        arrays |= {f"{name}.{key}": values for key, values in columns.items()}
    np.savez(file, **arrays)


def run_trials(features: Path, packages: Path) -> Results:
    """Return each trial's gain, balanced accuracy and CPU seconds, for the p2pftl in `packages`."""
    command = [sys.executable, "-P", str(ROOT / "benchmarks/site_head_trials.py"), str(features)]
    environment = os.environ | {"PYTHONPATH": str(packages), "OMP_NUM_THREADS": "1"}
    results = defaultdict(list)
    for line in subprocess.check_output(command, env=environment).splitlines():
        case, *figures = json.loads(line)
        results[case].append(figures)
    return results


def print_tables(this: Results, base: Results) -> None:
    """Print the gains of all cases, and then the balanced accuracies of the classifiers."""
    print("| case | trials | gain | gain of the base | worst trial | of the base | CPU ratio |")
    print("|---|---:|---:|---:|---:|---:|---:|")
    for case in this:
        gains, _, seconds = np.transpose(this[case])
        base_gains, _, base_seconds = np.transpose(base[case])
        points = gains.mean(), base_gains.mean(), gains.min(), base_gains.min()
        cells = " | ".join(f"{value:+.1f}" for value in points)
        print(f"| {case} | {len(gains)} | {cells} | {seconds.sum() / base_seconds.sum():.2f} |")
    print("\n| case | balanced accuracy | of the base | worst difference | best difference |")
    print("|---|---:|---:|---:|---:|")
    for case in this:
        _, accuracies, _ = np.transpose(this[case])
        _, base_accuracies, _ = np.transpose(base[case])
        differences = accuracies - base_accuracies
        if np.isfinite(differences).all():
            means = f"{accuracies.mean():.1f} | {base_accuracies.mean():.1f}"
            print(f"| {case} | {means} | {differences.min():+.1f} | {differences.max():+.1f} |")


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
    print_tables(this, base)


if __name__ == "__main__":
    main()
