"""Measure the bytes, CPU time and memory of `gossip_lda` with many twins, on real images.

The twins run in one process for one round, with peer weights and cached ResNet-18 features. Up to
100 twins divide the nodules among them, and more twins divide PneumoniaMNIST. Both data sets are
read from $P2PFTL_DATA. With `--base`, another revision runs at the same time.

python -m benchmarks.many_records [--twins 100] [--base REVISION_OR_FOLDER]
"""

import argparse
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp

import yaml

from benchmarks.guard import ROOT, install_checkout

NODULES = {"use": "images", "manifest": "$P2PFTL_DATA/lidc_nodules/manifest.csv", "size": 64}
PNEUMONIA = {"use": "npz", "path": "$P2PFTL_DATA/pneumoniamnist/pneumoniamnist.npz", "size": 28}


def describe_scenario(twins: int) -> dict[str, object]:
    """Return the scenario for a number of twins, each with four neighbours."""
    data, size = (NODULES, 112) if twins <= 100 else (PNEUMONIA, 56)
    return {
        "seed": 1,
        "rounds": 1,
        "method": "gossip_lda",
        "topology": {"use": "regular", "k": 4, "twins": twins},
        "data": {**data, "split": "iid"},
        "model": {"use": "timm/resnet18.a1_in1k", "size": size},
        "evaluate": {"lead": "all"},
        "models": "none",
        "previews": False,
    }


def measure_run(file: Path, packages: Path) -> tuple[dict[str, float], str]:
    """Run a scenario with the p2pftl in `packages`, and return its figures and its digest."""
    out = packages.with_suffix(".run")
    command = [sys.executable, "-m", "p2pftl", "run", str(file), "--out", str(out)]
    command += ["--executor", "local", "--quiet", "--no-report", "--force"]
    environment = os.environ | {
        "PYTHONPATH": str(packages),
        "OMP_NUM_THREADS": "1",
    }
    with subprocess.Popen(command, cwd=file.parent, env=environment) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise SystemExit(f"the run ended with the exit code {os.waitstatus_to_exitcode(status)}")
    summary = json.loads((out / "summary.json").read_text("utf-8"))
    figures = {
        "GB sent": summary["bytes_sent"] / 1e9,
        "CPU s": usage.ru_utime + usage.ru_stime,
        "GB of memory": usage.ru_maxrss * 1024 / 1e9,
        "AUROC": summary["mean"]["auroc"],
    }
    return figures, summary["digest"]


def print_comparison(
    scenario: dict[str, object], warm_up: dict[str, object], base: str | None
) -> None:
    """Print a scenario's figures in this checkout, and their ratios to those of `base`.

    Args:
        warm_up: the keys to change for a small first run, which fills the caches
    """
    with TemporaryDirectory() as name, ThreadPoolExecutor(2) as pool:
        file = Path(name, "scenario.yaml")
        sources = [str(ROOT), *filter(None, [base])]
        packages = [install_checkout(one, Path(mkdtemp(dir=name)))[1] for one in sources]
        file.write_text(yaml.safe_dump(scenario | warm_up))
        list(pool.map(partial(measure_run, file), packages))
        file.write_text(yaml.safe_dump(scenario))
        results = list(pool.map(partial(measure_run, file), packages))
    this, *bases = (figures for figures, _ in results)
    print("digest:", *(digest[:12] for _, digest in results))
    for key, value in this.items():
        ratios = (f"/ {other[key]:.4g} = {value / other[key]:.3f}" for other in bases)
        print(f"{key}: {value:.4g}", *ratios)


def main() -> None:
    """Print the figures of this checkout, and their ratios to those of the base."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("--twins", type=int, default=100)
    options.add_argument("--base", help="git revision, or folder of another checkout")
    given = options.parse_args()
    warm_up: dict[str, object] = {"topology": {"use": "ring", "twins": 3}}
    print_comparison(describe_scenario(given.twins), warm_up, given.base)


if __name__ == "__main__":
    main()
