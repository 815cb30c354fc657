"""DFedPGP (Liu et al. 2024): push-sum on a shared body, a head that never travels."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from p2pftl.errors import ScenarioError
from p2pftl.learning.config import Recipe
from p2pftl.learning.interfaces import (
    Batch,
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    RoundWorkload,
)
from p2pftl.learning.training_loop import Objective, RowIndices, train_network
from p2pftl.learning.transfer import DFedPGP
from p2pftl.params import ParameterLayout, Vector
from p2pftl.scenario.load import load_scenario
from p2pftl.strategies.aggregators import PushSum
from p2pftl.strategies.partners import Epidemic
from p2pftl.world.topologies import Complete, OnePeerExponential
from tests.learning.classifiers import flatten_module
from tests.runner.end_to_end.test_equal_conditions import SKEWED
from tests.runs import write_scenario
from tests.toys import Pull, play, toy

TARGETS = {"ct-01": 2.0, "ct-02": -1.0, "ct-03": 0.5, "ct-04": 3.0}
NETWORK = flatten_module(
    nn.Sequential(nn.Linear(1, 1, bias=False), nn.Linear(1, 1, bias=False)), torch.ones(2, 1)
)


@dataclass(frozen=True)
class SquaredError(Objective):
    """(v u - target)^2 / 2 of the body u and the head v, on a single sample."""

    target: float

    def __len__(self) -> int:
        return 1

    def make_batch(self, rows: RowIndices, step: int) -> Batch:
        return Batch(torch.ones(1, 1), self.target)

    def compute_outputs(self, batch: Batch) -> Tensor:
        return torch.as_tensor(NETWORK.module(batch.inputs))

    def compute_loss(self, outputs: Tensor, targets: float) -> Tensor:
        return (outputs - targets).square().sum() / 2


@dataclass(frozen=True)
class TwoNumbers(Pull):
    """Trains body and head with the real training loop and the defaults of the policy."""

    layout: ParameterLayout = NETWORK.layout

    def initial_parameters(self) -> Vector:
        return np.ones(2, np.float32)

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        return RoundWorkload(DFedPGP().plan(round, self.layout).shared, 1, 1)

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        objective, recipe = SquaredError(TARGETS[self.name]), Recipe(lr=0.1, momentum=0)
        plan, key = DFedPGP().plan(round, self.layout), (self.seed, self.name, round)
        result = train_network(NETWORK, vector, objective, recipe, plan, DFedPGP(), key)
        return LocalTrainingResult(result.vector, result.loss, result.samples, result.steps, 1.0)


@dataclass(frozen=True)
class PrivateHead(Pull):
    """Shares the body alone; without a pull there is only mixing."""

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        return RoundWorkload(self.layout.names[:1], self.samples, self.samples)


def test_bodies_reach_the_mean_of_all_over_directed_edges_and_heads_stay(tmp_path: Path) -> None:
    run = toy(
        Complete(twins=8).build(1),
        rounds=40,
        task=PrivateHead,
        partners=Epidemic(2),
        aggregator=PushSum(),
    )
    first = np.stack([PrivateHead(name).initial_parameters() for name in run.settings.everyone])
    outcome = play(run, tmp_path)
    last = np.stack([outcome.vectors[name] for name in run.settings.everyone])
    body = PrivateHead("ct-01").layout.spans[0][1]
    np.testing.assert_allclose(last[:, :body], np.tile(first[:, :body].mean(0), (8, 1)), atol=1e-4)
    assert last[:, body:].tobytes() == first[:, body:].tobytes()


def test_four_twins_follow_the_exact_solution_with_the_authors_settings(tmp_path: Path) -> None:
    target, body, head = np.array(list(TARGETS.values())), np.ones(4), np.ones(4)
    for hop in (1, 2, 1):  # everybody sends to one twin and hears one, so all masses stay 1
        head -= 0.001 * (head * body - target) * body
        body = target / head + (body - target / head) * (1 - 0.1 * head**2) ** 5  # five steps
        body = (body + np.roll(body, hop)) / 2
    run = toy(OnePeerExponential(twins=4).build(1), rounds=3, task=TwoNumbers, aggregator=PushSum())
    vectors = play(run, tmp_path).vectors
    last = np.stack([vectors[name] for name in TARGETS])
    np.testing.assert_allclose(last, np.column_stack((body, head)), rtol=1e-5)


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({}, "weighted_mean"),
        ({"cloud": "fedavg", "partners": "none"}, "server"),
        ({"aggregator": "push_sum", "knowledge": "scaffold"}, "learning rate"),
    ],
)
def test_what_is_not_dfedpgp_is_refused(
    changes: dict[str, Any], problem: str, tmp_path: Path
) -> None:
    with pytest.raises(ScenarioError, match=f"E128.*{problem}"):
        load_scenario(write_scenario(tmp_path, SKEWED, transfer="dfedpgp", **changes))


def test_the_bounds_need_no_push_sum(tmp_path: Path) -> None:
    file = write_scenario(tmp_path, SKEWED, transfer="dfedpgp", aggregator="push_sum")
    for method in ("local", "pooled"):
        assert load_scenario(file, method=method).transfer == load_scenario(file).transfer
