"""Table accuracy, traffic and CPU time of the variants of scenarios/pretrained.yaml, on real CT.

All runs take place in this process, so imports are not counted. Each variant starts with an empty
feature cache: its first seed is cold, and the later ones are warm.

python -m benchmarks.transfer [--manifest FILE] [--variants NAME ...] [--seeds 3] [--out FILE.json]
"""

import argparse
import contextlib
import importlib
import os
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from statistics import fmean
from typing import Any

import yaml

import p2pftl
from benchmarks.results import ROOT, save

SCENARIO = ROOT / "scenarios" / "pretrained.yaml"
ONE_SEED = ("resnet18-scratch", "resnet18-full", "dinov2-lora", "dinov2-full")  # minutes each
LIBRARIES = (
    "p2pftl.experiments.runner.run",
    "peft",
    "timm",
    "transformers.models.dinov2.modeling_dinov2",
)
HEADING = """\
| variant | accuracy | of each seed | AUROC | MB sent | CPU seconds: first seed, later ones |
|---|---|---|---|---|---|"""


def measure_run(variant: str, seed: int, out: Path, data: Mapping[str, str]) -> dict[str, float]:
    """Run a variant, and return its test scores (means over the twins) and its costs."""
    started = time.process_time()
    with contextlib.redirect_stdout(sys.stderr):
        settings: dict[str, Any] = {"seed": seed, "data": data or None}
        run = p2pftl.run(SCENARIO, variant=variant, out=out, quiet=True, report=False, **settings)
    return {
        "accuracy": run.summary["mean"]["accuracy"],
        "auroc": run.summary["mean"]["auroc"],
        "megabytes": run.summary["bytes_sent"] / 1e6,
        "cpu_seconds": time.process_time() - started,
    }


def measure_variant(variant: str, seeds: int, data: Mapping[str, str]) -> dict[str, Any]:
    """Return the figures of `measure_run`, each as a list over the seeds 1 to `seeds`."""
    with tempfile.TemporaryDirectory() as folder:
        os.environ["P2PFTL_CACHE"] = str(Path(folder, "cache"))
        runs = [measure_run(variant, k, Path(folder, str(k)), data) for k in range(1, seeds + 1)]
    return {"variant": variant, **{key: [run[key] for run in runs] for key in runs[0]}}


def format_row(row: Mapping[str, Any]) -> str:
    """Return a line of the Markdown table."""
    first, *later = row["cpu_seconds"]
    cells = (
        row["variant"],
        f"{fmean(row['accuracy']):.3f}",
        ", ".join(f"{value:.2f}" for value in row["accuracy"]),
        f"{fmean(row['auroc']):.3f}",
        f"{fmean(row['megabytes']):,.1f}",
        f"{first:.0f}" + (f", {fmean(later):.0f}" if later else ""),
    )
    return f"| {' | '.join(cells)} |"


def main() -> None:
    """Print the table, a line as soon as it is measured."""
    variants = list(yaml.safe_load(SCENARIO.read_text("utf-8"))["variants"])
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("--manifest", type=Path, help="default: that of the scenario")
    options.add_argument("--variants", nargs="+", choices=variants, default=variants)
    options.add_argument("--seeds", type=int, default=3)
    options.add_argument("--out", type=Path)
    chosen = options.parse_args()
    data = {"manifest": str(chosen.manifest.resolve())} if chosen.manifest else {}
    for library in LIBRARIES:
        importlib.import_module(library)
    print(HEADING)
    rows = []
    for variant in chosen.variants:
        rows.append(measure_variant(variant, 1 if variant in ONE_SEED else chosen.seeds, data))
        print(format_row(rows[-1]), flush=True)
        if chosen.out:
            save(chosen.out, "transfer", rows)


if __name__ == "__main__":
    main()
