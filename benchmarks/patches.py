"""Measure the CPU time on the host to prepare two rotated patches of 128³ voxels for a GPU.

The host's part ends when the arrays are ready for the upload, and one copy of them stands for the
upload. A checkout that resamples on the host does all of its work there. No GPU is needed, and the
time of the GPU's kernels is not measured. The whole preparation on the CPU is shown too.

python -m benchmarks.patches OTHER_CHECKOUT [--repetitions 3]
"""

import argparse
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch

from p2pftl.core.utils.resources import tune_own_process
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.learning.tasks.segmentation.patches import sample_patches
from p2pftl.learning.torch_setup import prepare_torch

BATCHES = 8
ROTATION = 15  # degrees
ZOOM = 1.2


def time_batches() -> tuple[float, float]:
    """Return the CPU seconds of a batch: on the host of a GPU, and without a GPU."""
    tune_own_process()
    prepare_torch()
    generator = np.random.default_rng(0)
    volume = generator.integers(-1000, 400, (160, 256, 256), np.int16)
    mask = np.zeros(volume.shape, np.uint8)
    mask[60:90, 100:150, 100:150] = 1
    cohort = VolumeCohort([volume], [mask], np.ones((1, 1), bool), (1, 1, 1), (40, 400), ("cube",))
    cohort.count_voxels_by_slice(0)  # once for each run
    rows = np.zeros(1, np.int64)
    reading = uploading = finishing = 0.0
    for _ in range(BATCHES):
        began = time.process_time()
        read: Any = sample_patches(
            cohort, rows, (128,) * 3, 2, 0.5, True, generator, 0, ROTATION, ZOOM
        )
        reading += time.process_time() - began
        is_raw = hasattr(read, "finish")
        began = time.process_time()
        for tensor in (read.images, read.masks) if is_raw else (read.inputs, read.targets.masks):
            tensor.clone()
        uploading += time.process_time() - began
        began = time.process_time()
        if is_raw:
            read.finish(torch.device("cpu"))
        finishing += time.process_time() - began
    return (reading + uploading) / BATCHES, (reading + finishing) / BATCHES


def time_checkout(checkout: Path) -> list[float]:
    """Run this file's `time_batches` on the package of `checkout`, in a new process."""
    code = (
        f"import runpy, sys; sys.path.insert(0, {str(checkout)!r});"
        f" print(*runpy.run_path({__file__!r})['time_batches']())"
    )
    return [*map(float, subprocess.check_output([sys.executable, "-c", code]).split())]


def main() -> None:
    """Print the times of each repetition, and the medians of the ratios."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("other", type=Path, help="folder that holds another p2pftl/")
    options.add_argument("--repetitions", type=int, default=3)
    chosen = options.parse_args()
    if not (chosen.other / "p2pftl").is_dir():
        options.error("needs a folder that holds p2pftl/")
    ratios: dict[str, list[float]] = {"for a GPU": [], "without a GPU": []}
    for _ in range(chosen.repetitions):
        times = map(time_checkout, (Path(__file__).parents[1], chosen.other))
        for label, this, other in zip(ratios, *times, strict=True):
            ratios[label].append(this / other)
            print(f"{label}: {this * 1e3:.0f} ms over {other * 1e3:.0f} ms")
    for label, values in ratios.items():
        print(f"ratio {label}: {statistics.median(values):.3f}")


if __name__ == "__main__":
    main()
