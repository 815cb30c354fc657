"""Time the part of a round that is not arithmetic, in this checkout and in another.

python -m benchmarks.overhead [--jobs head head-ray head-start gossip fedavg] [--base CHECKOUT]
[--repeat 3] [--out FILE.json]

- head: 16 twins gossip a head on a frozen ResNet-18 from the Hugging Face Hub, in one process. The
  reference is the same work in plain PyTorch, on features that are in memory.
- head-ray: the same with an actor for each twin.
- head-start: the whole process of `head` with one round, and with its features in the cache. It
  has no reference but the base.
- gossip, fedavg: 6 twins exchange a ResNet-18, whose training changes one tensor. Each scores it on
  6 test sets. The reference is one copy of its parameters.

The other figures are the wall time of one twin's round, so the cores must be idle.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import torch
import torchvision
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import p2pftl
from p2pftl.core.events import RoundDone
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events

JOBS = ("head", "head-ray", "head-start", "gossip", "fedavg")
TWINS = 16
TRAIN, VALIDATION, TEST = 66, 17, 330  # images of a twin; all twins have the same test images
STEPS = 5
BATCH = 16
RATE = 0.01
FEATURES = 512
RESNET_TWINS = 6
RESNET_PARAMETERS = 11_187_000


def run_head(executor: Any, out: Path, rounds: int = 40) -> None:
    """Gossip a head on images of noise."""
    generator = np.random.default_rng(1)
    arrays: dict[str, Any] = {}
    for part, count in {"train": TWINS * (TRAIN + VALIDATION), "test": TEST}.items():
        arrays[f"{part}_images"] = generator.integers(0, 256, (count, 64, 64), np.uint8)
        arrays[f"{part}_labels"] = np.arange(count) % 2
    np.savez(file := out.with_suffix(".npz"), **arrays)
    p2pftl.run(
        method="gossip",
        topology={"use": "exponential", "twins": TWINS},
        data={"use": "npz", "path": str(file), "size": 64, "validation": 0.2, "split": "iid"},
        model={"use": "timm/resnet18.a1_in1k", "size": 64},
        transfer="head",
        training={"lr": RATE, "steps": STEPS, "batch": BATCH},
        **_list_options(rounds, executor, out),
    )


def change_one_tensor(network: Any, loader: object, round: object) -> None:
    """Stand in for a training that takes no time."""
    with torch.no_grad():
        network.fc.weight += 1e-3 * torch.randn_like(network.fc.weight)


def read_one_tensor(network: Any, loader: object) -> dict[str, float]:
    """Stand in for an evaluation that takes no time."""
    return {"score": float(network.fc.weight.abs().sum())}


def run_resnet(method: str, out: Path) -> None:
    """Exchange a whole ResNet-18 on a ring or through the cloud."""
    names = [f"s{number}" for number in range(RESNET_TWINS)]

    def draw_sites() -> dict[str, TensorDataset]:
        return {name: TensorDataset(torch.randn(32, 2), torch.zeros(32)) for name in names}

    p2pftl.run(
        model=torchvision.models.resnet18(num_classes=2),
        data=draw_sites(),
        validation=0,
        test=draw_sites(),
        train=change_one_tensor,
        evaluate=read_one_tensor,
        monitor={"score": "max"},
        method=method,
        topology={"use": "ring", "names": names},
        **_list_options(6, "local", out),
    )


def _list_options(rounds: int, executor: str, out: Path) -> dict[str, Any]:
    options = {"seed": 1, "compute": {"device": "cpu"}, "report": False, "quiet": True}
    return options | {"rounds": rounds, "executor": executor, "out": out}


def run_job(job: str, out: Path) -> float:
    """Run a job in this process, and return the seconds of one twin's round, or of the start."""
    if job == "head-start":
        run_head("local", out, rounds=1)
        return time.time() - float(psutil.Process().create_time())
    if job.startswith("head"):
        run_head("ray" if job == "head-ray" else "local", out)
    else:
        run_resnet(job, out)
    done = [(wall, one) for wall, one in read_events(out / EVENTS_FILE) if type(one) is RoundDone]
    ends = [*{event.round: wall for wall, event in done}.values()]
    twins = len({event.twin for _, event in done})
    return statistics.median(later - earlier for earlier, later in pairwise(ends[1:-1])) / twins


