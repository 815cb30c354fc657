"""Test dFLMoE: a mixture of the own head and those of neighbours."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any, Literal

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

from p2pftl.errors import ScenarioError
from p2pftl.learning.config import Recipe
from p2pftl.learning.distillation.extension import extend_layout
from p2pftl.learning.interfaces import Teacher
from p2pftl.learning.transfer import Head
from p2pftl.scenario.load import load_scenario
from p2pftl.strategies.knowledge.experts import Experts, ExpertsTask, attend_to_experts, mix_experts
from p2pftl.strategies.knowledge.fed3r import Fed3R
from tests.learning.classifiers import build_classifier
from tests.runner.end_to_end.test_equal_conditions import SKEWED, run_skewed
from tests.runs import write_scenario
from tests.strategies.knowledge.test_fed3r import NOW, closed
from tests.strategies.knowledge.test_lda import COHORTS, MODEL, SPEC, START


def build_experts(policy: Experts) -> ExpertsTask:
    task = build_classifier("ct-01", MODEL, START, COHORTS, Recipe(lr=1e-9), Head(), 1, 3)
    return ExpertsTask(task, policy, extend_layout(MODEL.layout, SPEC, policy))


def test_the_mixture_is_the_one_computed_by_hand() -> None:
    heads = torch.tensor([[[1.0, 0], [0, 1]], [[-1, 2], [3, 0]]])  # at x = 2: (2, 1) and (0, 6)
    gate = torch.tensor([[math.log(3) / 2, 5], [0, 5]])  # at x = 2: 3/4 and 1/4
    assert mix_experts(torch.tensor([[2.0]]), heads, gate)[0].tolist() == pytest.approx([1.5, 2.25])


def test_the_attention_is_the_one_computed_by_hand() -> None:
    heads = torch.tensor([[[1.0, 0], [0, 1]], [[-1, 2], [3, 0]], [[0, 1], [0, 0]]])
    gate = torch.tensor([[1.0, -1], [0, 0]]) * math.sqrt(2) * math.log(2)
    # x = 2: (2, 1), (0, 6), (1, 0) weigh 4 : 1 : 2; x = 1: the query is 0, so all weigh the same
    logits = attend_to_experts(torch.tensor([[2.0], [1.0]]), heads, gate)
    np.testing.assert_allclose(logits, [[10 / 7, 10 / 7], [1, 4 / 3]], rtol=1e-6)


def test_the_attention_does_not_depend_on_the_order_in_which_neighbours_were_heard() -> None:
    task = build_experts(Experts(lr=0.1))
    start = task.initial_parameters()
    a, b = np.random.default_rng(1).standard_normal((2, len(start)), np.float32)
    teachers = [Teacher("a", a, 0.5, 1), Teacher("b", b, 0.5, 1)]
    first, second = (
        task.layout.unflatten(task.train_locally(start, 0, NOW, None, heard).vector)[
            "neighbour_experts.gate"
        ]
        for heard in (teachers, teachers[::-1])
    )
    assert len(first) == len(MODEL.layout.unflatten(START)["head.bias"])
    assert first.any()
    np.testing.assert_allclose(first, second, atol=1e-3)


def test_without_neighbours_the_mixture_is_the_own_model() -> None:
    task = build_experts(Experts())
    vector = task.train_locally(task.initial_parameters(), 0, NOW, None).vector
    plain = task.task.score(task.split_vector(vector)[0], "test", NOW, 0)
    assert task.score(vector, "test", NOW, 0)["loss"] == pytest.approx(plain["loss"])
    assert task.workload(0, NOW).shared == ("head.weight", "head.bias")


@pytest.mark.parametrize("gate", ["attention", "linear"])
def test_the_gate_finds_the_neighbour_that_is_right(gate: Literal["attention", "linear"]) -> None:
    ridge = closed(Fed3R())
    statistics = ridge.train_locally(ridge.initial_parameters(), 0, NOW, None).vector
    right = ridge.policy.set_head(*ridge.split_vector(statistics), MODEL.layout)
    task = build_experts(Experts(steps=50, lr=0.1, gate=gate))
    teachers = [Teacher("right", right, 0.5, 1), Teacher("wrong", -2 * right, 0.5, 1)]
    vector = task.train_locally(task.initial_parameters(), 0, NOW, None, teachers).vector
    best = task.task.score(right, "train", NOW, 0)["loss"]
    assert task.score(vector, "train", NOW, 0)["loss"] < best + 0.02 < math.log(3) / 2


def test_a_sender_keeps_its_place_and_an_absent_one_its_head() -> None:
    task = build_experts(Experts(neighbours=2))
    vector = task.initial_parameters()
    for heard in ({"b": 1}, {"a": 2, "c": 3}, {"b": 4}):
        teachers = [Teacher(name, np.full_like(vector, n), 1, 1) for name, n in heard.items()]
        vector = task.train_locally(vector, 0, NOW, None, teachers).vector
    assert task.layout.unflatten(vector)["neighbour_experts.heads"].mean((1, 2)).tolist() == [4, 2]


def test_a_run_saves_heads_and_gate_beside_the_model(tmp_path: Path) -> None:
    ran = run_skewed(tmp_path, knowledge="experts", aggregator="keep_own", models="trained")
    saved = load_file(ran.folder / "models/experts/ct-01.safetensors")
    assert np.count_nonzero(saved["senders"]) == 2
    assert saved["gate"][:3].any()


@pytest.mark.parametrize("changes", [{}, {"aggregator": "keep_own", "cloud": "fedavg"}])
def test_heads_may_not_be_averaged(changes: dict[str, Any], tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=r"E128.* heads"):
        load_scenario(write_scenario(tmp_path, SKEWED, knowledge="experts", **changes))
