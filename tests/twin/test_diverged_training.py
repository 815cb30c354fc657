"""A twin whose training diverged is in no mean, and takes the model of the others."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import codes
from p2pftl.core.params import Vector
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    TrainingDiverged,
)
from p2pftl.policies.aggregators import PushSum
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.policies.partners import NoPartners
from p2pftl.topology.topologies import Complete
from p2pftl.twin.settings import CloudSettings
from tests.support.toys import Pull, simulate, toy

CLOUD = CloudSettings(every=1, wait=20.0, deadline=10.0)


@dataclass(frozen=True)
class DivergesOnce(Pull):
    """Starts at 0, and adds its number to all parameters in each round. ct-01 first diverges."""

    def initial_parameters(self) -> Vector:
        return np.zeros(self.layout.size, np.float32)

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        if self.name == "ct-01" and round == 0:
            raise TrainingDiverged(codes.TRAINING_DIVERGED, "the loss is not finite")
        return LocalTrainingResult(vector + int(self.name[-1]), 0.0, self.samples, 1, 1.0)


def run_toy(folder: Path, rounds: int, **policies: Any) -> list[float]:
    run = toy(Complete(twins=3).build(1), rounds=rounds, task=DivergesOnce, **policies)
    return [float(vector[0]) for _, vector in sorted(simulate(run, folder).vectors.items())]


@pytest.mark.parametrize(
    "policies",
    [{"partners": NoPartners(), "cloud": CLOUD}, {"cloud": CLOUD}, {"exchange": SpanningTree()}],
    ids=["fedavg", "hybrid", "tree"],
)
@pytest.mark.parametrize(("rounds", "expected"), [(1, 2.5), (2, 4.5)])
def test_exact_mean_leaves_out_a_diverged_twin_for_one_round(
    tmp_path: Path, policies: dict[str, Any], rounds: int, expected: float
) -> None:
    assert run_toy(tmp_path, rounds, **policies) == pytest.approx([expected] * 3)


@pytest.mark.parametrize("policies", [{}, {"aggregator": PushSum()}], ids=["mean", "push_sum"])
def test_gossip_mixes_only_the_trained_models(tmp_path: Path, policies: dict[str, Any]) -> None:
    diverged, *others = run_toy(tmp_path, 1, **policies)
    assert diverged == pytest.approx(2.5)
    assert sum(others) == pytest.approx(2 + 3)
    assert all(2 < value < 3 for value in others)


def test_diverged_twin_without_partners_keeps_its_model_and_goes_on(tmp_path: Path) -> None:
    assert run_toy(tmp_path, 3, partners=NoPartners()) == [2, 6, 9]
