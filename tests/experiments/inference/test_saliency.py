"""Test that a saliency map lies on the signal that decides the class."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, interpolate

from p2pftl.core.errors import UsageError
from p2pftl.experiments.inference.saliency import GradCam
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.flat_module import CPU_FP32
from tests.support.hub import SIDE, pin_folder, save_timm_model, save_transformers_model

HALF = SIDE // 2


def plant(count: int, generator: torch.Generator) -> tuple[Tensor, Tensor, Tensor]:
    """Return images, their classes, and the quadrants that are bright in those of class 1."""
    images = 0.3 * torch.rand(count, 1, SIDE, SIDE, generator=generator)
    labels, quadrants = torch.arange(count) % 2, torch.arange(count) // 2 % 4
    for image, label, quadrant in zip(images, labels, quadrants.tolist(), strict=True):
        top, left = (HALF * k for k in divmod(quadrant, 2))
        image[0, top + 2 : top + HALF - 2, left + 2 : left + HALF - 2] += 0.7 * label
    return images, labels, quadrants


def count_hits(network: nn.Module) -> int:
    """Train briefly, freeze, and count the maps of 8 whose heaviest quadrant is the bright one."""
    generator = torch.Generator().manual_seed(0)
    optimizer = torch.optim.Adam([p for p in network.parameters() if p.requires_grad], 1e-3)
    for _ in range(40):
        images, labels, _ = plant(8, generator)
        optimizer.zero_grad()
        cross_entropy(network(images), labels).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    images, _, quadrants = plant(16, generator)
    grad_cam = GradCam(network.requires_grad_(False), images[:1])
    maps = torch.tensor(np.array([grad_cam.compute_map(image[None], 1) for image in images[1::2]]))
    shares = interpolate(maps[:, None], 2, mode="area").flatten(1)
    return int((shares.argmax(1) == quadrants[1::2]).sum())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("backbone", "settings"),
    [
        ("compact", {}),
        ("compact", {"embedding": "all"}),
        ("test_resnet", {"embedding": "all", "levels": 2}),
        ("test_resnet", {"embedding": "all"}),
        ("test_vit", {"embedding": "all"}),
        ("dinov2", {"embedding": "last"}),
        ("dinov2", {"embedding": "all", "levels": 2}),
    ],
    ids=str,
)
def test_grad_cam_highlights_class_discriminative_region(
    backbone: str, settings: dict[str, Any], tmp_path: Path
) -> None:
    folder = tmp_path / "model"
    if backbone == "compact":
        spec = ModelSpec(backbone, image_size=SIDE, **settings)
    else:
        save_timm_model(folder, backbone) if "test" in backbone else save_transformers_model(folder)
        spec = pin_folder(folder, **settings)
    assert count_hits(build_model(spec, 2, 0, CPU_FP32).to_module()) >= 6  # 2 by chance


def test_grad_cam_rejects_network_without_spatial_feature_map() -> None:
    network = nn.Sequential(nn.Identity(), nn.Flatten(), nn.Linear(SIDE * SIDE, 2))
    with pytest.raises(UsageError, match="E620"):
        GradCam(network, torch.zeros(1, 1, SIDE, SIDE))
