"""A small project with its own Dataset and loop, which every contender runs unchanged.

This module imports nothing from p2pftl, because Flower runs it in another environment.
"""

import json
import os
import sys
import time
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

BATCH = 32
LR = 0.1
POOL_SIZE = 4096
ITEMS = {"data": 128, "validation": 32, "test": 32}  # of each site
FIRST_ITEMS = {"data": 0, "validation": 128, "test": 160}
SITE_STRIDE = 193


@dataclass(frozen=True)
class Job:
    """One run of the project.

    Attributes:
        marks: file to which every local training appends its round, wall time and CPU time
        network: "small" (61,000 parameters), "wide" (100 MB), or "deep" (many convolutions)
        fraction: share of the sites that train in a round
        skips_last_round: whether the process exits when its last round begins
    """

    sites: int
    rounds: int
    network: str = "small"
    fraction: float = 1.0
    method: str = "fedavg"
    executor: str = "local"
    threads: int = 1
    skips_last_round: bool = False
    marks: str = "marks"

    def build_network(self) -> nn.Module:
        """Build a classifier of images [1, 32, 32] into two classes."""
        if self.network == "deep":
            return _build_deep_network()
        width = 51_652 if self.network == "wide" else 120
        return nn.Sequential(
            nn.Conv2d(1, 6, 5),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(6, 16, 5),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(400, width),
            nn.ReLU(),
            nn.Linear(width, 84),
            nn.ReLU(),
            nn.Linear(84, 2),
        )

    def train(self, network: nn.Module, loader: DataLoader[Any], round: int) -> None:
        """Train the network in place for one epoch of `round`, which is counted from 1."""
        with open(self.marks, "a", encoding="utf-8") as marks:
            marks.write(f"{round} {time.monotonic()} {time.process_time()}\n")
        if self.skips_last_round and round == self.rounds:
            os._exit(0)
        network.train()
        optimizer = torch.optim.SGD(network.parameters(), lr=LR)
        for images, labels in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(network(images), labels).backward()  # type: ignore[no-untyped-call]
            optimizer.step()


def read_job() -> Job:
    """Return the job that the command line gives as JSON."""
    return Job(**json.loads(sys.argv[1]))


def _build_deep_network() -> nn.Module:
    shapes = (1, 64, 1), (64, 64, 1), (64, 128, 2), (128, 128, 1), (128, 256, 2)
    blocks = [
        nn.Sequential(nn.Conv2d(before, after, 3, stride, 1), nn.BatchNorm2d(after), nn.ReLU())
        for before, after, stride in shapes
    ]
    return nn.Sequential(*blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(256, 2))


@cache
def _draw_noise() -> Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.randint(0, 156, (POOL_SIZE, 1, 32, 32), dtype=torch.uint8, generator=generator)


class Images(Dataset[tuple[Tensor, int]]):
    """One part of a site's data: noise images [1, 32, 32], of which class 1 is brighter."""

    def __init__(self, site: int, part: str) -> None:
        self.count = ITEMS[part]
        self.first = site * SITE_STRIDE + FIRST_ITEMS[part]

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        repeat, row = divmod(self.first + index, POOL_SIZE)
        label = row % 2
        return (_draw_noise()[row].float() + (100 * label + repeat)) / 255, label


@torch.no_grad()
def evaluate(network: nn.Module, loader: DataLoader[Any]) -> dict[str, float]:
    """Return the accuracy."""
    network.eval()
    hits = torch.cat([network(images).argmax(1) == labels for images, labels in loader])
    return {"accuracy": float(hits.float().mean())}