def make_plain_round() -> Callable[[], object]:
    """Return a round of `head` as a plain script has it: training, a mean, and three metrics."""
    inputs = torch.randn(TWINS, TRAIN + VALIDATION + TEST, FEATURES)
    labels = torch.randint(2, inputs.shape[:2])
    parts = slice(TRAIN, TRAIN + VALIDATION), slice(-TEST, None)
    heads = [nn.Linear(FEATURES, 2) for _ in range(TWINS)]
    mixing = torch.stack([torch.eye(TWINS).roll(k, 1) for k in (0, 1, 2, 4, 8, -4, -2, -1)]).mean(0)

    def score(logits: Tensor, truth: Tensor) -> list[float]:
        ranks = (logits[:, 1] - logits[:, 0]).argsort().argsort() + 1
        positives = truth.sum()
        wins = (ranks * truth).sum() - positives * (positives + 1) / 2
        accuracy = (logits.argmax(1) == truth).float().mean()
        loss = nn.functional.cross_entropy(logits, truth)
        return [loss.item(), accuracy.item(), (wins / positives / (len(truth) - positives)).item()]

    def run_round() -> None:
        for head, x, y in zip(heads, inputs, labels, strict=True):
            optimizer = torch.optim.SGD(head.parameters(), RATE, momentum=0.9)
            for _ in range(STEPS):
                rows = torch.randperm(TRAIN)[:BATCH]
                optimizer.zero_grad()
                nn.functional.cross_entropy(head(x[rows]), y[rows]).backward()  # type: ignore[no-untyped-call]
                optimizer.step()
        with torch.no_grad():
            vectors = [nn.utils.parameters_to_vector(head.parameters()) for head in heads]
            means = mixing @ torch.stack(vectors)
            for head, mean, x, y in zip(heads, means, inputs, labels, strict=True):
                nn.utils.vector_to_parameters(mean.clone(), head.parameters())
                for part in parts:
                    score(head(x[part]), y[part])

    return run_round


def time_reference(job: str) -> float:
    """Return the seconds of one twin's round in the plain script, or of one copy of ResNet-18."""
    torch.set_num_threads(1)
    if job.startswith("head"):
        return statistics.median(_time_call(make_plain_round(), 30)) / TWINS
    # Together they exceed a processor's cache, as the twins' models do.
    vectors = [np.ones(RESNET_PARAMETERS, np.float32) for _ in range(12)]

    def copy_all() -> None:
        for number, vector in enumerate(vectors):
            np.copyto(vector, vectors[number - 6])

    return statistics.median(_time_call(copy_all, 3)) / len(vectors)


def _time_call(function: Callable[[], object], count: int) -> list[float]:
    moments = [time.perf_counter()]
    for _ in range(count):
        function()
        moments.append(time.perf_counter())
    return [later - earlier for earlier, later in pairwise(moments)]


def measure(job: str, checkout: Path) -> float:
    """Return the seconds of one twin's round with the package in `checkout`."""
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(
            [sys.executable, "-P", __file__, "--child", job],
            cwd=folder,
            env=os.environ | {"PYTHONPATH": str(checkout.resolve())},
            stdout=subprocess.DEVNULL,
            check=True,
        )
        return float(json.loads(Path(folder, "seconds.json").read_text()))


def main() -> None:
    """Print a row for each job, with milliseconds and ratios."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("--jobs", nargs="+", choices=JOBS, default=JOBS)
    options.add_argument("--base", type=Path, help="folder that holds another p2pftl/")
    options.add_argument("--repeat", type=int, default=3)
    options.add_argument("--out", type=Path)
    options.add_argument("--child", choices=JOBS, help=argparse.SUPPRESS)
    chosen = options.parse_args()
    if chosen.child:
        Path("seconds.json").write_text(json.dumps(run_job(chosen.child, Path("run").resolve())))
        return
    # A child imports only the package that it measures.
    from benchmarks.results import ROOT, print_medians, save

    rows = []
    for job in chosen.jobs:
        figures: dict[str, list[float]] = {}
        if job == "head-start":  # to fill the cache
            for checkout in filter(None, (ROOT, chosen.base)):
                measure(job, checkout)
        for _ in range(chosen.repeat):
            ours = measure(job, ROOT)
            others = {} if job == "head-start" else {"reference": time_reference(job)}
            if chosen.base:
                others["base"] = measure(job, chosen.base)
            figures.setdefault("ours_ms", []).append(1000 * ours)
            for name, seconds in others.items():
                figures.setdefault(f"{name}_ms", []).append(1000 * seconds)
                figures.setdefault(f"over_{name}", []).append(ours / seconds)
        rows.append({"job": job, **figures})
        print_medians(rows[-1])
    if chosen.out:
        save(chosen.out, "overhead", rows)


if __name__ == "__main__":
    main()
