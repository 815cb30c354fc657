"""Compare whole runs with plain PyTorch loops that are written from a method's paper.

A reference loop shares only its inputs with p2pftl: the initial weights, each twin's images, and
the order of its batches. The twins differ in size, and all other settings are the defaults.
"""

import inspect
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load
from torch import Tensor, nn

from p2pftl.core.utils.rng import make_generator
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.runs import CliResult, run_locally, write_scenario

Weights = dict[str, Tensor]
EXAMPLES = Path(__file__).parents[2] / "examples"
ROUNDS = 3
SEED = 1
LR = 0.05
MOMENTUM = 0.9
BATCH = 16
TOLERANCE = 1e-5


def build_network(classes: int = 4) -> nn.Sequential:
    """Build a small network without kinks, which would amplify rounding differences."""
    body = nn.Conv2d(1, 3, 3, stride=2), nn.Tanh(), nn.Conv2d(3, 4, 3, stride=2), nn.Tanh()
    return nn.Sequential(*body, nn.Flatten(), nn.Linear(36, classes))


def load_network(weights: Weights) -> nn.Sequential:
    """Return a new network with a copy of the weights."""
    network = build_network()
    network.load_state_dict(weights)
    return network


@dataclass(frozen=True)
class Client:
    """One twin's training data."""

    name: str
    images: Tensor
    labels: Tensor

    @property
    def size(self) -> int:
        return len(self.labels)

    def iterate_batches(self, round: int) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the images and labels of one epoch. A single last image joins the batch before."""
        order = make_generator(SEED, "order", self.name, round, 0).permutation(self.size)
        for rows in np.split(order, range(BATCH, self.size - 1, BATCH)):
            yield self.images[rows], self.labels[rows]

    def train(
        self,
        weights: Weights,
        round: int,
        extra_loss: Callable[[nn.Sequential, Tensor], Any] = lambda network, images: 0,
        momentum: float = MOMENTUM,
    ) -> Weights:
        """Return the weights after one epoch of SGD on the cross-entropy plus `extra_loss`."""
        network = load_network(weights)
        optimizer = torch.optim.SGD(network.parameters(), lr=LR, momentum=momentum)
        for images, labels in self.iterate_batches(round):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(network(images), labels)
            (loss + extra_loss(network, images)).backward()
            optimizer.step()
        return dict(network.state_dict())


def average(models: Sequence[Weights], shares: Sequence[float] | None = None) -> Weights:
    """Return the weighted mean of models, by default with equal weights."""
    factors = torch.tensor(shares or [1] * len(models), dtype=torch.float32)
    factors /= factors.sum()
    return {name: torch.stack([one[name] for one in models], -1) @ factors for name in models[0]}


def write_textbook_scenario(folder: Path, **changes: Any) -> Path:
    """Write a FedAvg scenario with changed keys, its data, its network and the examples."""
    folder.mkdir(parents=True, exist_ok=True)
    generator = np.random.default_rng(0)
    patterns = generator.normal(0, 30, (4, 16, 16))
    arrays: dict[str, Any] = {}
    for part, count in ("train", 200), ("test", 24):
        labels = np.arange(count) % 4
        pixels = 128 + patterns[labels] + generator.normal(0, 40, (count, 16, 16))
        arrays[f"{part}_images"] = pixels.clip(0, 255).astype(np.uint8)
        arrays[f"{part}_labels"] = labels
    np.savez(folder / "data.npz", **arrays)
    (folder / "network.py").write_text(f"from torch import nn\n{inspect.getsource(build_network)}")
    for name in ("feddyn", "moon", "ditto"):
        shutil.copy(EXAMPLES / f"{name}.py", folder)
    split = {"use": "dirichlet", "alpha": 1.0}
    base = {
        "seed": SEED,
        "rounds": ROUNDS,
        "method": "fedavg",
        "topology": {"use": "ring", "twins": 4},
        "data": {"use": "npz", "path": "data.npz", "size": 16, "split": split},
        "model": {"use": "network:build_network", "mean": [0], "std": [1]},
    }
    return write_scenario(folder, base, **changes)


def read_inputs(scenario: Path) -> tuple[Weights, list[Client]]:
    """Return the initial weights and the twins' training data."""
    plan = compile_plan(load_scenario(scenario)).prepare_data(lambda done, total: None)
    factory = plan.make_participant_factory(None)
    clients = []
    for name in plan.topology.names:
        cohorts = factory.read_cohorts(name)
        train = cohorts["train"]
        clients.append(Client(name, torch.tensor(train.images()), torch.tensor(train.labels)))
    sizes = [client.size for client in clients]
    assert max(sizes) > min(sizes) + BATCH, "the twins must take different numbers of steps"
    initial = plan.layout.unflatten(factory.build_task(name, cohorts).initial_parameters())
    return {name: torch.tensor(initial[name]) for name in build_network().state_dict()}, clients


def run_scenario(scenario: Path) -> CliResult:
    """Run a scenario in this process, and check that it succeeds."""
    result = run_locally(scenario, "--no-report", out=scenario.parent / "run")
    assert result.code == 0, result.out + result.err
    return result


def assert_saved_models_equal(result: CliResult, expected: Mapping[str, Weights]) -> None:
    """Check the saved model of each twin against the weights of a reference loop."""
    assert expected.keys() == result.summary["twins"].keys()
    for twin, weights in expected.items():
        saved = load(result.models[f"{twin}.safetensors"])
        torch.testing.assert_close(saved, weights, rtol=0, atol=TOLERANCE)
