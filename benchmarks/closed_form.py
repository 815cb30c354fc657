"""Measure the cost of gossip_lda and of its default features, side by side in processor time.

python -m benchmarks.closed_form [--parts embedding run rerun] [--images 100000] [--repeat 3]

embedding: `model.embedding: stages` against `all`, for ResNet-18 at 224 pixels.
run: `p2pftl run` on cached images, with its report, against a plain script with the same network.
The script embeds the images, adds the sites' sums, solves once and scores.
rerun: the same with pretrained weights, whose features p2pftl also keeps in its cache.
"""

import argparse
import os
import resource
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
import yaml

from benchmarks.nets import build

PARTS = ("embedding", "run", "rerun")
MODELS = {
    "run": {"backbone": "compact"},
    "rerun": {"backbone": "compact", "weights": "SYNTHETIC_CT_V1", "embedding": "last"},
}
SIDE = 32


@torch.no_grad()
def run_plain_script(archive: str, twins: int) -> float:
    """Fit the pooled ridge head with numpy alone, and return its test accuracy."""
    arrays = np.load(archive)
    network = build("M1").eval().to(memory_format=torch.channels_last)
    network.body.head = torch.nn.Identity()

    def embed(part: str) -> np.ndarray:
        batches = torch.split(torch.from_numpy(arrays[f"{part}_images"]), 32)
        return torch.cat([network(batch[:, None] / 255) for batch in batches]).double().numpy()

    features = embed("train")
    mean = features.mean(0)
    features -= mean
    products = sum(site.T @ site for site in np.array_split(features, twins))
    variances = np.diag(products) / len(features)
    penalty = len(mean) * np.diag(variances + 1e-3 * variances.mean())
    weights = np.linalg.solve(products + penalty, features.T @ arrays["train_labels"])
    return float(np.mean(((embed("test") - mean) @ weights > 0) == arrays["test_labels"]))


def write_inputs(folder: Path, images: int, twins: int, part: str) -> Path:
    """Write an archive of noise with a brighter class, and return a scenario for it."""
    generator = np.random.default_rng(1)
    arrays: dict[str, Any] = {}
    for split, count in (("train", images * 4 // 5), ("test", images // 5)):
        labels = (np.arange(count) % 2).astype(np.uint8)
        noise = generator.integers(0, 150, (count, SIDE, SIDE), np.uint8)
        levels = generator.normal(40 + 15 * labels, 10).clip(0, 100).astype(np.uint8)
        arrays |= {f"{split}_images": noise + levels[:, None, None], f"{split}_labels": labels}
    np.savez(folder / "images.npz", **arrays)
    scenario = {
        "seed": 1,
        "rounds": 1,
        "method": "gossip_lda",
        "topology": {"use": "regular", "k": 4, "twins": twins},
        "data": {"use": "npz", "path": "images.npz", "size": SIDE},
        "model": MODELS[part],
    }
    (folder / "scenario.yaml").write_text(yaml.safe_dump(scenario))
    return folder / "scenario.yaml"


def time_python(arguments: Sequence[str], cache: Path) -> float:
    """Return the processor seconds of a Python process with one thread, and of its children."""
    environment = os.environ | {"P2PFTL_CACHE": str(cache), "OMP_NUM_THREADS": "1"}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(
        [sys.executable, *arguments], env=environment, check=True, stdout=subprocess.DEVNULL
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def compare_runs(images: int, twins: int, repeat: int, part: str) -> list[float]:
    """Return the time of p2pftl as a multiple of the plain script's, for each repeat."""
    ratios = []
    with TemporaryDirectory() as name:
        cache = Path(name, "cache")
        scenario = write_inputs(Path(name), images, twins, part)
        run = ["-m", "p2pftl", "run", str(scenario), "--executor", "local", "--quiet"]
        run += ["--force", "--out", f"{name}/out"]
        call = f"run_plain_script('{name}/images.npz', {twins})"
        script = ["-c", f"from benchmarks.closed_form import run_plain_script; {call}"]
        print(f"p2pftl with an empty cache {time_python(run, cache):.1f} s", flush=True)
        for _ in range(repeat):
            ours = time_python(run, cache)
            plain = time_python(script, cache)
            print(f"p2pftl {ours:.1f} s, plain script {plain:.1f} s", flush=True)
            ratios.append(ours / plain)
    return ratios


@torch.no_grad()
def compare_embeddings(repeat: int) -> list[float]:
    """Return the time of `embedding: stages` as a multiple of that of `all`, for each repeat."""
    from p2pftl.learning.config import PretrainedSpec
    from p2pftl.learning.networks.build import build_model
    from p2pftl.learning.networks.pretrained.hub import pin_model

    torch.set_num_threads(1)
    images = torch.rand(32, 1, 224, 224)
    specs = [PretrainedSpec("timm/resnet18.a1_in1k", embedding=kind) for kind in ("stages", "all")]
    models = [build_model(pin_model(spec), 2, 0) for spec in specs]
    ratios = []
    for _ in range(1 + repeat):
        seconds = []
        for model in models:
            started = time.process_time()
            model(images)
            seconds.append(time.process_time() - started)
        ratios.append(seconds[0] / seconds[1])
    return ratios[1:]  # the first repeat warms up


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--images", type=int, default=100_000)
    parser.add_argument("--twins", type=int, default=8)
    parser.add_argument("--repeat", type=int, default=3)
    given = parser.parse_args()
    if "embedding" in given.parts:
        print(f"embedding: median ratio {median(compare_embeddings(given.repeat)):.2f}")
    for part in MODELS:
        if part in given.parts:
            ratios = compare_runs(given.images, given.twins, given.repeat, part)
            print(f"{part}: median ratio {median(ratios):.2f}")


if __name__ == "__main__":
    main()
