"""Measure speed and accuracy of fp32 and bf16 against the same network in plain PyTorch.

Training step (SGD) and scoring of 32 images 64x64 in one thread. All ways alternate; the best
repeat of each counts. The accuracy is that on discs in noise, fp32 and bf16 with the same seeds;
the floor is fp32, contiguous.

python -m benchmarks.precision [--backbones NAME ...] [--accuracy NAME ...] [--repeat 12]
[--seeds 5]
[--epochs 8] [--out FILE.json]
"""

import argparse
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, get_args

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from benchmarks.results import save
from p2pftl.core.utils.resources import tune_own_process
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import Backbone, ComputeSettings, ModelSpec, Precision, TrainingConfig
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.networks.backbones import build_backbone
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.precision import detect_bf16_instructions, resolve_compute
from p2pftl.learning.tasks.classification.policy import Classification
from p2pftl.learning.tasks.classification.task import ClassificationLearner
from p2pftl.learning.torch_optimizers import create_optimizer
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Full

BATCH = 32
SIDE = 64
CLASSES = 2
TRAINING_CONFIG = TrainingConfig(lr=0.01, momentum=0.0)
Way = Callable[[], object]


def floor(backbone: Backbone) -> tuple[Way, Way]:
    """Training step and scoring as torch comes."""
    torch.manual_seed(0)
    net = build_backbone(ModelSpec(backbone), CLASSES)
    optimizer = torch.optim.SGD(net.parameters(), TRAINING_CONFIG.lr)
    images, labels = batch()

    def train() -> None:
        net.train()
        optimizer.zero_grad()
        cross_entropy(net(images), labels).backward()  # type: ignore[no-untyped-call]
        optimizer.step()

    def scored() -> Tensor:
        net.eval()
        with torch.no_grad():
            return net(images)  # type: ignore[no-any-return]

    return train, scored


def ours(backbone: Backbone, precision: Precision) -> tuple[Way, Way]:
    """Training step and scoring as p2pftl does them."""
    model = build_model(ModelSpec(backbone), CLASSES, 0, ComputeSettings(precision, "cpu"))
    descent = create_optimizer(TRAINING_CONFIG, model.parameters, {})
    images, labels = batch()

    def train() -> None:
        model.set_trainable(model.layout.names)
        model.grad.zero_()
        cross_entropy(model(images), labels).backward()  # type: ignore[no-untyped-call]
        descent.step()

    def scored() -> Tensor:
        model.freeze()
        with torch.no_grad():
            return model(images)  # type: ignore[no-any-return]

    return train, scored


def batch() -> tuple[Tensor, Tensor]:
    """Noise to compute with."""
    return (
        torch.rand(BATCH, 1, SIDE, SIDE, generator=torch.Generator().manual_seed(0)),
        torch.arange(BATCH) % CLASSES,
    )


def speed(backbone: Backbone, repetitions: int) -> list[dict[str, Any]]:
    """One row per way: milliseconds per image, and how many times the floor's."""
    ways = {
        "floor": floor(backbone),
        "fp32": ours(backbone, "fp32"),
        "bf16": ours(backbone, "bf16"),
    }
    best = {(name, part): float("inf") for name in ways for part in (0, 1)}
    for repetition in range(repetitions + 1):
        for name, way in ways.items():
            for part in (0, 1):
                started = time.perf_counter()
                way[part]()
                if repetition:
                    best[name, part] = min(best[name, part], time.perf_counter() - started)
    auto = resolve_compute(ComputeSettings("auto", "cpu"), backbone).precision
    rows = []
    for name in ways:
        train, scored = (1e3 * best[name, part] / BATCH for part in (0, 1))
        times = {
            f"{what}_times_floor": best[name, part] / best["floor", part]
            for part, what in enumerate(("train", "score"))
        }
        both = (best[name, 0] + best[name, 1]) / (best["floor", 0] + best["floor", 1])
        about: dict[str, Any] = {
            "part": "speed",
            "backbone": backbone,
            "arithmetic": name,
            "auto": name == auto,
        }
        rows.append(
            {**about, "train_ms": train, "score_ms": scored, **times, "both_times_floor": both}
        )
    return rows


