"""Test that common mistakes and idioms in custom networks are handled or rejected."""

import json
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.learning.config import CustomModelSpec, TrainingConfig
from p2pftl.learning.networks.build import build_model, describe_normalisation
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.tasks.interfaces import DataShape
from p2pftl.learning.tasks.multilabel.policy import Multilabel
from p2pftl.learning.tasks.regression.policy import Regression
from p2pftl.learning.transfer import Full, Head, Transfer
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import fit_model

ENDINGS: dict[str, Any] = {
    "none": lambda net, x: net.head(x),
    "log_softmax": lambda net, x: net.head(x).log_softmax(1),
    "small": lambda net, x: net.head(x) / 100 + 0.5,
    "softmax": lambda net, x: net.head(x).softmax(1),
    "sigmoid": lambda net, x: net.head(x).sigmoid(),
    "in evaluation": lambda net, x: net.head(x) if net.training else net.head(x).softmax(1),
    "functional": lambda net, x: nn.functional.linear(x, net.head.weight).softmax(1),
    "clamped": lambda net, x: net.head(x).sigmoid().clamp(1e-4, 1 - 1e-4),
    "uncalled": lambda net, x: nn.functional.linear(x, net.head.weight, net.head.bias),
    "cosine": lambda net, x: x @ nn.functional.normalize(net.centres).T,
    "detached": lambda net, x: net.head(x).detach(),
    "projection": lambda net, x: {"logits": net.head(x), "embedding": net.projection(x)},
}


class Net(nn.Module):
    def __init__(self, classes: int, ending: str = "none", fixed: bool = False) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Dropout())
        self.head, self.projection = nn.Linear(4, classes), nn.Linear(4, 5)
        self.centres = nn.Parameter(torch.randn(classes, 4))
        self.ending, self.fixed = ending, fixed

    def train(self, mode: bool = True) -> Net:
        super().train(mode)
        self.body.train(mode and not self.fixed)
        return self

    def forward(self, images: Tensor) -> Any:
        return ENDINGS[self.ending](self, self.body(images).mean((2, 3)))


class Timm(nn.Module):
    def __init__(self, classes: int, channels: int) -> None:
        super().__init__()
        self.inner = nn.Conv2d(channels, classes, 32)
        self.inner.pretrained_cfg = {"mean": (0.1, 0.2, 0.6), "std": (0.5, 0.5, 0.5)}

    def forward(self, images: Tensor) -> Tensor:
        return self.inner(images).flatten(1)


def freeze_body(classes: int) -> nn.Module:
    layers = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.AdaptiveAvgPool2d(1), nn.Flatten()
    body = nn.Sequential(*layers).requires_grad_(False)
    return nn.Sequential(body, nn.Dropout(), nn.Linear(4, classes))


def name(network: str = "Net", own: Any = None, **arguments: Any) -> CustomModelSpec:
    use = f"{__name__}:{network}"
    return CustomModelSpec(use, arguments=json.dumps(arguments), image_size=32, **own or {})


def list_changed(model: FlatModule, transfer: Transfer) -> set[str]:
    before = {key: tensor.clone() for key, tensor in model.module.state_dict().items()}
    plan, start = transfer.plan(0, model.layout), model.to_vector()
    fit_model(model, start, blobs(8), TrainingConfig(), plan, transfer, seed=1, twin="a", round=0)
    return {key for key, t in model.module.state_dict().items() if not t.equal(before[key])}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("ending", ["softmax", "sigmoid", "clamped", "in evaluation", "functional"])
def test_network_returning_probabilities_is_rejected_when_task_needs_logits(ending: str) -> None:
    spec = name(ending=ending)
    with pytest.raises(ScenarioError, match="probabilities") as caught:
        build_model(spec, 2, 0)
    assert caught.value.code == codes.USER_CODE_FAILED
    with pytest.raises(ScenarioError, match="probabilities"):
        Multilabel().get_layout(DataShape(("a", "b"), 32, spec))
    assert Regression().get_layout(DataShape(("a",), 32, spec)).size


@pytest.mark.parametrize("ending", ["none", "log_softmax", "small"])
def test_custom_network_logits_are_not_mistaken_for_probabilities(ending: str) -> None:
    assert "head.weight" in list_changed(build_model(name(ending=ending), 2, 0), Head())


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        (name(own={"output": "logits"}, ending="projection"), {"head.weight", "head.bias"}),
        (name(ending="uncalled"), {"head.weight", "head.bias"}),
        (name(ending="cosine"), {"centres"}),
        (name("freeze_body"), {"2.weight", "2.bias"}),
    ],
)
def test_custom_network_head_is_detected_as_parameters_producing_logits(
    spec: CustomModelSpec, expected: set[str]
) -> None:
    assert list_changed(build_model(spec, 2, 0), Head()) == expected


def test_full_training_runs_user_frozen_backbone_in_training_mode() -> None:
    model = build_model(name("freeze_body"), 2, 0)
    assert "0.1.running_var" in list_changed(model, Full())  # as in a plain loop
    model.set_trainable(model.layout.names)
    assert model.module.get_submodule("1").training
    assert model.round_to_layer_boundary(1) == 1


@pytest.mark.parametrize(
    "spec",
    [
        name(ending="detached"),
        name(own={"output": "logits", "layers": ("body", "projection")}, ending="projection"),
    ],
)
def test_custom_network_is_rejected_when_head_gets_no_gradient(spec: CustomModelSpec) -> None:
    with pytest.raises(ScenarioError, match="gradient"):
        build_model(spec, 2, 0)


@pytest.mark.parametrize("fixed", [False, True])
def test_custom_network_train_method_override_is_respected(fixed: bool) -> None:
    model = build_model(name(fixed=fixed), 2, 0)
    changed = list_changed(model, Full())
    assert "body.1.weight" in changed
    assert ("body.1.running_var" in changed) != fixed
    model.set_trainable(model.layout.names)
    images = torch.rand(4, 1, 32, 32)
    assert torch.equal(model(images), model(images)) == fixed  # no dropout


@pytest.mark.parametrize(
    ("channels", "own", "mean"),
    [(3, {}, [0.1, 0.2, 0.6]), (1, {}, [0.3]), (1, {"mean": (0,)}, [0])],
)
def test_timm_network_normalisation_defaults_to_pretrained_cfg(
    channels: int, own: Any, mean: Any
) -> None:
    found = describe_normalisation(build_model(name("Timm", own, channels=channels), 2, 0))
    assert found == {"mean": pytest.approx(mean), "std": [0.5] * channels}
