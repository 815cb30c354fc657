"""Test optimizers by name, the learning rate schedule and gradient clipping against PyTorch."""

import copy
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.optim import lr_scheduler

from p2pftl.core.errors import ScenarioError, UsageError
from p2pftl.core.utils.state_codec import join_byte_chunks, pack_state, unpack_state
from p2pftl.experiments.runner.checkpoints import check_resumable
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.distillation.interfaces import Student
from p2pftl.learning.distillation.losses import PeerModel, train_with_distillation
from p2pftl.learning.interfaces import Batch
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.privacy.dp_sgd import NoiseSource, PrivateTraining
from p2pftl.learning.privacy.settings import GaussianMechanism, Privacy
from p2pftl.learning.torch_optimizers import CLASSES, UNUSABLE, check_optimizer
from p2pftl.learning.training_loop import Objective, RowIndices, train_network
from p2pftl.learning.transfer import Full, Phase, TrainingPlan
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.scenario.serialize import dump_scenario
from tests.support.cases import slow
from tests.support.learning.classifiers import flatten_module
from tests.support.scenario.scenario_text import text

IMAGES = torch.randn(6, 2, 4, 4, generator=torch.Generator().manual_seed(0))
TARGETS = torch.randn(6, 2, generator=torch.Generator().manual_seed(1))
KEY = (1, "ct-01", 0)


