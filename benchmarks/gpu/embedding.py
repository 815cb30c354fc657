"""Time the embedding of images by a frozen ResNet-50, against a plain loop.

python -m benchmarks.gpu.embedding [--images 20000] [--device cuda]

The plain loop's images are on the device already. p2pftl's are on the host, and it also hashes
each, and stores its features in memory and on disk. Both are timed after a first batch.
"""

import argparse
import tempfile
import time
from pathlib import Path

import numpy as np
import torch
import torchvision

from benchmarks.results import print_medians
from p2pftl.core.utils.resources import tune_own_process
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ComputeSettings, CustomModelSpec, DeviceChoice, FeatureCache
from p2pftl.learning.distillation.losses import compute_embeddings
from p2pftl.learning.feature_cache import CachedFeatures
from p2pftl.learning.math_settings import FULL_FLOAT32, PYTORCH_DEFAULTS, MathSettings, use_math
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Head

SIDE = 224
BATCH = 256


@torch.inference_mode()
def time_plain_loop(cohort: Cohort, device: DeviceChoice, math: MathSettings) -> float:
    """Return the seconds that a plain loop takes."""
    network = torchvision.models.resnet50().to(device).eval()
    network.fc = torch.nn.Identity()
    images = torch.from_numpy(cohort.pixels[:, None]).to(device)

    def embed(images: torch.Tensor) -> None:
        parts = torch.split(images, BATCH)
        torch.cat([network((part / 255).expand(-1, 3, -1, -1)) for part in parts]).cpu()

    with use_math(math):
        embed(images[:BATCH])
        began = time.perf_counter()
        embed(images)
        return time.perf_counter() - began


def time_feature_cache(cohort: Cohort, device: DeviceChoice, math: MathSettings) -> float:
    """Return the seconds that a twin takes for its first embeddings."""
    spec = CustomModelSpec("torchvision.models:resnet50", image_size=SIDE)
    network = build_model(spec, 2, 1, ComputeSettings(device=device), Head())
    network.math = math
    vector = network.to_vector()
    depth = network.layout.depth - 1
    with tempfile.TemporaryDirectory() as folder:
        cache = CachedFeatures(network, FeatureCache(), Path(folder, "features"))
        first = Cohort(255 - cohort.pixels[:BATCH], cohort.labels[:BATCH], "grey")
        compute_embeddings(cache, vector, first, depth)
        began = time.perf_counter()
        compute_embeddings(cache, vector, cohort, depth)
        return time.perf_counter() - began


def main() -> None:
    """Print a row for TensorFloat-32, and one for full precision."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("--images", type=int, default=20_000)
    options.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    chosen = options.parse_args()
    pixels = np.random.default_rng(0).integers(0, 256, (chosen.images, SIDE, SIDE), np.uint8)
    cohort = Cohort(pixels, np.arange(chosen.images) % 2, "grey")
    precisions = {"TF32": PYTORCH_DEFAULTS, "full float32": FULL_FLOAT32}
    plain = {name: time_plain_loop(cohort, chosen.device, one) for name, one in precisions.items()}
    tune_own_process()
    prepare_torch()  # only now, so that the plain loop has PyTorch's defaults
    for name, math in precisions.items():
        fresh = Cohort(pixels, cohort.labels, "grey")  # whose images are not on the device yet
        ours = time_feature_cache(fresh, chosen.device, math)
        row = {"precision": name, "ours_s": ours, "plain_s": plain[name]}
        print_medians(row | {"ratio": ours / plain[name]})


if __name__ == "__main__":
    main()
