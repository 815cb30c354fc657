"""Server momentum and FedAdam: the published steps, on updates that are known."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.policies.cloud.fedavg import FedAvg
from p2pftl.policies.cloud.optimizers import FedAdam, FedAvgM
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.cloud import Cloud
from p2pftl.twin.cloud_interfaces import Coordinator, Upload
from tests.support.textbook import write_textbook_scenario

LAYOUT = ParameterLayout(("weight", "mean"), ((3,), (1,)), ("weight", "statistic"), (0, 0))
GOAL = np.array([1.0, -2.0, 0.5, 7.0], np.float32)
SAMPLES = {"a": 10, "b": 30}


def answers(
    policy: Coordinator, rounds: int, pull: float | None = None, step: float = 0.1
) -> list[Vector]:
    """Return the cloud's models if all twins move by `step`, or by `pull` of the way to GOAL."""
    model = np.zeros(4, np.float32)
    memory = policy.create_memory(model.copy)
    found = []
    for _ in range(rounds):
        moved = model + (step if pull is None else pull * (GOAL - model))
        moved[3] = GOAL[3]
        uploads = {name: Upload(moved, ((0, 4),), count) for name, count in SAMPLES.items()}
        reply = policy.aggregate(uploads, LAYOUT, memory)
        memory = reply.memory
        model = reply.models["a"]
        found.append(model)
    return found


def test_fedavgm_without_momentum_equals_fedavg() -> None:
    for ours, plain in zip(answers(FedAvgM(0.0), 4, 0.3), answers(FedAvg(), 4, 0.3), strict=True):
        np.testing.assert_allclose(ours, plain, rtol=1e-6)


def test_fedavgm_accumulates_constant_update_with_momentum() -> None:
    """v_k = d (1 - beta^k) / (1 - beta), counted from the first answer."""
    velocities = [0.1 * (1 - 0.9**k) / 0.1 for k in range(1, 7)]
    found = [model[0] for model in answers(FedAvgM(0.9, lr=0.5), 6)]
    np.testing.assert_allclose(found, 0.5 * np.cumsum(velocities), rtol=1e-5)


def test_fedavgm_matches_heavy_ball_method_on_quadratic_loss() -> None:
    found = answers(FedAvgM(0.9), 60, 0.2)
    errors = [model[0] - GOAL[0] for model in found]
    for before, now, after in zip(errors, errors[1:], errors[2:], strict=False):
        assert after == pytest.approx(now + 0.9 * (now - before) - 0.2 * now, abs=1e-5)
    assert abs(errors[-1]) < 0.1


def test_fedadam_steps_match_closed_form_for_constant_update() -> None:
    policy, d = FedAdam(lr=0.01), 0.1
    found = np.diff([model[0] for model in answers(policy, 6)], prepend=0.0)
    for k, taken in enumerate(found, 1):
        mean = d * (1 - 0.9**k)
        square = 0.99**k * policy.tau**2 + (1 - 0.99**k) * d * d
        assert taken == pytest.approx(0.01 * mean / (np.sqrt(square) + policy.tau), rel=1e-4)


@pytest.mark.parametrize("policy", [FedAvgM(), FedAdam()], ids=repr)
def test_server_optimizers_use_plain_mean_for_batch_norm_statistics(policy: Coordinator) -> None:
    assert {float(model[3]) for model in answers(policy, 4)} == {7.0}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("has_data", [True, False], ids=["private head", "live server"])
def test_server_optimizer_starts_from_the_twins_initial_model(
    tmp_path: Path, has_data: bool
) -> None:
    scenario = load_scenario(write_textbook_scenario(tmp_path, method="fedadam", transfer="fedper"))
    factory = compile_plan(scenario).prepare_data().make_participant_factory(None)
    cloud = replace(factory, shards=factory.shards if has_data else {})(CLOUD)
    assert isinstance(cloud, Cloud)
    task = factory.build_task("ct-02", factory.read_cohorts("ct-02"))
    np.testing.assert_array_equal(cloud.memory["model"], task.initial_parameters())
