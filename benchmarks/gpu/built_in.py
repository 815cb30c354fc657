"""p2pftl's command, with its own reader and loop.

Each mean is scored on as many images as one site tests. The command gets further arguments.
"""

import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import yaml

from benchmarks.gpu.workloads import BATCH, LR, Job, Workload, read_job
from p2pftl.core.events import RoundDone
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events


def write_images(path: Path, work: Workload) -> None:
    """Write images like those of `Images`. Each twin holds one out for validation."""
    generator = np.random.default_rng(1)
    arrays: dict[str, Any] = {}
    for part, count in {"train": work.sites * (work.images + 1), "test": work.images // 4}.items():
        labels = np.arange(count) % 2
        images = generator.integers(0, 156, (count, work.side, work.side), np.uint8)
        images[1::2] += 60
        arrays |= {f"{part}_images": images, f"{part}_labels": labels}
    np.savez(path, **arrays)


def run(job: Job, options: list[str]) -> None:
    """Run FedAvg, and mark the end of each round."""
    work = job.work
    write_images(Path("images.npz"), work)
    network = {"use": "benchmarks.gpu.workloads:build_layers", "network": work.network}
    scenario = {
        "seed": 1,
        "rounds": job.rounds,
        "method": "fedavg",
        "topology": {"use": "ring", "twins": work.sites},
        "data": {"use": "npz", "path": "images.npz", "size": work.side, "validation": 1e-6},
        "model": network | {"mean": [0, 0, 0], "std": [1, 1, 1]},
        "transfer": "full",
        "training": {"lr": LR, "momentum": 0.0, "batch": BATCH, "epochs": 1},
        "compute": {"device": job.device},
        "evaluate": {"every": job.rounds if job.scores_once else 1},
    }
    Path("scenario.yaml").write_text(yaml.safe_dump(scenario), encoding="utf-8")
    command = ["run", "scenario.yaml", "--executor", job.executor, "--out", "run", "--trust"]
    subprocess.run([sys.executable, "-m", "p2pftl", *command, "--no-report", *options], check=True)
    events = read_events(Path("run", EVENTS_FILE))
    ends = {event.round: wall for wall, event in events if isinstance(event, RoundDone)}
    for round, wall in ends.items():
        job.mark(round + 1, wall)


if __name__ == "__main__":
    run(read_job(), sys.argv[2:])
