"""Test networks from MONAI, timm and torchvision."""

import json
from typing import Any

import pytest
import torch

from p2pftl.core.errors import ScenarioError
from p2pftl.learning.config import CustomModelSpec
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.structure import iterate_tensors
from tests.support.learning.classifiers import build_task_network

PATCHES, ANSWER = torch.rand(2, 1, 16, 32, 32), torch.zeros(2, 3, 16, 32, 32)
MONAI: dict[str, dict[str, Any]] = {
    "DynUNet": {
        "spatial_dims": 3,
        "in_channels": 1,
        "kernel_size": [3, 3, 3, 3],
        "strides": [1, 2, 2, 2],
        "upsample_kernel_size": [2, 2, 2],
        "filters": [4, 8, 8, 8],
        "deep_supervision": True,
        "deep_supr_num": 2,
    },
    "SegResNetDS": {"spatial_dims": 3, "in_channels": 1, "init_filters": 8, "dsdepth": 2},
    "BasicUNetPlusPlus": {"spatial_dims": 3, "in_channels": 1, "features": [4, 4, 8, 8, 8, 4]},
    "UNETR": {
        "in_channels": 1,
        "img_size": [16, 32, 32],
        "feature_size": 4,
        "hidden_size": 24,
        "mlp_dim": 24,
        "num_heads": 2,
    },
}


def name(use: str, **arguments: object) -> CustomModelSpec:
    return CustomModelSpec(use, arguments=json.dumps(arguments), image_size=64)


@pytest.mark.parametrize("network", MONAI)
@pytest.mark.slow
def test_monai_networks_work_for_volume_segmentation(network: str) -> None:
    pytest.importorskip("monai")
    if network == "UNETR":
        pytest.importorskip("einops")
    flat = build_task_network(
        name(f"monai.networks.nets:{network}", **MONAI[network]), PATCHES, ANSWER
    )
    flat.set_trainable(flat.layout.names)
    sum(part.square().mean() for part in iterate_tensors(flat(PATCHES))).backward()  # type: ignore[union-attr]
    assert bool(flat.grad.abs().sum() > 0)
    flat.freeze()
    assert flat(PATCHES).shape == ANSWER.shape


@pytest.mark.slow
def test_swin_unetr_rejects_too_small_patches_with_explanation() -> None:
    pytest.importorskip("monai")
    spec = name("monai.networks.nets:SwinUNETR", in_channels=1, feature_size=12)
    with pytest.raises(ScenarioError, match=r"E140.* input size"):
        build_task_network(spec, torch.rand(2, 1, 32, 32, 32), torch.zeros(2, 3, 32, 32, 32))


@pytest.mark.slow
def test_timm_network_works_as_image_classifier() -> None:
    pytest.importorskip("timm")
    spec = name("timm:create_model", model_name="test_vit", img_size=64, in_chans=1)
    assert build_model(spec, 3, 0)(torch.rand(2, 1, 64, 64)).shape == (2, 3)


@pytest.mark.slow
def test_segmentation_rejects_video_classification_network() -> None:
    with pytest.raises(ScenarioError, match=r"E140.* returns \[2, 3\] for images"):
        build_task_network(name("torchvision.models.video:r3d_18"), PATCHES, ANSWER)


@pytest.mark.slow
def test_image_classification_rejects_video_network() -> None:
    with pytest.raises(ScenarioError, match=r"E140.* is 3D"):
        build_model(name("torchvision.models.video:r3d_18"), 2, 0)
