"""Compare a round of FedAvg with a user's Dataset and loop to the same round in a plain script.

Both run in this process on one thread, in turns, with the same data, network and functions. In each
round, every site trains, and the mean model is scored on each site's validation and test set and on
all test sets together. A round's time is the CPU time between the starts of two rounds.

python -m benchmarks.own_loop [--rounds 6] [--repetitions 3]
"""

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable, Mapping
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset
from torchvision.transforms import v2

import p2pftl
from p2pftl.core.utils.resources import tune_own_process
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.policies import TrainingRound

SITES = ("a", "b", "c", "d")
SIZES = {"data": 256, "validation": 32, "test": 64}  # items of each site
BATCH = 32
Parts = Mapping[str, Mapping[str, Dataset[Any]]]


class Images(Dataset[tuple[Tensor, int]]):
    """Noise images [1, 32, 48] with a transform."""

    def __init__(self, count: int, transform: Callable[[Tensor], Tensor]) -> None:
        self.images = torch.randn(count, 1, 32, 48)
        self.transform = transform

    def __len__(self) -> int:
        return len(self.images)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return self.transform(self.images[index]), index % 2


def build_network() -> nn.Module:
    """Return a CNN of 94,000 parameters."""
    blocks = [
        nn.Sequential(nn.Conv2d(before, after, 3, 2, 1), nn.BatchNorm2d(after), nn.ReLU())
        for before, after in pairwise((1, 32, 64, 128))
    ]
    return nn.Sequential(*blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(128, 2))


def train_one_epoch(network: nn.Module, loader: DataLoader[Any], optimizer: Any) -> None:
    """Train the network in place."""
    network.train()
    for images, labels in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(network(images), labels).backward()  # type: ignore[no-untyped-call]
        optimizer.step()


@torch.no_grad()
def evaluate(network: nn.Module, loader: DataLoader[Any]) -> dict[str, float]:
    """Return the accuracy."""
    network.eval()
    hits = torch.cat([network(images).argmax(1) == labels for images, labels in loader])
    return {"accuracy": float(hits.float().mean())}


def run_plain_script(parts: Parts, rounds: int) -> list[float]:
    """Run FedAvg by hand, and return the CPU time at the start of each round."""
    server = build_network()
    clients = {site: build_network() for site in SITES}
    optimizers = {site: torch.optim.Adam(one.parameters()) for site, one in clients.items()}
    tests = [*parts["test"].values()]
    starts = []
    for _ in range(rounds):
        starts.append(time.process_time())
        for site, client in clients.items():
            client.load_state_dict(server.state_dict())
            loader = DataLoader(parts["data"][site], BATCH, shuffle=True)
            train_one_epoch(client, loader, optimizers[site])
        states = [client.state_dict() for client in clients.values()]
        server.load_state_dict(
            {key: sum(one[key] for one in states) / len(SITES) for key in states[0]}
        )
        for dataset in (*parts["validation"].values(), *tests, ConcatDataset[Any](tests)):
            evaluate(server, DataLoader(dataset, BATCH))
    return starts


def run_p2pftl(parts: Parts, rounds: int) -> list[float]:
    """Run FedAvg with the local executor, and return the CPU time at the start of each round."""
    starts: dict[int, float] = {}

    def train(network: nn.Module, loader: DataLoader[Any], round: TrainingRound) -> None:
        starts.setdefault(round.number, time.process_time())
        optimizer = torch.optim.Adam(network.parameters())
        round.keep(optimizer)
        train_one_epoch(network, loader, optimizer)

    with tempfile.TemporaryDirectory() as folder:
        p2pftl.run(
            model=build_network,
            data=parts["data"],
            validation=parts["validation"],
            test=parts["test"],
            train=train,
            evaluate=evaluate,
            monitor={"accuracy": "max"},
            method="fedavg",
            rounds=rounds,
            training={"batch": BATCH},
            compute={"device": "cpu"},
            out=f"{folder}/run",
            quiet=True,
            report=False,
        )
    return [*starts.values()]


def main() -> None:
    """Print the median CPU time of a round in each repetition, and the median of the ratios."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("--rounds", type=int, default=6)
    options.add_argument("--repetitions", type=int, default=3)
    chosen = options.parse_args()
    tune_own_process()
    prepare_torch()  # the plain script gets the same thread and memory settings
    augment = v2.Compose([v2.RandomHorizontalFlip(), v2.RandomCrop((32, 48), padding=2)])
    parts = {
        part: {site: Images(size, augment if part == "data" else nn.Identity()) for site in SITES}
        for part, size in SIZES.items()
    }
    ratios = []
    for _ in range(chosen.repetitions):
        plain, ours = (
            statistics.median(end - start for start, end in pairwise(run(parts, chosen.rounds)))
            for run in (run_plain_script, run_p2pftl)
        )
        ratios.append(ours / plain)
        print(f"a round: plain script {plain:.3f} s, p2pftl {ours:.3f} s")
    print(f"ratio: {statistics.median(ratios):.2f}")


if __name__ == "__main__":
    main()
