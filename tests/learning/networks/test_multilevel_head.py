"""Test the head that pools features from every layer group."""

from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.numpy import save_file
from torch import Tensor

from p2pftl.learning.config import ModelSpec
from p2pftl.learning.distillation.losses import compute_embeddings
from p2pftl.learning.networks.backbones import BACKBONES
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.torch_setup import prepare_torch
from tests.support.cases import keep_fast
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import uncached

prepare_torch()
COHORT = blobs(20)


def spec(backbone: str, **more: str) -> ModelSpec:
    return ModelSpec(backbone, **more)  # type: ignore[arg-type]


def summarize_features(features: Tensor) -> np.ndarray:
    """Mean over the pixels of what a layer group gave out, divided by its root mean square."""
    mean = features.double().numpy()
    mean = mean.mean((2, 3)) if mean.ndim == 4 else mean
    return mean / np.sqrt((mean**2).mean(1, keepdims=True) + 1e-6)


@pytest.mark.parametrize("backbone", keep_fast(BACKBONES, "compact"))
def test_multilevel_embedding_concatenates_pooled_outputs_of_all_layer_groups(
    backbone: str,
) -> None:
    plain, wide = (
        build_model(spec(backbone), 3, 1),
        build_model(spec(backbone, embedding="all"), 3, 1),
    )
    with torch.no_grad():
        groups = [
            plain.forward_until(torch.from_numpy(COHORT.images(slice(0, 16))), depth)
            for depth in range(1, plain.layout.depth)
        ]
    seen = compute_embeddings(uncached(wide), wide.to_vector(), COHORT)
    assert seen.shape == (20, wide.layout.shapes[-2][1])
    assert np.allclose(
        seen[:16], np.concatenate([summarize_features(group) for group in groups], 1), atol=1e-4
    )


@pytest.mark.parametrize("backbone", keep_fast(BACKBONES, "compact"))
def test_model_with_multilevel_head_loads_standard_backbone_weights(
    backbone: str, tmp_path: Path
) -> None:
    plain, wide = (
        build_model(spec(backbone), 3, 0).layout,
        build_model(spec(backbone, embedding="all"), 3, 0).layout,
    )
    head = plain.names_in_groups(plain.depth - 1)
    assert wide.names == plain.names
    assert wide.groups == plain.groups
    values = plain.unflatten(build_model(spec(backbone), 3, 7).to_vector())
    save_file(
        {name: np.ascontiguousarray(values[name]) for name in plain.names},
        tmp_path / "body.safetensors",
    )
    begun = wide.unflatten(
        build_model(
            spec(backbone, embedding="all", weights=str(tmp_path / "body.safetensors")), 3, 1
        ).to_vector()
    )
    assert all(
        np.array_equal(begun[name], values[name]) for name in plain.names if name not in head
    )
