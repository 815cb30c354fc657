from dataclasses import replace

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from p2pftl.core.errors import ScenarioError
from p2pftl.learning.config import Backbone, ComputeSettings, ModelSpec
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.networks.precision import (
    FASTER_IN_BF16,
    detect_bf16_instructions,
    resolve_compute,
)
from p2pftl.learning.torch_setup import prepare_torch
from tests.support.cases import keep_fast
from tests.support.learning.blobs import blobs

prepare_torch()
FAST = ComputeSettings("bf16", "cpu")
BACKBONES: tuple[Backbone, ...] = (
    "compact",
    "squeezenet1_1_linear",
    "mobilenet_v3_small",
    "resnet18",
)
COHORT = blobs(64, seed=3)


def train_compact_model(
    compute: ComputeSettings, steps: int = 24
) -> tuple[FlatModule, list[float]]:
    """A compact model after some plain steps, and the loss before each of them."""
    model = build_model(ModelSpec(), 2, 4, compute)
    model.set_trainable(model.layout.names)
    losses = []
    for step in range(steps):
        rows = slice(16 * (step % 4), 16 * (step % 4) + 16)
        loss = cross_entropy(
            model(torch.from_numpy(COHORT.images(rows))), torch.from_numpy(COHORT.labels[rows])
        )
        losses.append(float(loss.detach()))
        model.grad.zero_()
        loss.backward()  # type: ignore[no-untyped-call]
        with torch.no_grad():
            model.flat.add_(model.grad, alpha=-0.2)
    model.freeze()
    return model, losses


@pytest.mark.parametrize("backbone", keep_fast(BACKBONES, "compact", "mobilenet_v3_small"))
def test_auto_precision_selects_faster_format_for_cpu_and_backbone(backbone: Backbone) -> None:
    found = resolve_compute(ComputeSettings("auto", "cpu"), backbone)
    assert found == ComputeSettings(
        "bf16" if backbone in FASTER_IN_BF16.get(detect_bf16_instructions(), ()) else "fp32", "cpu"
    )
    assert resolve_compute(found, backbone) == found
    assert build_model(ModelSpec(backbone), 2, 0, ComputeSettings("auto", "cpu")).compute == found


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_device_defaults_to_cpu_and_cuda_raises_without_gpu() -> None:
    assert resolve_compute(ComputeSettings(), "compact").device == "cpu"
    with pytest.raises(ScenarioError, match=r"E138 compute\.device = cuda:"):
        build_model(ModelSpec(), 2, 0, ComputeSettings(device="cuda"))


@pytest.mark.skipif(not torch.cuda.is_available(), reason="there is no GPU")
@pytest.mark.parametrize("backbone", BACKBONES)
def test_gpu_model_output_matches_cpu_output(backbone: Backbone) -> None:
    images = torch.from_numpy(blobs(4, size=64).images(slice(0, 4)))
    here, there = (
        build_model(ModelSpec(backbone), 2, 0),
        build_model(ModelSpec(backbone), 2, 0, ComputeSettings("fp32", "cuda")),
    )
    assert np.array_equal(here.to_vector(), there.to_vector())
    with torch.no_grad():
        torch.testing.assert_close(there(images).cpu(), here(images), rtol=1e-3, atol=1e-4)


def test_bfloat16_mode_keeps_logits_parameters_and_gradients_in_float32() -> None:
    model = build_model(ModelSpec(), 2, 0, FAST)
    images = torch.from_numpy(COHORT.images(slice(0, 8)))
    assert model.forward_until(images, 2).dtype == torch.bfloat16
    assert model(images).dtype == model.flat.dtype == model.grad.dtype == torch.float32
    exact = replace(FAST, precision="fp32")
    difference = (model(images) - build_model(ModelSpec(), 2, 0, exact)(images)).abs().max()
    assert 0 < float(difference) < 0.01


@pytest.mark.slow
def test_bfloat16_training_is_deterministic_and_reduces_loss() -> None:
    one, losses = train_compact_model(FAST)
    again, _ = train_compact_model(FAST)
    assert one.to_vector().tobytes() == again.to_vector().tobytes()
    assert np.mean(losses[-4:]) < np.mean(losses[:4]) - 0.05


@pytest.mark.slow
def test_bfloat16_loss_curve_stays_close_to_float32() -> None:
    (_, fast), (_, exact) = (
        train_compact_model(FAST),
        train_compact_model(ComputeSettings("fp32", "cpu")),
    )
    assert np.abs(np.subtract(fast, exact)).max() < 0.1
