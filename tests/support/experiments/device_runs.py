"""Run the cases of `task_cases` on a chosen device."""

from pathlib import Path
from typing import Any

import numpy as np

from tests.support.experiments.task_cases import BASE
from tests.support.learning.shapes import stripes
from tests.support.runs import CliResult, run_locally, write_scenario

NETWORK = """
from torch import nn

def build(classes=2):
    return nn.Sequential(
        nn.Conv2d(1, 4, 3, 2), nn.BatchNorm2d(4), nn.ReLU(), nn.Conv2d(4, 4, 3, 2), nn.ReLU(),
        nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Dropout(0.2), nn.Linear(4, classes),
    )
"""
AUGMENTATION = """
import torch

def jitter(images, labels, generator):
    return images + 0.05 * torch.randn_like(images), labels
"""


def write_case_files(folder: Path) -> Path:
    """Write the files that the cases name, and return their folder."""
    for seed, name in enumerate("ab"):
        images = stripes(40, 2, size=32, seed=seed)
        np.savez(folder / f"{name}.npz", train_images=images.pixels, train_labels=images.labels)
    (folder / "network.py").write_text(NETWORK)
    (folder / "own.py").write_text(AUGMENTATION)
    return folder


def run_on(device: str, folder: Path, changes: dict[str, Any]) -> CliResult:
    file = write_scenario(folder, BASE, **changes, compute={"device": device})
    ran = run_locally(file, "-q", out=folder / device)
    assert ran.code == 0, ran.out + ran.err
    assert ran.summary["twins"]["ct-01"]["compute_device"] == device
    return ran
