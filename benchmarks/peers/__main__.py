"""Compare other frameworks with the bare loop and p2pftl on the common workload.

python -m benchmarks.peers flower nvflare fluke p2pfl [--points M1:8 M2:8] [--rounds 4]
[--repeat 7] [--environments DIR] [--out FILE.json]

Each peer gets its own environment with the torch version of constraints.txt. That takes 2 to 6 GB
and some minutes. The environments are temporary unless --environments names a folder for them.

One repeat runs the bare loop, every peer and p2pftl once. Ratios compare runs of the same repeat.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks import measure
from benchmarks.results import ROOT, middle, save
from benchmarks.rounds import LAYOUTS
from benchmarks.table import peers_table
from benchmarks.watch import Watched, watch
from benchmarks.workload import MODELS, Workload, scenario, write_noise
from p2pftl.simulation.ray.environment import LOOPBACK_ONLY, create_ray_home

NO_TELEMETRY = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "HF_HUB_OFFLINE": "1",  # p2pfl keeps its data in the Hub's `datasets`, which counts each use
}
PACKAGES = {
    "flower": ("flwr[simulation]",),
    # Only for `benchmarks.gpu`. pfl 0.6 declares Python 3.12 as its last, but runs on later ones.
    "pfl": ("--ignore-requires-python", "--only-binary=numpy,scipy", "pfl"),
    "nvflare": ("nvflare",),
    "fluke": ("fluke-fl",),
    "p2pfl": ("p2pfl[torch,dp]", "pyarrow<20", "huggingface_hub<1"),
}
"""What each peer needs from the registry. p2pfl 0.4.4 alone does not start: its old numpy and
datasets need old companions.
"""


def read_torch_pins() -> list[str]:
    """Return the lines of constraints.txt that fix the versions of torch and torchvision."""
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    return [line for line in lines if line.startswith(("torch==", "torchvision=="))]


def prepare_environment(name: str, folder: Path) -> Path:
    """Create or reuse the environment `folder/env-<name>`, and return its Python.

    An environment that already has the peer and the pinned torch needs no network.

    Raises:
        CalledProcessError
    """
    home = folder.resolve() / f"env-{name}"
    python = home / "bin" / "python"
    if not python.exists():
        subprocess.run([sys.executable, "-m", "venv", str(home)], check=True)
    install = [str(python), "-m", "pip", "install", "-qq", "--disable-pip-version-check"]
    subprocess.run([*install, *PACKAGES[name], *read_torch_pins()], check=True)
    return python


def confine_peer(folder: Path) -> dict[str, str]:
    """Return variables with which another framework writes into `folder`, and contacts nobody."""
    return create_ray_home(folder) | LOOPBACK_ONLY | NO_TELEMETRY


def run_peer(
    name: str, python: Path, work: Workload, archive: Path, *, memory: bool = False
) -> Watched:
    """Run a peer's script once."""
    home = archive.parent / f"home-{name}"
    home.mkdir(exist_ok=True)
    sizes = ["--model", work.model, "--twins", str(work.twins), "--rounds", str(work.rounds)]
    return watch(
        [str(python), "-m", f"benchmarks.peers.{name}", "--archive", str(archive), *sizes],
        folder=home,
        awaited=None,
        terminal=False,
        memory=memory,
        every=measure.SIZED if memory else measure.TIMED,
        PYTHONPATH=str(ROOT),
        PATH=f"{python.parent}{os.pathsep}{os.environ['PATH']}",
        **confine_peer(home),
    )


def measure_peers(
    pythons: Mapping[str, Path], work: Workload, folder: Path, repeat: int, *, memory: bool
) -> list[dict[str, Any]]:
    """Run the bare loop, the peers and p2pftl `repeat` times, and return a row for each peer.

    Args:
        pythons: the Python of each peer's environment, by the peer's name
    """
    archive = folder / "noise.npz"
    write_noise(archive, work)
    peer_runs: dict[str, list[Watched]] = {name: [] for name in pythons}
    floors: list[measure.Measured] = []
    ours: list[measure.Measured] = []
    packed: list[measure.Measured] = []
    for repetition in range(repeat):
        floors.append(measure.floor(work, archive, "fp32-cl"))
        for name, python in pythons.items():
            peer_runs[name].append(run_peer(name, python, work, archive))
        ours.append(measure.p2pftl(scenario(work, archive), folder))
        packed.append(measure.p2pftl(scenario(work, archive), folder, *LAYOUTS["packed in 2"]))
        seconds = {name: _rounds(runs[-1]) for name, runs in peer_runs.items()}
        seconds["bare loop"] = floors[-1].round_s
        seconds["p2pftl"] = ours[-1].round_s
        seconds["packed in 2"] = packed[-1].round_s
        medians = ", ".join(f"{name} {middle(values):.2f}" for name, values in seconds.items())
        print(
            f"{work.model} N={work.twins} {repetition + 1}/{repeat}  s a round: {medians}",
            flush=True,
        )
    rows = []
    for name, runs in peer_runs.items():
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
            "packed_faster": _divide_rounds(runs, packed),
            "first_round_s": [_told(run)["walls"][1] - run.started for run in runs],
            "p2pftl_first_round_s": [own.first_round_s for own in ours],
        }
        starts = zip(row["first_round_s"], row["p2pftl_first_round_s"], strict=True)
        row["p2pftl_sooner"] = [theirs / own for theirs, own in starts]
        if memory:
            sampled = run_peer(name, pythons[name], work, archive, memory=True)
            row["memory_gb"] = sampled.memory / measure.GIGABYTE
        rows.append(row)
    return rows


def _divide_rounds(runs: list[Watched], others: list[measure.Measured]) -> list[float]:
    pairs = zip(runs, others, strict=True)
    return [middle(_rounds(run)) / middle(other.round_s) for run, other in pairs]


def _told(run: Watched) -> dict[str, Any]:
    """The JSON that a peer's script prints as its last line."""
    lines = [line for line in run.output.splitlines() if line.startswith('{"walls"')]
    found: dict[str, Any] = json.loads(lines[-1])
    return found


def _rounds(run: Watched) -> list[float]:
    """Return the seconds of the rounds between the first and the last, as for p2pftl.

    Without a global barrier the last round is shorter, because no twin trains ahead during it.
    A run of two rounds gives its second round.
    """
    seconds = [b - a for a, b in pairwise(_told(run)["walls"])]
    return seconds[1:-1] or seconds[1:]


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
        description="Peers on the common workload, each in its own environment."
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
    options.add_argument("--repeat", type=int, default=7, help="number of repeats")
    options.add_argument(
        "--no-memory", action="store_true", help="leave out the extra runs that sample memory"
    )
    options.add_argument(
        "--environments",
        type=Path,
        metavar="DIR",
        help="keep each peer's environment in DIR/env-PEER, and reuse it if it exists",
    )
    options.add_argument("--out", type=Path)
    chosen = options.parse_args()
    rows: list[dict[str, Any]] = []
    works = [Workload(model, twins, chosen.rounds) for model, twins in chosen.points]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        environments = chosen.environments or folder
        pythons = {peer: prepare_environment(peer, environments) for peer in chosen.peers}
        for work in works:
            rows += measure_peers(pythons, work, folder, chosen.repeat, memory=not chosen.no_memory)
            if chosen.out:
                save(chosen.out, "peers", rows)
    print(peers_table([{"bench": "peers", **row} for row in rows]))


if __name__ == "__main__":
    main()
