"""Two groups of twins whose labels contradict each other: no common model can be right for both."""

from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.interfaces import LocalTrainingResult
from p2pftl.twin.cloud_interfaces import (
    Coordinator,
    CoordinatorMemory,
    CoordinatorReply,
    Upload,
)
from tests.support.toys import Pull, Toy

WIDTH = 8
LINE = ParameterLayout(
    ("body.weight", "body.norm", "body.mean"),
    ((WIDTH,), (2,), (2,)),
    ("weight", "norm", "statistic"),
    (0, 0, 0),
)


@dataclass(frozen=True)
class Opposed(Pull):
    """Logistic regression on 30 points.

    Odd twins call 1 what even ones call 0 (no difference between them with `alike`).
    """

    samples: int = 30
    layout: ParameterLayout = LINE
    alike: bool = False

    def initial_parameters(self) -> Vector:
        return np.zeros(self.layout.size, np.float32)

    def points(self) -> tuple[np.ndarray, np.ndarray]:
        rng = make_generator(self.seed, "points", self.name)
        points = rng.standard_normal((self.samples, WIDTH))
        truth = make_generator(self.seed, "truth").standard_normal(WIDTH)
        labels = points @ truth > 0
        return points, labels if self.alike or group(self.name) == 0 else ~labels

    def train_locally(
        self, vector: Vector, round: int, data: Any, optimizer_state: Any
    ) -> LocalTrainingResult:
        """Five steps down the slope.

        The statistic is another number every time, as large as it gets.
        """
        points, labels = self.points()
        weight = vector[:WIDTH].astype(float)
        for _ in range(5):
            weight += (
                self.rate * points.T @ (labels - 1 / (1 + np.exp(-points @ weight))) / self.samples
            )
        moved = vector.copy()
        moved[:WIDTH] = weight
        moved[-2:] = 100 * make_generator(self.seed, "statistic", self.name, round).standard_normal(
            2
        )
        return LocalTrainingResult(moved, 0.0, self.samples, 5, 1.0)

    def score(self, vector: Vector, split: str, data: Any, round: int) -> dict[str, float]:
        return {"train": {"loss": self.loss(vector)}, "test": {"accuracy": self.right(vector)}}.get(
            split, {}
        )

    def right(self, vector: Vector) -> float:
        """Share of the own points called right."""
        points, labels = self.points()
        return float(((points @ vector[:WIDTH] > 0) == labels).mean())

    def loss(self, vector: Vector) -> float:
        points, labels = self.points()
        return float(np.logaddexp(0, -np.where(labels, 1, -1) * (points @ vector[:WIDTH])).mean())


def group(name: str) -> int:
    return int(name[-1]) % 2


def coordinated(run: Toy, coordinator: Coordinator) -> Toy:
    return replace(run, coordinator=coordinator)


def rounds(
    coordinator: Coordinator,
    tasks: dict[str, Opposed],
    count: int,
    absent: dict[int, set[str]] | None = None,
) -> tuple[CoordinatorReply, dict[str, Vector]]:
    """Train and answer `count` times, without a network."""
    models = {name: task.initial_parameters() for name, task in tasks.items()}
    memory: CoordinatorMemory = {}
    for round in range(count):
        here = sorted(set(tasks) - (absent or {}).get(round, set()))
        trained = {
            name: tasks[name].train_locally(models[name], round, None, None).vector for name in here
        }
        uploads = {
            name: Upload(trained[name], ((0, LINE.size),), tasks[name].samples) for name in here
        }
        reply = coordinator.aggregate(uploads, LINE, memory)
        memory = reply.memory
        models.update(reply.models)
    return reply, models
