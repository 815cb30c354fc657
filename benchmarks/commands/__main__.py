"""Time the common commands for each kind of task, as a user would call them one after the other.

python -m benchmarks.commands [--tasks classification ...] [--images 120 2000] [--steps new run ...]
[--out FILE.json]

Each figure is the CPU time of one new process and its children. The scenario is that of `new`, with
images of 64 pixels for a frozen ResNet-18, and with one short round for a network that is trained.
Only the first run finds no features in the cache. The plain script has no cache, and no counterpart
to `report`; `benchmarks.segmentation` and `benchmarks.detection` have those tasks' plain loops.
"""

import argparse
import resource
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import yaml

from benchmarks.commands.folders import TASKS, write_folder
from benchmarks.commands.plain import SIZE
from benchmarks.results import ROOT, print_medians, save
from benchmarks.watch import watch

MODEL = "run/models/ct-01.safetensors"
STEPS = {
    "new": "new s --data data",
    "run": "run s.yaml --executor local --out run",
    "run-ray": "run s.yaml --out ray",
    "run-python": "run('s.yaml', out='python')",
    "compare": "compare s.yaml --methods {method},local --seeds 2 --jobs 1",
    "compare-python": "compare('s.yaml', methods=['{method}', 'local'], seeds=2, jobs=1, out='c')",
    "predict": f"predict {MODEL} data/images",
    "predict-python": f"load_model('{MODEL}').predict('data/images')",
    "report": "report run",
}
"""The arguments of `p2pftl`, or an expression of its Python package."""
TRAINED = {
    "segmentation": {"rounds": 1, "local_baseline": False},
    "detection": {"rounds": 1, "local_baseline": False, "training": {"steps": 6, "batch": 4}},
}
PLAIN = {"new": "new", "run": "run", "compare": "run", "predict": "predict"}


def measure_cpu_time(arguments: Sequence[str], folder: Path) -> float:
    """Return the CPU seconds of a Python process and its children."""
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    variables: dict[str, Any] = {"PYTHONPATH": str(ROOT), "P2PFTL_CACHE": str(folder / "cache")}
    seen = watch([sys.executable, *arguments], folder=folder, **variables)
    # Nobody waits for Ray's processes, so only the samples count them.
    sampled = seen.cpu(seen.started, seen.ended)
    return max(sampled, sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before)


def shorten_scenario(file: Path, task: str) -> str:
    """Rewrite the scenario that `new` has written, and return its method."""
    scenario = yaml.safe_load(file.read_text(encoding="utf-8"))
    scenario |= TRAINED.get(task) or {"model": scenario["model"] | {"size": SIZE}}
    file.write_text(yaml.safe_dump(scenario), encoding="utf-8")
    return str(scenario["method"])


def measure(task: str, images: int, steps: Sequence[str], folder: Path) -> Iterator[dict[str, Any]]:
    """Yield a row for `new`, `run` and each of the further `steps`."""
    write_folder(folder / "data", task, images)
    plain: dict[str, float] = {}
    method = ""
    for step in (one for one in STEPS if one in ("new", "run", *steps)):
        call = STEPS[step].format(method=method)
        arguments = ["-m", "p2pftl", *call.split()]
        if step.endswith("-python"):
            arguments = ["-c", f"import p2pftl; p2pftl.{call}"]
        elif step == "new":
            arguments += ["--task", task, *TASKS[task]]
        row: dict[str, Any] = {"task": task, "images": images, "step": step}
        row["cpu_s"] = measure_cpu_time(arguments, folder)
        if step == "new":
            method = shorten_scenario(folder / "s.yaml", task)
        if task not in TRAINED and (script := PLAIN.get(step.partition("-")[0])):
            if script not in plain:
                plain[script] = measure_cpu_time(
                    ["-m", "benchmarks.commands.plain", script], folder
                )
            row |= {"plain_s": plain[script], "ratio": row["cpu_s"] / plain[script]}
        yield row


def main() -> None:
    """Print a row for each task, size and step."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("--tasks", nargs="+", choices=TASKS, default=[*TASKS])
    options.add_argument("--images", nargs="+", type=int, default=[120, 2000])
    options.add_argument("--steps", nargs="+", choices=STEPS, default=[*STEPS])
    options.add_argument("--out", type=Path)
    chosen = options.parse_args()
    rows = []
    for task in chosen.tasks:
        for images in chosen.images:
            with tempfile.TemporaryDirectory() as folder:
                for row in measure(task, images, chosen.steps, Path(folder)):
                    print_medians(row)
                    rows.append(row)
            if chosen.out:
                save(chosen.out, "commands", rows)


if __name__ == "__main__":
    main()
