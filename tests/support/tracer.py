"""A toy task whose parameters show whose training is in whose model."""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import Vector
from p2pftl.learning.interfaces import CurrentData, LocalTrainingResult, OptimizerState
from tests.support.toys import Outcome, Pull


@dataclass(frozen=True)
class Tracer(Pull):
    """In each training, twin k adds 1 to parameter k."""

    def initial_parameters(self) -> Vector:
        return np.zeros(self.layout.size, np.float32)

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        marked = vector.copy()
        marked[int(self.name[3:]) - 1] += 1
        return LocalTrainingResult(marked, 0.0, self.samples, 1, 1.0)


def read_trace(outcome: Outcome) -> npt.NDArray[np.float32]:
    """Return the matrix whose entry [i, k] counts twin k's trainings in twin i's last model."""
    models = [outcome.vectors[name] for name in sorted(outcome.vectors)]
    return np.array(models)[:, : len(models)]


@dataclass(frozen=True)
class Clock(Tracer):
    """Each training adds 1 to every parameter, which so counts the rounds of training."""

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        return LocalTrainingResult(vector + 1, 0.0, self.samples, 1, 1.0)


def read_clocks(outcome: Outcome) -> dict[str, float]:
    """Return the rounds of training in each twin's last model, after a run with `Clock`."""
    return {name: float(model[0]) for name, model in outcome.vectors.items()}
