"""The data, networks and loops that all contenders use unchanged. It needs only PyTorch."""

import json
import sys
import time
from dataclasses import dataclass
from functools import cache
from typing import Any, Literal

import torch
import torchvision
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

Executor = Literal["local", "ray"]
BATCH = 32
LR = 0.01
POOL = 1024  # images from which all items are made


@dataclass(frozen=True)
class Workload:
    """The size of a federation.

    Attributes:
        images: training images of a site; it has a quarter as many for its test
        side: pixels
    """

    sites: int
    images: int
    side: int
    network: str


WORKLOADS = {
    "silo": Workload(8, 512, 224, "resnet18"),
    "paper": Workload(32, 128, 64, "resnet18"),
    "many": Workload(100, 128, 32, "lenet"),
    "head": Workload(32, 128, 16, "linear"),  # the 768 inputs stand for a backbone's features
    "tiny": Workload(3, 64, 32, "lenet"),  # to try the benchmark
}


def build_layers(network: str) -> nn.Module:
    """Build a classifier of images with three channels, from 0 to 1."""
    if network == "resnet18":
        resnet: nn.Module = torchvision.models.resnet18(num_classes=2)
        return resnet
    if network == "linear":
        return nn.Sequential(nn.Flatten(), nn.Linear(768, 2))
    return nn.Sequential(
        *(nn.Conv2d(3, 6, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()),
        *(nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 2)),
    )


class Network(nn.Module):
    """A workload's network for greyscale images of bytes."""

    def __init__(self, network: str) -> None:
        super().__init__()
        self.layers = build_layers(network)

    def forward(self, images: Tensor) -> Tensor:
        logits: Tensor = self.layers((images.float() / 255).expand(-1, 3, -1, -1))
        return logits


@cache
def _draw_pool(side: int) -> Tensor:
    generator = torch.Generator().manual_seed(0)
    images = torch.randint(0, 156, (POOL, 1, side, side), dtype=torch.uint8, generator=generator)
    images[1::2] += 60
    return images


class Images(Dataset[tuple[Tensor, int]]):
    """One site's images of noise, in which the second class is brighter."""

    def __init__(self, work: Workload, site: int, part: str) -> None:
        self.side = work.side
        self.count = work.images if part == "train" else work.images // 4
        self.first = (2 * site + (part != "train")) * work.images

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        turn, row = divmod(self.first + index, POOL)
        image = _draw_pool(self.side)[row].clone()
        image[0, 0, 0] = turn  # no two items are equal
        return image, row % 2


@dataclass(frozen=True)
class Job:
    """One run of a contender.

    Attributes:
        workload: a key of `WORKLOADS`
        marks: file that gets a line "round time" at the same point of every round
        executor: p2pftl's executor
        clients: Flower's clients that share the GPU at a time
        scores_once: whether p2pftl's own loop scores only the last round, as pfl only the first
    """

    workload: str
    rounds: int
    device: str
    marks: str = ""
    executor: Executor = "local"
    clients: int = 8
    scores_once: bool = False

    @property
    def work(self) -> Workload:
        return WORKLOADS[self.workload]

    def build_network(self) -> Network:
        return Network(self.work.network)

    def mark(self, round: int, wall: float | None = None) -> None:
        with open(self.marks, "a", encoding="ascii") as file:
            file.write(f"{round} {wall or time.time()}\n")

    def train(self, network: nn.Module, loader: DataLoader[Any], round: int) -> None:
        """Train for one epoch."""
        self.mark(round)
        network.train()
        optimizer = torch.optim.SGD(network.parameters(), lr=LR)
        for images, labels in loader:
            optimizer.zero_grad()
            logits = network(images.to(self.device))
            nn.functional.cross_entropy(logits, labels.to(self.device)).backward()  # type: ignore[no-untyped-call]
            optimizer.step()

    @torch.no_grad()
    def evaluate(self, network: nn.Module, loader: DataLoader[Any]) -> dict[str, float]:
        network.eval()
        hits = [network(x.to(self.device)).argmax(1).cpu() == y for x, y in loader]
        return {"accuracy": torch.cat(hits).float().mean().item()}


def read_job() -> Job:
    """Return the job in a contender's first argument."""
    return Job(**json.loads(sys.argv[1]))
