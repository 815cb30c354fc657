"""Test that the layers which the head does not read are not computed, trained or sent."""

from pathlib import Path

import pytest
import torch

from p2pftl.learning.config import ModelSpec
from p2pftl.learning.lora import Lora
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.flat_module import CPU_FP32, FlatModule
from p2pftl.learning.networks.structure import list_used_modules
from p2pftl.learning.tasks.encoder.masked_images import build_reconstruction_network
from p2pftl.learning.tasks.interfaces import DataShape
from p2pftl.learning.transfer import FedBN, FedPer, Full, LastBlocks, SharedBlocks, Transfer
from tests.support import hub
from tests.support.cases import slow

IMAGES = torch.rand(3, 1, hub.SIDE, hub.SIDE, generator=torch.Generator().manual_seed(0))


def list_dead_tensors(network: FlatModule) -> list[str]:
    """Return the parameters without a gradient, and the statistics that training does not use."""
    network.set_trainable(network.layout.names)
    used = list_used_modules(network.module, lambda: network(IMAGES))
    parameters = network.parameters
    gradients = torch.autograd.grad(
        network(IMAGES).sum(), [*parameters.values()], allow_unused=True
    )
    dead = [name for name, gradient in zip(parameters, gradients, strict=True) if gradient is None]
    return dead + [name for name in network.statistics if name.rpartition(".")[0] not in used]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "transfer",
    [
        Full(),
        slow(FedPer()),
        slow(FedBN()),
        LastBlocks(),
        slow(LastBlocks(7)),  # all groups, including the stem
        slow(SharedBlocks()),
        slow(Lora()),
    ],
    ids=str,
)
def test_no_transfer_policy_computes_or_trains_the_unread_stage(
    tmp_path: Path, transfer: Transfer
) -> None:
    hub.save_timm_model(tmp_path / "m")
    network = build_model(hub.pin_folder(tmp_path / "m"), 2, 0, transfer=transfer)
    assert not list_dead_tensors(network)
    used = list_used_modules(network.module, lambda: network(IMAGES))
    assert not [name for name in (*network.layout.names, *used) if "layer4" in name]
    assert any("layer3" in name for name in transfer.plan(0, network.layout).shared)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("levels", [None, 1, 2])
@pytest.mark.parametrize("architecture", ["test_vit", "test_convnext", "test_efficientnet"])
def test_vector_holds_exactly_the_parameters_that_the_head_reads(
    tmp_path: Path, architecture: str, levels: int | None
) -> None:
    """The unread layers include a final norm, and the downsampling after the last level."""
    hub.save_timm_model(tmp_path / "m", architecture)
    network = build_model(hub.pin_folder(tmp_path / "m", levels=levels), 2, 0)
    assert not list_dead_tensors(network)
    network.freeze()
    expected = network(IMAGES)
    frozen = [
        one for name, one in network.module.named_parameters() if name not in network.parameters
    ]
    assert frozen
    for parameter in frozen:
        parameter.fill_(torch.nan)
    assert torch.equal(network(IMAGES), expected)


@pytest.mark.parametrize("embedding", ["all", "last"])
def test_embedding_that_reads_the_last_stage_trains_it(tmp_path: Path, embedding: str) -> None:
    hub.save_timm_model(tmp_path / "m")
    network = build_model(hub.pin_folder(tmp_path / "m", embedding=embedding), 2, 0)
    assert not network.layout.frozen
    assert not list_dead_tensors(network)


@pytest.mark.parametrize("embedding", ["stages", slow("all")])
@pytest.mark.parametrize("architecture", ["test_efficientnet", slow("mobilenet_v3_small")])
def test_masked_images_train_no_layer_behind_the_last_feature_map(
    tmp_path: Path, architecture: str, embedding: str
) -> None:
    spec = ModelSpec(backbone="mobilenet_v3_small", embedding=embedding, image_size=hub.SIDE)
    if architecture != spec.backbone:
        hub.save_timm_model(tmp_path / "m", architecture)
        spec = hub.pin_folder(tmp_path / "m", embedding=embedding)
    data = DataShape(("a", "b"), hub.SIDE, spec, LastBlocks())
    last_block = build_reconstruction_network(data, 0, CPU_FP32)
    whole = build_reconstruction_network(DataShape(("a", "b"), hub.SIDE, spec), 0, CPU_FP32)
    assert not list_dead_tensors(whole)
    assert len(set(last_block.layout.groups)) == 2
