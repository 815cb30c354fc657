"""Write a small scenario whose three twins have unlike networks, with its files."""

from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from tests.support.learning.shapes import stripes
from tests.support.runs import write_scenario

NETWORK = """
from torch import nn

def build(classes=2, width=4):
    return nn.Sequential(
        nn.Conv2d(1, width, 3, 2), nn.BatchNorm2d(width), nn.ReLU(), nn.AdaptiveAvgPool2d(2),
        nn.Flatten(), nn.Linear(4 * width, classes),
    )
"""
PUBLIC_IMAGES = 24
TWINS: dict[str, Any] = {
    "ct-02": {"model": {"use": "network.py:build", "width": 4}, "training": {"steps": 5}},
    "ct-03": {"model": {"use": "network.py:build", "width": 7}, "speed": 0.5},
}
SCENARIO: dict[str, Any] = {
    "name": "unlike",
    "seed": 1,
    "rounds": 3,
    "topology": {"use": "complete", "twins": 3},
    "data": {"use": "npz", "path": "images.npz", "size": 32},
    "method": "fedmd",
    "knowledge": {"use": "predictions", "public": "public", "images": PUBLIC_IMAGES},
    "training": {"lr": 0.01, "batch": 4, "steps": 2},
    "twins": TWINS,
}


def write_unlike_scenario(folder: Path, **changes: Any) -> Path:
    """Write the scenario with top-level keys replaced (None: left out), and the files it names."""
    if not (folder / "public").exists():
        (folder / "public").mkdir(parents=True)
        for number, pixels in enumerate(stripes(200, 2, size=32, seed=7).pixels):
            Image.fromarray(pixels).save(folder / "public" / f"{number:03}.png")
        images = stripes(90, 2, size=32, seed=1)
        np.savez(folder / "images.npz", train_images=images.pixels, train_labels=images.labels)
        (folder / "network.py").write_text(NETWORK)
    return write_scenario(folder, SCENARIO, **changes)
