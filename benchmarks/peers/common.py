"""Helpers shared by the scripts of all peer frameworks.

Runs in a peer's environment: torch and numpy, nothing of p2pftl.
"""

import argparse
import json
import time
from collections.abc import Sequence
from functools import cache
from importlib.metadata import version
from pathlib import Path
from typing import TypedDict

import numpy as np
import torch
from torch import Tensor

from benchmarks.floor import read
from benchmarks.nets import Normalised, build
from benchmarks.workload import Workload

Study = tuple[Tensor, Tensor]
"""Images [n, 1, H, W] in [0, 1] and labels [n]."""


class RoundRecord(TypedDict):
    """One round of one twin.

    Attributes:
        started, ended: seconds of the monotonic clock
        trained, averaged: one value of each shared tensor, before and after averaging
    """

    started: float
    ended: float
    trained: list[float]
    averaged: list[float]


def check_ring_averages(ring: Sequence[RoundRecord]) -> None:
    """Raise RuntimeError unless each twin took the mean of itself and both neighbours."""
    for twin, record in enumerate(ring):
        sources = [ring[(twin + step) % len(ring)]["trained"] for step in (-1, 0, 1)]
        if not np.allclose(record["averaged"], np.mean(sources, axis=0), atol=1e-6):
            raise RuntimeError(f"twin {twin} did not average with both neighbours")


def read_arguments() -> tuple[Workload, Path]:
    """Read the command line."""
    options = argparse.ArgumentParser()
    options.add_argument("--archive", type=Path, required=True)
    options.add_argument("--model", required=True)
    options.add_argument("--twins", type=int, required=True)
    options.add_argument("--rounds", type=int, required=True)
    chosen = options.parse_args()
    return Workload(chosen.model, chosen.twins, chosen.rounds), chosen.archive


def build_channels_last(model: str) -> Normalised:
    """Build a network with channels-last weights, the memory format that p2pftl uses."""
    net = build(model)
    net.to(memory_format=torch.channels_last)
    return net


@cache
def studies(archive: Path, work: Workload) -> tuple[list[Study], Study]:
    """Every twin's images, and those on which all are scored.

    Read once per process, which then has one thread.
    """
    torch.set_num_threads(1)
    found, test = read(archive, work, range(work.twins))
    return [found[twin] for twin in range(work.twins)], test


def tell(package: str, how: str, walls: Sequence[float]) -> None:
    """Print the result.

    Args:
        walls: monotonic clock at the start of training and after every round
    """
    print(
        "\n" + json.dumps({"walls": list(walls), "version": version(package), "how": how}),
        flush=True,
    )


now = time.monotonic
