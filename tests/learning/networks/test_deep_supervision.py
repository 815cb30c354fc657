"""Test deep supervision as in nnU-Net."""

import json

import pytest
import torch
from torch import Tensor, nn

from p2pftl.core.errors import ScenarioError
from p2pftl.learning.config import ComputeSettings, CustomModelSpec
from p2pftl.learning.networks.deep_supervision import (
    DeepSupervisionOutputs,
    compute_mean_loss,
    select_and_upsample_outputs,
)
from tests.support.learning.classifiers import build_task_network

ANSWER = torch.zeros(2, 3, 8, 8)


class Deep(nn.Module):
    """Returns masks at full and half resolution, in one of the ways that libraries have."""

    def __init__(self, out_channels: int, form: str) -> None:
        super().__init__()
        self.form = form
        self.first = nn.Conv2d(1, out_channels, 3, padding=1)
        self.second = nn.Conv2d(1, out_channels, 3, stride=2, padding=1)

    def forward(self, images: Tensor) -> object:
        full, half = self.first(images), self.second(images)
        match self.form:
            case "list":
                return [full, half]
            case "names":
                return {"features": images, "aux": half, "out": full}
            case "stack" if self.training:  # as MONAI's DynUNet
                return torch.stack([full, half.repeat_interleave(2, 2).repeat_interleave(2, 3)], 1)
        return full


@pytest.mark.parametrize("form", ["list", "names", "stack"])
def test_deep_supervision_trains_all_outputs_and_predicts_with_largest(form: str) -> None:
    spec = CustomModelSpec(f"{__name__}:Deep", arguments=json.dumps({"form": form}))
    network = build_task_network(spec, torch.rand(2, 1, 8, 8), ANSWER)
    images = torch.rand(4, 1, 8, 8)
    network.set_trainable(network.layout.names)
    outputs = network(images)
    assert [part.shape for part in outputs] == [(4, 3, 8, 8)] * 2
    compute_mean_loss(
        lambda output, target: (output - target).square().mean(), outputs, 1
    ).backward()  # type: ignore[no-untyped-call]
    assert all(bool(part.grad.abs().sum() > 0) for part in network.parameters.values())  # type: ignore[union-attr]
    network.freeze()
    assert torch.equal(network(images), outputs[0])


def test_deep_supervision_in_bf16_returns_float32_outputs() -> None:
    spec = CustomModelSpec(f"{__name__}:Deep", arguments=json.dumps({"form": "list"}))
    images = torch.rand(2, 1, 8, 8)
    network = build_task_network(spec, images, ANSWER)
    network.compute = ComputeSettings("bf16", "cpu")
    network.set_trainable(network.layout.names)
    outputs = network(images)
    assert isinstance(outputs, DeepSupervisionOutputs)
    assert [part.dtype for part in outputs] == [torch.float32] * 2


def test_deep_supervision_halves_loss_weight_for_each_further_output() -> None:
    outputs = DeepSupervisionOutputs([torch.tensor(value) for value in (7.0, 14.0, 28.0)])
    assert float(compute_mean_loss(lambda output, _: output, outputs, None)) == pytest.approx(12)
    assert float(compute_mean_loss(lambda output, _: output, outputs[0], None)) == 7


def test_deep_supervision_output_can_be_selected_by_name() -> None:
    found = {"deep": torch.ones(2, 3, 8, 8), "out": torch.zeros(2, 3, 8, 8)}
    assert len(select_and_upsample_outputs(found, ANSWER)) == 2
    (only,) = select_and_upsample_outputs(found, ANSWER, "out")
    assert only is found["out"]
    assert select_and_upsample_outputs(torch.zeros(2, 4, 8, 8), ANSWER) == ()


def build_classifier(classes: int) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.LazyLinear(classes))


def test_segmentation_rejects_classification_network() -> None:
    with pytest.raises(ScenarioError, match=r"returns \[2, 3\] .*pixel"):
        build_task_network(
            CustomModelSpec(f"{__name__}:build_classifier"), torch.rand(2, 1, 8, 8), ANSWER
        )