def discs(n: int, side: int, seed: int) -> Cohort:
    """Half of the images hold a faint disc somewhere in the noise: hard enough that nobody gets all
    of them right.
    """
    draws = np.random.default_rng(seed)
    labels = np.arange(n) % 2
    y, x = np.mgrid[:side, :side]
    pixels = draws.normal(90, 25, (n, side, side))
    for row in np.flatnonzero(labels):
        top, left = draws.uniform(side / 4, 3 * side / 4, 2)
        pixels[row] += 22 * (np.hypot(y - top, x - left) < side / 6)
    return Cohort(np.clip(pixels, 0, 255).astype(np.uint8), labels.astype(np.int64), "grey")


def accuracy(backbone: Backbone, seeds: int, epochs: int) -> list[dict[str, Any]]:
    """One row per seed: accuracy in percent and AUROC after the same local training in either
    precision.
    """
    rows = []
    for seed in range(seeds):
        train = discs(256, 32, 2 * seed)
        test = discs(1000, 32, 2 * seed + 1)
        row: dict[str, Any] = {"part": "accuracy", "backbone": backbone, "seed": seed}
        for precision in get_args(Precision):
            model = build_model(
                ModelSpec(backbone), CLASSES, seed, ComputeSettings(precision, "cpu")
            )
            start = model.to_vector()
            training_config = TrainingConfig(lr=0.02, epochs=epochs)
            cohorts = {"train": train, "test": test}
            now = CurrentData()
            task = ClassificationLearner(
                "a",
                model,
                start,
                cohorts,
                training_config,
                Full(),
                seed,
                CLASSES,
                policy=Classification(),
            )
            found = task.score(task.train_locally(start, 0, now, None).vector, "test", now, 0)
            row |= {
                f"{precision}_percent": 100 * (found["accuracy"] or 0.0),
                f"{precision}_auroc": found["auroc"],
            }
        rows.append({**row, "bf16_minus_fp32": row["bf16_percent"] - row["fp32_percent"]})
    return rows


def main() -> None:
    """Print tables and, if asked, write the figures as JSON."""
    options = argparse.ArgumentParser(
        description="Layout and precision against PyTorch's defaults."
    )
    options.add_argument(
        "--backbones", nargs="+", choices=get_args(Backbone), default=get_args(Backbone)
    )
    options.add_argument(
        "--accuracy",
        nargs="+",
        choices=get_args(Backbone),
        default=["compact"],
        metavar="NAME",
        help=(
            "networks whose accuracy is compared: hours for the larger ones where bf16 is emulated"
        ),
    )
    options.add_argument("--repeat", type=int, default=12)
    options.add_argument("--seeds", type=int, default=5)
    options.add_argument(
        "--epochs",
        type=int,
        default=8,
        help="of the fits whose accuracy counts; deep networks need more than compact",
    )
    options.add_argument("--out", type=Path)
    chosen = options.parse_args()
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    tune_own_process()
    prepare_torch()
    print(f"bfloat16 instructions: {detect_bf16_instructions() or 'none'}")
    rows: list[dict[str, Any]] = []
    print(
        f"{'backbone':20} {'':6} {'train ms/image':>14} {'x floor':>8} {'score ms/image':>14}"
        f" {'x floor':>8} {'both':>6}"
    )
    for backbone in chosen.backbones:
        for row in speed(backbone, chosen.repeat):
            name = row["arithmetic"] + (" *" if row["auto"] else "")
            numbers = (
                f"{row['train_ms']:14.3f} {row['train_times_floor']:8.2f} {row['score_ms']:14.3f}"
                f" {row['score_times_floor']:8.2f}"
            )
            print(f"{backbone:20} {name:6} {numbers} {row['both_times_floor']:6.2f}", flush=True)
            rows.append(row)
    for backbone in chosen.accuracy:
        pairs = accuracy(backbone, chosen.seeds, chosen.epochs)
        for row in pairs:
            print(
                f"{backbone}, seed {row['seed']}: fp32 {row['fp32_percent']:.1f} %, bf16"
                f" {row['bf16_percent']:.1f} %",
                flush=True,
            )
        differences = np.array([row["bf16_minus_fp32"] for row in pairs])
        if len(differences) > 1:
            spread = differences.std(ddof=1) / np.sqrt(len(differences))
            print(
                f"{backbone}, bf16 - fp32: {differences.mean():+.2f} points, standard error"
                f" {spread:.2f}"
            )
        rows += pairs
    if chosen.out:
        save(chosen.out, "precision", rows)


if __name__ == "__main__":
    main()
