"""Time a round of FedAvg on a GPU with p2pftl, a plain script, pfl and Flower.

python -m benchmarks.gpu [--workloads silo paper many head] [--contenders plain pfl ...]
[--rounds 6] [--repeat 1] [--device cuda] [--score-once] [--environments DIR] [--out FILE.json]

All contenders train the same network with PyTorch's default precision. pfl and Flower get
environments of their own, unless they are installed here; see `benchmarks.peers`. A figure is the
median time between the marks of two rounds, without the first two rounds.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
from dataclasses import asdict, replace
from functools import cache
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch

from benchmarks.gpu.workloads import WORKLOADS, Executor, Job
from benchmarks.peers.__main__ import confine_peer, prepare_environment
from benchmarks.results import ROOT, environment, print_medians, save
from benchmarks.watch import watch

CONTENDERS: dict[str, tuple[str, Executor]] = {
    "plain": ("plain", "local"),
    "pfl": ("pfl", "local"),
    "flower": ("flower", "local"),
    "built-in": ("built_in", "local"),
    "built-in-ray": ("built_in", "ray"),
    "own-loop": ("own_loop", "local"),
    "own-loop-ray": ("own_loop", "ray"),
}
"""The module of each contender, and p2pftl's executor."""

PEER_PACKAGES = {"pfl": "pfl", "flower": "flwr"}
REFERENCES = {"built_in": ("pfl", "flower"), "own_loop": ("plain",)}  # the faster one counts


@cache
def find_python(module: str, environments: Path) -> str:
    """Return the Python that runs a contender's module."""
    if module not in PEER_PACKAGES or find_spec(PEER_PACKAGES[module]):
        return sys.executable
    return str(prepare_environment(module, environments))


def measure(contender: str, job: Job, environments: Path) -> dict[str, float]:
    """Run a job, and return the seconds of a round and of the whole run."""
    module, executor = CONTENDERS[contender]
    with tempfile.TemporaryDirectory() as home:
        marks = Path(home, "marks")
        argument = json.dumps(asdict(replace(job, marks=str(marks), executor=executor)))
        paths = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
        variables: dict[str, Any] = confine_peer(Path(home)) | {"PYTHONPATH": paths}
        python = find_python(module, environments)
        command = [python, "-m", f"benchmarks.gpu.{module}", argument]
        seen = watch(command, folder=Path(home), every=5.0, **variables)
        rows = [line.split() for line in marks.read_text().splitlines()]
    firsts = sorted(min(float(wall) for own, wall in rows if own == one) for one in dict(rows))
    rounds = [later - earlier for earlier, later in pairwise(firsts[1:])]
    return {"round_s": statistics.median(rounds), "run_s": seen.ended - seen.started}


def add_ratio(row: dict[str, Any], earlier: list[dict[str, Any]]) -> dict[str, Any]:
    """Return a row of p2pftl with its ratio to the references that were measured before it."""
    names = REFERENCES.get(CONTENDERS[row["contender"]][0], ())
    theirs = [one["round_s"] for one in earlier if one["contender"] in names]
    return row | {"ratio": row["round_s"] / min(theirs)} if theirs else row


def main() -> None:
    """Print a row for each workload and contender."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    workloads = [name for name in WORKLOADS if name != "tiny"]
    options.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=workloads)
    options.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=[*CONTENDERS])
    options.add_argument("--rounds", type=int, default=6)
    options.add_argument("--repeat", type=int, default=1)
    options.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    options.add_argument("--score-once", action="store_true", help="in p2pftl's own loop")
    options.add_argument("--environments", type=Path, help="keep the peers' environments here")
    options.add_argument("--out", type=Path)
    chosen = options.parse_args()
    if chosen.rounds < 3:
        options.error("--rounds must be at least 3")
    taken = environment()
    if chosen.device == "cuda":
        if not torch.cuda.is_available():
            options.error("PyTorch finds no GPU; --device cpu runs the same jobs on the processor")
        taken["gpu"] = torch.cuda.get_device_name()
    rows: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory() as folder:
        for workload in chosen.workloads * chosen.repeat:
            job = Job(workload, chosen.rounds, chosen.device, scores_once=chosen.score_once)
            first = len(rows)
            for contender in chosen.contenders:
                seconds = measure(contender, job, chosen.environments or Path(folder))
                row = {"workload": workload, "contender": contender, **seconds}
                rows.append(add_ratio(row, rows[first:]))
                print_medians(rows[-1])
                if chosen.out:  # after each row, because the whole takes long
                    save(chosen.out, "gpu", rows, taken)


if __name__ == "__main__":
    main()
