"""Small datasets and networks for the Python API."""

from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import p2pftl

SMALL = {"seed": 1, "rounds": 1, "training": {"batch": 4, "steps": 2}, "quiet": True}


class Net(nn.Module):
    def __init__(self, num_classes: int = 2, channels: int = 1) -> None:
        super().__init__()
        self.body, self.head = nn.Conv2d(channels, 3, 8, 8), nn.Linear(12, num_classes)

    def forward(self, images: Tensor) -> Tensor:
        return self.head(self.body(images).flatten(1))


def draw(seed: int, classes: int = 2, count: int = 12) -> tuple[Tensor, Tensor]:
    """Return 8-bit images [count, 1, 16, 16] from 0 to 1, and their labels."""
    generator = torch.Generator().manual_seed(seed)
    images = torch.randint(0, 256, (count, 1, 16, 16), generator=generator) / 255
    return images, torch.arange(count) % classes


def make_sites(classes: int = 2) -> dict[str, Any]:
    return {
        "south": TensorDataset(*draw(0, classes)),
        "north": TensorDataset(*draw(1, classes, 15)),
    }


def train(**arguments: Any) -> p2pftl.Run:
    return p2pftl.run(**{"data": make_sites(), **SMALL, **arguments})
