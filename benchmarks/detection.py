"""Time a detector's training steps against a bare loop over torchvision's parts.

Both take turns in this one process, on noise with bright squares. The bare loop has the same
network but for a stem with one channel, and gets its crops for nothing.

python -m benchmarks.detection [--steps 15] [--rounds 7] [--out FILE.json]
"""

import argparse
import statistics
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torchvision import models, ops
from torchvision.models.detection.image_list import ImageList
from torchvision.models.detection.roi_heads import fastrcnn_loss
from torchvision.models.feature_extraction import create_feature_extractor

from benchmarks.results import save
from p2pftl.core.utils.resources import tune_own_process
from p2pftl.data.boxes import BoxCohort
from p2pftl.learning.config import ModelSpec, TrainingConfig
from p2pftl.learning.interfaces import Batch, CurrentData
from p2pftl.learning.networks.flat_module import CPU_FP32
from p2pftl.learning.tasks.detection.crops import sample_crops
from p2pftl.learning.tasks.detection.policy import Detection
from p2pftl.learning.tasks.interfaces import DataShape, TwinSetup
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Full

SIZE = 352
CROP = 64
BATCH = 12
LR = 0.002
TASK = Detection(anchors=(6, 11, 22), aspect_ratios=(1,), stride=4, crop=CROP)
SHAPE = DataShape(("nothing", "square"), SIZE, ModelSpec("resnet18"))


def make_slices(count: int) -> BoxCohort:
    """Return images of noise with a bright square of 10 pixels each."""
    generator = np.random.default_rng(1)
    pixels = generator.integers(0, 128, (count, SIZE, SIZE), np.uint8)
    boxes = []
    for image, (x, y) in zip(pixels, generator.integers(40, 300, (count, 2)), strict=True):
        image[y : y + 10, x : x + 10] += 100
        boxes.append(np.array([[x, y, x + 10, y + 10]], np.float32))
    labels = np.ones(count, np.int64)
    return BoxCohort(pixels, labels, "grey", boxes=tuple(boxes), kinds=(labels[:1],) * count)


def build_twin(slices: BoxCohort, steps: int, shape: DataShape = SHAPE) -> Callable[[], object]:
    """Return a function that trains a twin for a round."""
    training_config = TrainingConfig("adamw", LR, batch=BATCH, steps=steps)
    cohorts = {"train": slices}
    setup = TwinSetup(
        "a", shape, cohorts, training_config, Full(), 1, CPU_FP32, 0, None, lambda _, f: f()
    )
    task = TASK.build_task(setup)
    return lambda: task.train_locally(task.initial_parameters(), 0, CurrentData(), None)


def build_loop(slices: BoxCohort, steps: int) -> Callable[[], object]:
    """Return a function that takes as many steps with torchvision's own forward passes."""
    parts: Any = TASK.build_network(SHAPE)
    resnet = models.resnet18()
    resnet.conv1 = nn.Conv2d(1, 64, 7, 2, 3, bias=False)
    parts.body = create_feature_extractor(resnet, {"layer1": "0", "layer2": "1"})
    sampler = parts.proposals.fg_bg_sampler
    sampler.batch_size_per_image = 256
    sampler.positive_fraction = 0.5
    parts.to(memory_format=torch.channels_last).train()
    first = {name: value.clone() for name, value in parts.state_dict().items()}
    generator = np.random.default_rng(1)
    batches = [sample_crops(slices, np.arange(BATCH), CROP, False, generator) for _ in range(steps)]

    def run_round() -> None:
        parts.load_state_dict(first)
        optimizer = torch.optim.AdamW(parts.parameters(), LR, fused=True)
        for batch in batches:
            optimizer.zero_grad()
            torch.autograd.backward(_compute_loss(parts, batch))
            nn.utils.clip_grad_norm_(parts.parameters(), 5)
            optimizer.step()

    return run_round


def _compute_loss(parts: Any, batch: Batch) -> Tensor:
    sizes = [(CROP, CROP)] * BATCH
    features = parts.pyramid(parts.body(batch.inputs))["0"]
    boxes, losses = parts.proposals(ImageList(batch.inputs, sizes), {"0": features}, batch.targets)
    features = features.contiguous()
    terms = [*losses.values()]
    for stage in parts.stages:
        boxes, _, labels, wanted = stage.select_training_samples(boxes, batch.targets)
        logits, deltas = stage.box_predictor(stage.box_head(stage.box_roi_pool(features, boxes)))
        terms += fastrcnn_loss(logits, deltas, labels, wanted)
        moved = stage.box_coder.decode(deltas.detach(), boxes)[:, 1]
        boxes = [*ops.clip_boxes_to_image(moved, sizes[0]).split([*map(len, boxes)])]
    return torch.stack(terms).sum()


def measure(ways: Mapping[str, Callable[[], object]], rounds: int) -> dict[str, list[float]]:
    """Run two ways in turn; return processor seconds and their ratios, without a first round."""
    seconds: dict[str, list[float]] = {way: [] for way in ways}
    for round in range(rounds + 1):
        for way, run_round in ways.items():
            started = time.process_time()
            run_round()
            seconds[way] += [time.process_time() - started] * bool(round)
    return seconds | {"ratio": [one / other for one, other in zip(*seconds.values(), strict=True)]}


def main() -> None:
    """Print the medians and, if asked, write the figures as JSON."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("--steps", type=int, default=15)
    options.add_argument("--rounds", type=int, default=7)
    options.add_argument("--out", type=Path)
    chosen = options.parse_args()
    tune_own_process()
    prepare_torch()
    work = make_slices(4 * BATCH), chosen.steps
    figures = measure({"p2pftl_s": build_twin(*work), "loop_s": build_loop(*work)}, chosen.rounds)
    for name, own in figures.items():
        print(f"{name:>8s}: {statistics.median(own):.3f} ({min(own):.3f} to {max(own):.3f})")
    if chosen.out:
        save(chosen.out, "detection", [{"steps": chosen.steps, **figures}])


if __name__ == "__main__":
    main()
