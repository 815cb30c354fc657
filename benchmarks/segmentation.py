"""Time local training on CT volumes against a plain PyTorch loop with the same network.

Both take turns in this one process. The volumes are noise: time is measured, nothing is learnt.
Volumes are segmented and scored by the same code in both cases, so that is left out.

python -m benchmarks.segmentation [--steps 10] [--rounds 5] [--out FILE.json]
"""

import argparse
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.results import save
from p2pftl.core.utils.resources import tune_own_process
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.learning.config import ComputeSettings, ModelSpec, TrainingConfig
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.tasks.interfaces import DataShape, TwinSetup
from p2pftl.learning.tasks.segmentation.loss import compute_partial_label_loss
from p2pftl.learning.tasks.segmentation.network import VolumeUNet
from p2pftl.learning.tasks.segmentation.patches import sample_patches
from p2pftl.learning.tasks.segmentation.policy import DEFAULT_WIDTHS, LEVELS, Segmentation
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Full

STRUCTURES = tuple(f"structure {number}" for number in range(1, 8))
PATCH = (32, 32, 32)
BATCH = 2
LR = 0.01
SEED = 1
CPU = torch.device("cpu")


def make_volumes(count: int, generator: np.random.Generator) -> VolumeCohort:
    """Return volumes of noise with a box for each structure."""
    shape = 64, 48, 48
    mask = np.zeros(shape, np.uint8)
    for number in range(1, len(STRUCTURES) + 1):
        mask[8 * number : 8 * number + 6, 20:28, 20:28] = number
    return VolumeCohort(
        [generator.integers(-160, 240, shape, np.int16) for _ in range(count)],
        [mask] * count,
        np.ones((count, len(STRUCTURES)), np.bool_),
        (5.0, 5.0, 5.0),
        (40.0, 400.0),
        STRUCTURES,
    )


def build_twin(volumes: VolumeCohort, steps: int) -> Callable[[int], None]:
    """Return a function that trains a twin in a round."""
    setup = TwinSetup(
        name="ct-01",
        data=DataShape(STRUCTURES, 0, ModelSpec()),
        cohorts={"train": volumes},
        training_config=TrainingConfig(optimizer="adam", lr=LR, batch=BATCH, steps=steps),
        transfer=Full(),
        seed=SEED,
        compute=ComputeSettings(device="cpu"),
        last_round=0,
        preview_path=None,
        make_once=lambda _, make: make(),
    )
    task = Segmentation(dimensions=3, patch=PATCH).build_task(setup)

    def run_round(round: int) -> None:
        task.train_locally(task.initial_parameters(), round, CurrentData(), None)

    return run_round


def build_loop(volumes: VolumeCohort, steps: int) -> Callable[[int], None]:
    """Return a function that does the same as a plain PyTorch loop."""
    network = VolumeUNet(DEFAULT_WIDTHS[3], LEVELS[3], len(STRUCTURES) + 1)
    network.to(memory_format=torch.channels_last_3d)
    first = {name: value.clone() for name, value in network.state_dict().items()}

    def run_round(round: int) -> None:
        network.load_state_dict(first)
        optimizer = torch.optim.Adam(network.parameters(), LR)
        generator = np.random.default_rng(round)
        for _ in range(steps):
            rows = generator.choice(len(volumes), BATCH, replace=False)
            batch = sample_patches(volumes, rows, PATCH, 1, 0.75, False, generator).finish(CPU)
            optimizer.zero_grad()
            compute_partial_label_loss(network(batch.inputs), batch.targets).backward()  # type: ignore[no-untyped-call]
            optimizer.step()

    return run_round


def measure(steps: int, rounds: int) -> list[dict[str, Any]]:
    """Run both in turn; the first round of each is not counted. Processor time is measured."""
    tune_own_process()
    prepare_torch()
    volumes = make_volumes(8, np.random.default_rng(SEED))
    ways = {"p2pftl": build_twin(volumes, steps), "loop": build_loop(volumes, steps)}
    seconds: dict[str, list[float]] = {way: [] for way in ways}
    for round in range(rounds + 1):
        for way, run_round in ways.items():
            started = time.process_time()
            run_round(round)
            seconds[way].append(time.process_time() - started)
    ratios = [one / other for one, other in zip(*seconds.values(), strict=True)][1:]
    return [
        *({"training": way, "steps": steps, "fit_s": took[1:]} for way, took in seconds.items()),
        {"training": "p2pftl over loop", "steps": steps, "ratio": ratios},
    ]


def main() -> None:
    """Print the medians and, if asked, write the figures as JSON."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("--steps", type=int, default=10)
    options.add_argument("--rounds", type=int, default=5)
    options.add_argument("--out", type=Path)
    chosen = options.parse_args()
    rows = measure(chosen.steps, chosen.rounds)
    for row in rows:
        value = statistics.median(row.get("fit_s") or row["ratio"])
        print(
            f"{row['training']:>16s}: {value:.3f}{' s of processor time' if 'fit_s' in row else ''}"
        )
    if chosen.out:
        save(chosen.out, "segmentation", rows)


if __name__ == "__main__":
    main()