def make_networks() -> tuple[FlatModule, nn.Module]:
    """Return a network, and a plain copy of it."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        module = nn.Sequential(nn.Conv2d(2, 3, 3), nn.Tanh(), nn.Flatten(), nn.Linear(12, 2))
    plain = copy.deepcopy(module)
    return flatten_module(module, IMAGES), plain


@dataclass
class Regression(Objective):
    network: FlatModule

    def __len__(self) -> int:
        return len(IMAGES)

    def make_batch(self, rows: RowIndices, step: int) -> Batch:
        return Batch(IMAGES[np.sort(rows)], TARGETS[np.sort(rows)])

    def compute_outputs(self, batch: Batch) -> Tensor:
        return self.network.module(batch.inputs)

    def compute_loss(self, outputs: Tensor, targets: Any) -> Tensor:
        return nn.functional.mse_loss(outputs, targets)


def make_torch_optimizers(name: str, plain: Any, arguments: dict[str, Any]) -> list[Any]:
    """Return optimizers with the rate 0.01."""
    body = {"params": plain[0].parameters()}
    if name == "muon":
        return [
            torch.optim.Muon([plain[3].weight], 0.01),
            torch.optim.AdamW([body, {"params": [plain[3].bias]}], 0.01, weight_decay=0.1),
        ]
    return [CLASSES[name]([body, {"params": plain[3].parameters()}], 0.01, **arguments)]


@pytest.mark.parametrize(
    ("name", "keys", "arguments"),
    [
        *(slow(name, {}, {}) for name in sorted(CLASSES.keys() - UNUSABLE.keys() - {"sgd"})),
        slow("sgd", {"momentum": 0.0}, {}),
        ("sgd", {"momentum": 0.9, "weight_decay": 0.1}, {}),
        slow("adam", {"weight_decay": 0.1}, {}),
        slow("sgd", {"momentum": 0.8}, {"nesterov": True}),
        slow("adamw", {"weight_decay": 0.5}, {"betas": [0.5, 0.9], "amsgrad": True}),
        slow("adam", {}, {"fused": True}),
        slow("rmsprop", {"momentum": 0.5, "weight_decay": 0.1}, {"centered": True}),
    ],
)
def test_training_with_restored_optimizer_state_matches_plain_pytorch_loop(
    name: str, keys: dict[str, Any], arguments: dict[str, Any]
) -> None:
    """The convolution joins in the second round, and pauses in the third."""
    network, plain = make_networks()
    training_config = TrainingConfig(
        name.upper(), 0.01, steps=2, reset_optimizer=False, max_gradient_norm=0.7
    )
    training_config = replace(training_config, optimizer_args=arguments, **keys)
    check_optimizer(training_config)
    optimizers = make_torch_optimizers(name, plain, keys | arguments)
    vector, state = network.to_vector(), None
    for round in range(4):
        trained = network.layout.names if round % 2 else ("3.weight", "3.bias")
        plan = TrainingPlan(Phase(trained), ())
        objective = Regression(network)
        result = train_network(
            network, vector, objective, training_config, plan, Full(), KEY, state
        )
        assert all(part.dtype == np.float32 for part in result.optimizer_state.values())
        vector, state = (
            result.vector,
            unpack_state(join_byte_chunks(pack_state(result.optimizer_state))),
        )
        plain[0].requires_grad_(bool(round % 2))
        for _ in range(2):
            plain.zero_grad()
            nn.functional.mse_loss(plain(IMAGES), TARGETS).backward()
            nn.utils.clip_grad_norm_(plain.parameters(), 0.7)
            for optimizer in optimizers:
                optimizer.step()
    for key, expected in plain.named_parameters():
        torch.testing.assert_close(network.parameters[key], expected, atol=2e-6, rtol=0)


@pytest.mark.parametrize(("given", "expected"), [(None, 0.01), (0.001, 0.001), (0.1, 0.1)])
def test_configured_gradient_clipping_overrides_task_default_in_distillation(
    given: float | None, expected: float
) -> None:
    class Limited(Regression):
        max_gradient_norm = 0.01

    def make_objective(network: FlatModule) -> Objective:
        return Limited(network)

    network, peer = make_networks()[0], make_networks()[0]
    start, training_config = network.to_vector(), TrainingConfig(lr=1.0, max_gradient_norm=given)
    student = Student(network, peer, start, None, training_config, KEY, make_objective)
    loss = PeerModel(student, start, 1.0, keep_peer=False)
    result = train_with_distillation(student, loss, Full().plan(0, network.layout), Full())
    for vector in (result.vector, peer.to_vector()):
        assert np.linalg.norm(vector - start) == pytest.approx(expected, rel=1e-3)


def test_dp_sgd_applies_max_gradient_norm_after_adding_noise() -> None:
    network, _ = make_networks()
    start, training_config = network.to_vector(), TrainingConfig(lr=1.0, max_gradient_norm=0.5)
    mechanism = GaussianMechanism(Privacy(noise=100.0), ((0, 1, 2), (3, 4, 5)), 1.0, 100.0)
    training = PrivateTraining(
        network, Regression(network), training_config, Full(), KEY, mechanism, NoiseSource(KEY)
    )
    result = training.run(start, Full().plan(0, network.layout))
    assert np.linalg.norm(result.vector - start) == pytest.approx(0.5, rel=1e-4)


def load(folder: Path, training: str, *overrides: str, **keys: str) -> Any:
    (folder / "s.yaml").write_text(text(training=training, **keys))
    return load_scenario(folder / "s.yaml", overrides)


@pytest.mark.parametrize("after", ["schedule: cosine", "decay: 0.5"])
def test_learning_rate_schedule_matches_pytorch_schedulers(after: str, tmp_path: Path) -> None:
    training_config = load(tmp_path, f"{{lr: 0.1, warmup: 3, {after}}}", "rounds=10").training
    optimizer = torch.optim.SGD([nn.Parameter(torch.ones(1))], 0.1)
    parts = [
        lr_scheduler.LinearLR(optimizer, 1 / 4, total_iters=3),
        lr_scheduler.CosineAnnealingLR(optimizer, 7)
        if "cosine" in after
        else lr_scheduler.ExponentialLR(optimizer, 0.5),
    ]
    scheduler = lr_scheduler.SequentialLR(optimizer, parts, [3])
    for round in range(10):
        assert training_config.at_round(round).lr == pytest.approx(scheduler.get_last_lr()[0])
        optimizer.step()
        scheduler.step()


def test_run_with_cosine_schedule_can_resume_but_not_add_rounds(tmp_path: Path) -> None:
    training = (
        "{optimizer: NAdam, optimizer_args: {betas: [0.8, 0.9], eps: 1e-6}, schedule: cosine}"
    )
    scenario = load(tmp_path, training)
    (tmp_path / "scenario.yaml").write_text(dump_scenario(scenario))
    assert load_scenario(tmp_path / "scenario.yaml") == scenario
    check_resumable(tmp_path, scenario)
    with pytest.raises(UsageError) as caught:
        check_resumable(tmp_path, replace(scenario, rounds=6))
    assert caught.value.code == "E503"


@pytest.mark.parametrize(
    ("training", "keys"),
    [
        ("{optimizer: Adam, momentum: 0.9}", {}),
        ("{optimizer_args: {lr: 0.1}}", {}),
        ("{schedule: cosine, decay: 0.9}", {}),
        ("{warmup: 5}", {}),
        ("{optimizer: rprop, warmup: 1, reset_optimizer: false}", {}),
        ("{optimizer_args: {nesterov: true}}", {"method": "scaffold"}),
        ("{max_gradient_norm: 1}", {"method": "scaffold"}),
    ],
)
def test_conflicting_training_settings_are_rejected(
    training: str, keys: dict[str, str], tmp_path: Path
) -> None:
    with pytest.raises(ScenarioError) as caught:
        load(tmp_path, training, **keys)
    assert caught.value.code == "E128"
    assert caught.value.problem.startswith("training")


@pytest.mark.parametrize(
    ("training_config", "code"),
    [
        (TrainingConfig("LBFGS"), "E126"),
        (TrainingConfig("SparseAdam"), "E126"),
        (TrainingConfig("Optimizer"), "E126"),
        (TrainingConfig("nadam", momentum=0.9), "E118"),
        (TrainingConfig("rprop", weight_decay=0.1), "E118"),
        (TrainingConfig("adam", optimizer_args={"beta": 0.9}), "E118"),
        (TrainingConfig("adam", optimizer_args={"betas": [0.9, 2.0]}), "E118"),
        (TrainingConfig("adam", optimizer_args={"amsgrad": "false"}), "E118"),
        (TrainingConfig("adam", optimizer_args={"differentiable": True}), "E118"),
    ],
)
def test_unsupported_optimizer_or_invalid_arguments_are_rejected(
    training_config: TrainingConfig, code: str
) -> None:
    with pytest.raises(ScenarioError) as caught:
        check_optimizer(training_config)
    assert caught.value.code == code


def test_compile_plan_rejects_unknown_optimizer(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError) as caught:
        compile_plan(load(tmp_path, "{optimizer: adamv}"))
    assert caught.value.code == "E126"


def test_switching_method_to_scaffold_refuses_a_stated_optimizer(tmp_path: Path) -> None:
    load(tmp_path, "{optimizer: nadam, optimizer_args: {eps: 1e-6}}")
    with pytest.raises(ScenarioError, match=r"E128 .*training\.optimizer"):
        load_scenario(tmp_path / "s.yaml", method="scaffold")
