"""A small scenario whose labels can only be memorised, for tests of privacy and its audit."""

from pathlib import Path
from typing import Any

from tests.support.runs import write_scenario

CODE = """
from dataclasses import dataclass

import numpy as np
from torch import nn

from p2pftl.data.cohort import Catalogue, Cohort, DataSource, Sample


@dataclass(frozen=True)
class Noise(DataSource):
    patients: int = 40
    size: int = 16

    def list_samples(self, scanners, seed):
        rows = range(2 * self.patients)
        samples = tuple(Sample("", k, k // 2 % 2, f"Mustermann-{k // 2}") for k in rows)
        return Catalogue(samples, ("even", "odd"), synthetic=True, unit="grey")

    def read(self, samples):
        pixels = [np.random.default_rng(s.index).integers(0, 256, (16, 16)) for s in samples]
        return Cohort(np.array(pixels, np.uint8), np.array([s.label for s in samples]), "grey")


class Linear(nn.Sequential):
    def __init__(self, num_classes):
        super().__init__(nn.Flatten(), nn.Linear(256, num_classes))
"""
BY_HEART: dict[str, Any] = {
    "name": "by-heart",
    "seed": 1,
    "rounds": 3,
    "topology": {"use": "complete", "twins": 2},
    "data": {"use": "by_heart:Noise", "test": 0.1, "validation": 0.4},
    "model": "by_heart:Linear",
    "training": {"lr": 0.05, "batch": 8, "steps": 2},
    "privacy": {"epsilon": 8},
    "checkpoint": {"seconds": 0},
}


def write_private_scenario(folder: Path, **changes: Any) -> Path:
    """Write `BY_HEART` with top-level keys replaced (None: left out), and its code."""
    path = write_scenario(folder, BY_HEART, **changes)
    (folder / "by_heart.py").write_text(CODE)
    return path
