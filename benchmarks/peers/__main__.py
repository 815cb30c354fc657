"""Run peers on the common workload, one after the other, each in a throw-away environment.

python -m benchmarks.peers flower fluke p2pfl [--points M1:8 M2:8] [--rounds 4] [--repeat 3]
[--folder DIR] [--out FILE.json]

Each is installed by pip from the registry together with a torch of its own: 2 to 6 GB and some
minutes. The environment is removed before the next one is made. The bare loop and p2pftl take turns
with each.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks import measure
from benchmarks.results import ROOT, middle, save
from benchmarks.rounds import LAYOUTS
from benchmarks.table import peers_table
from benchmarks.watch import Watched, watch
from benchmarks.workload import MODELS, Workload, scenario, write_noise

PACKAGES = {
    "flower": ("flwr[simulation]", "torch", "torchvision"),
    "fluke": ("fluke-fl",),
    "p2pfl": ("p2pfl[torch,dp]", "pyarrow<20", "huggingface_hub<1"),
}
"""What each peer needs from the registry. p2pfl 0.4.4 alone does not start: its old numpy and
datasets need old companions.
"""


def install(name: str, folder: Path) -> Path:
    """Make an environment that holds the peer and nothing of ours; return its python.

    Raises:
        CalledProcessError
    """
    home = folder / f"env-{name}"
    subprocess.run([sys.executable, "-m", "venv", "--clear", str(home)], check=True)
    python = home / "bin" / "python"
    subprocess.run(
        [
            str(python),
            "-m",
            "pip",
            "install",
            "-qq",
            "--disable-pip-version-check",
            *PACKAGES[name],
        ],
        check=True,
    )
    return python


def measure_peer(
    name: str, python: Path, work: Workload, folder: Path, repeat: int, *, memory: bool
) -> dict[str, Any]:
    """Run the bare loop, the peer and p2pftl in turns.

    Return the peer's row, with those of the others' figures that belong beside it.
    """
    archive = folder / "noise.npz"
    home = folder / "home"
    write_noise(archive, work)
    home.mkdir(exist_ok=True)
    sizes = [
        "--archive",
        str(archive),
        "--model",
        work.model,
        "--twins",
        str(work.twins),
        "--rounds",
        str(work.rounds),
    ]
    command = [str(python), "-m", f"benchmarks.peers.{name}", *sizes]
    path = f"{python.parent}{os.pathsep}{os.environ['PATH']}"
    # some write logs where they stand
    seen = partial(watch, command, folder=home, PYTHONPATH=str(ROOT), HOME=str(home), PATH=path)
    runs: list[Watched] = []
    floors: list[measure.Measured] = []
    ours: list[measure.Measured] = []
    shared: list[measure.Measured] = []
    for turn in range(repeat):
        floors.append(measure.floor(work, archive, "fp32-cl"))
        runs.append(seen())
        ours.append(measure.p2pftl(scenario(work, archive), folder))
        shared.append(measure.p2pftl(scenario(work, archive), folder, *LAYOUTS["packed in 2"]))
        took = [middle(one) for one in (_rounds(runs[-1]), floors[-1].round_s, ours[-1].round_s)]
        about = f"{work.model} N={work.twins} {turn + 1}/{repeat}"
        print(
            f"{about}  {name}: {took[0]:.2f} s a round, the bare loop {took[1]:.2f}, p2pftl"
            f" {took[2]:.2f}",
            flush=True,
        )
    told = _told(runs[0])
    row: dict[str, Any] = {
        "peer": name,
        "version": told["version"],
        "how": told["how"],
        "model": work.model,
        "twins": work.twins,
        "round_s": [value for run in runs for value in _rounds(run)],
        "x_floor": _divide_rounds(runs, floors),
        "p2pftl_faster": _divide_rounds(runs, ours),
        "packed_faster": _divide_rounds(runs, shared),
        "first_round_s": [_told(run)["walls"][1] - run.started for run in runs],
        "p2pftl_first_round_s": [own.first_round_s for own in ours],
    }
    if memory:
        row["memory_gb"] = seen(memory=True, every=1.0).memory / measure.GIGABYTE
    return row


def _divide_rounds(runs: list[Watched], others: list[measure.Measured]) -> list[float]:
    pairs = zip(runs, others, strict=True)
    return [middle(_rounds(run)) / middle(other.round_s) for run, other in pairs]


def _told(run: Watched) -> dict[str, Any]:
    """The JSON that a peer's script prints as its last line."""
    lines = [line for line in run.output.splitlines() if line.startswith('{"walls"')]
    found: dict[str, Any] = json.loads(lines[-1])
    return found


def _rounds(run: Watched) -> list[float]:
    """Seconds of every round after the first."""
    return [b - a for a, b in pairwise(_told(run)["walls"])][1:]


def point(text: str) -> tuple[str, int]:
    """Read "M1:8": a model and a number of twins.

    Raises:
        ValueError
    """
    model, _, twins = text.partition(":")
    if model not in MODELS:
        raise ValueError(model)
    return model, int(twins)


def main() -> None:
    """Measure the peers that were named and, if asked, write JSON."""
    options = argparse.ArgumentParser(
        description="Peers on the common workload, each in a throw-away environment."
    )
    options.add_argument("peers", nargs="+", choices=PACKAGES)
    options.add_argument(
        "--points",
        nargs="+",
        type=point,
        default=[("M1", 8)],
        metavar="MODEL:N",
        help=f"models: {', '.join(MODELS)}",
    )
    options.add_argument("--rounds", type=int, default=4)
    options.add_argument("--repeat", type=int, default=3)
    options.add_argument(
        "--no-memory", action="store_true", help="leave out the extra runs that sample memory"
    )
    options.add_argument(
        "--folder",
        type=Path,
        help="where environments are made (the system's folder for temporary files)",
    )
    options.add_argument("--out", type=Path)
    chosen = options.parse_args()
    rows: list[dict[str, Any]] = []
    works = [Workload(model, twins, chosen.rounds) for model, twins in chosen.points]
    with tempfile.TemporaryDirectory(dir=chosen.folder) as name:
        folder = Path(name)
        for peer in chosen.peers:
            python = install(peer, folder)
            for work in works:
                rows.append(
                    measure_peer(
                        peer, python, work, folder, chosen.repeat, memory=not chosen.no_memory
                    )
                )
                if chosen.out:
                    save(chosen.out, "peers", rows)
            shutil.rmtree(python.parents[1])
    print(peers_table([{"bench": "peers", **row} for row in rows]))


if __name__ == "__main__":
    main()
