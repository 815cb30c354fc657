"""Measure round time against the number of twins, up to a thousand.

Series: M1 of the common workload (memory and seconds at N = 256), and `frozen`: squeezenet1_1
of which the head is trained on 32 images per twin, epidemic gossip. The slope is that of log(time
of a round) against log(N): 1 means that doubling N doubles the time.

The series `tree` and `records` measure one round in which all twins reach the LDA head of the
pooled data, and fail if they do not.

python -m benchmarks.scale [--series M1 frozen tree records] [--twins 8 64 256 1000] [--rounds 10]
[--executor local] [--out FILE.json]
"""

import argparse
import json
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from safetensors.numpy import load_file

from benchmarks import measure
from benchmarks.results import cores, middle, print_medians, save
from benchmarks.workload import Workload, scenario, write_noise

FROZEN = {
    "model": {"backbone": "squeezenet1_1_linear"},
    "transfer": {"use": "head"},
    "evaluate": {"every": 5},
    "checkpoint": {"every": 10},
}
LDA = {"model": FROZEN["model"], "transfer": "head", "knowledge": "lda"}
HEAD_METHODS = {"tree": "gossip_exact", "records": "gossip_lda"}
ROUNDING = 1e-3  # of a head from float32 statistics, as a share of its largest element


def measure_point(series: str, twins: int, rounds: int, folder: Path) -> dict[str, Any]:
    """Run one point of a series, packed as `auto` packs it."""
    work = Workload("M1", twins, rounds, images=32 if series == "frozen" else 256)
    archive = folder / "noise.npz"
    write_noise(archive, work)
    described = scenario(
        work, archive, **(describe_frozen_series(twins) if series == "frozen" else {})
    )
    found = measure.p2pftl(
        described, folder, "--set", "twins_per_actor=auto", memory=True, cores=cores()
    )
    archive.unlink()
    return {
        "bench": "scale",
        "series": series,
        "twins": twins,
        "rounds": rounds,
        "round_s": found.round_s,
        "training_s": found.train_s,
        "first_round_s": found.first_round_s,
        "total_s": found.total_s,
        "memory_gb": found.memory_gb,
        "cpu_share": found.cpu_share,
        "bytes_x_ideal": found.bytes_sent / found.bytes_ideal,
    }


def describe_frozen_series(twins: int) -> dict[str, Any]:
    """Return the scenario keys of `frozen`: each round, a twin sends to two random others."""
    return {**FROZEN, "topology": {"use": "epidemic", "s": min(2, twins - 1), "twins": twins}}


def measure_head(series: str, twins: int, folder: Path, executor: str) -> dict[str, Any]:
    """Run one round of a method of HEAD_METHODS with an empty cache, and check the heads.

    Raises:
        RuntimeError: see `check_heads`
    """
    work = Workload(twins=twins, rounds=1, images=16, side=32, signal=64)
    with tempfile.TemporaryDirectory(dir=folder) as name:
        place = Path(name)
        archive = place / "images.npz"
        cache = place / "cache"
        run = place / measure.RUN_FOLDER
        write_noise(archive, work)
        graph = {"use": "regular", "k": 4, "twins": twins}
        described = scenario(work, archive, **LDA, topology=graph, method=HEAD_METHODS[series])
        found = measure.p2pftl(
            described, place, "--executor", executor, memory=True, keep=True, cache=cache
        )
        heads = read_heads(run)
        summary = json.loads((run / "summary.json").read_text())
        described["method"] = "pooled"
        measure.p2pftl(described, place, "--executor", "local", keep=True, cache=cache)
        (pooled,) = read_heads(run)
    # Records calibrate the head, which divides it by a temperature.
    temperature = next((twin["temperature"] for twin in summary.get("records", {}).values()), 1.0)
    return {
        "bench": "head",
        "series": series,
        "twins": twins,
        "executor": executor,
        "total_s": found.total_s,
        "cpu_s": found.cpu_s,
        "memory_gb": found.memory_gb,
        "sent_gb": found.bytes_sent / measure.GIGABYTE,
        "virtual_s": summary["virtual_seconds"],
        "off_pooled": check_heads(heads, twins, pooled / temperature),
    }


def read_heads(run: Path) -> list[npt.NDArray[np.float32]]:
    """Return weight and bias of the head in each model file of a run, [classes x (width + 1)]."""
    return [
        np.concatenate([tensor.ravel() for _, tensor in sorted(load_file(file).items())])
        for file in sorted((run / "models").glob("*.safetensors"))
    ]


def check_heads(
    heads: Sequence[npt.NDArray[np.float32]], twins: int, pooled: npt.NDArray[np.float32]
) -> float:
    """Return the largest difference from the pooled head, as a share of its largest element.

    Raises:
        RuntimeError: unless each twin has the same head, bit for bit, and it is the pooled one
    """
    different = len({head.tobytes() for head in heads})
    if len(heads) != twins or different != 1:
        raise RuntimeError(f"{twins} twins have left {len(heads)} heads, {different} different")
    error = float(np.abs(heads[0] - pooled).max() / np.abs(pooled).max())
    if not error <= ROUNDING:
        raise RuntimeError(f"the head differs from the pooled one by {error:.2g} of its size")
    return error


def slope(rows: Sequence[dict[str, Any]]) -> float:
    """Least squares slope of log(seconds of training per round) against log(twins)."""
    twins = np.log([row["twins"] for row in rows])
    took = np.log([row["training_s"] / row["rounds"] for row in rows])
    return float(np.polyfit(twins, took, 1)[0])


def series(
    name: str, counts: Sequence[int], rounds: int, folder: Path, executor: str = "ray"
) -> list[dict[str, Any]]:
    """All points of a series, and the slope of its rounds as a row of its own."""
    rows = []
    if name in HEAD_METHODS:
        for twins in counts:
            rows.append(measure_head(name, twins, folder, executor))
            print_medians(rows[-1])
        return rows
    for twins in counts:
        rows.append(measure_point(name, twins, rounds, folder))
        point = rows[-1]
        print(
            f"{name} N={twins}: {middle(point['round_s']):.2f} s a round, {point['total_s']:.0f} s"
            f" in all, {point['memory_gb']:.1f} GB"
        )
    if len(rows) < 2:
        return rows
    return [
        *rows,
        {
            "bench": "scale",
            "series": name,
            "of": " ".join(map(str, counts)),
            "log_log_slope": slope(rows),
        },
    ]


def main() -> None:
    """Print each point as it comes and, if asked, write JSON."""
    options = argparse.ArgumentParser(description="Time and memory against the number of twins.")
    names = ("M1", "frozen", *HEAD_METHODS)
    options.add_argument("--series", nargs="+", choices=names, default=["M1", "frozen"])
    options.add_argument("--twins", nargs="+", type=int, default=[8, 64, 256, 1000])
    options.add_argument("--most", type=int, default=256, help="most twins of M1 and records")
    options.add_argument("--rounds", type=int, default=10)
    options.add_argument(
        "--executor", choices=("ray", "local"), default="ray", help="of tree and records"
    )
    options.add_argument("--out", type=Path)
    chosen = options.parse_args()
    rows: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory() as name:
        for which in chosen.series:
            is_cheap = which in ("frozen", "tree")
            counts = [twins for twins in chosen.twins if is_cheap or twins <= chosen.most]
            rows += series(which, counts, chosen.rounds, Path(name), chosen.executor)
    for row in rows:
        if "log_log_slope" in row:
            print(f"{row['series']}: slope {row['log_log_slope']:.3f} over N = {row['of']}")
    if chosen.out:
        save(chosen.out, "scale", rows)


if __name__ == "__main__":
    main()
